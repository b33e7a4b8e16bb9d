"""Every part of a run is in its hash of the code, may be saved, and is seen by the check of trust."""

from __future__ import annotations

import functools
import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.stored_runs import stop, stopped_command

import fedsim
from fedsim.cli.main import main
from fedsim.configuration import choices
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.configuration.stored import reject_foreign_code
from fedsim.runs.parts import PARTS
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.sweeps.one_run.members import Action, next_action

SOURCE = """
import fedsim
from fedsim.simulation.selection import Selection

class Rule(fedsim.Mean): ...
class Step(fedsim.PlainStep): ...
class Graph(fedsim.Ring): ...
class Rounds(fedsim.Round): ...
class Noise(fedsim.GaussianNoise): ...
class Choice(Selection): ...
class Helper: ...
class Mine(fedsim.strategies.fedavg.FedAvg): ...
def function(scale): ...
"""

WORDS = "problem=quadratic clients=4 cohort=2 rounds=6"


@pytest.fixture
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A module of the user in the current folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("own_parts.py").write_text(SOURCE)
    yield importlib.import_module("own_parts")
    for name in ("own_parts", "own_neighbour"):
        sys.modules.pop(name, None)


def holding(part: Any, value: Any) -> Any:
    part.held = value
    return part


RUNS = {
    "aggregator": lambda own: {"strategy": FedAvg(aggregator=own.Rule())},
    "server": lambda own: {"strategy": FedAvg(server=own.Step())},
    "round": lambda own: {"strategy": FedAvg(round=own.Rounds())},
    "topology": lambda own: {"strategy": DFedAvg(topology=own.Graph())},
    "privacy": lambda own: {"strategy": FedAvg(weighting="uniform"), "privacy": own.Noise()},
    "nested": lambda own: {"strategy": FedAvg(aggregator=holding(fedsim.Mean(), {"in": [own.Helper()]}))},
    "partial": lambda own: {
        "strategy": FedAvg(),
        "problem": holding(fedsim.Quadratic(), functools.partial(own.function, 2)),
    },
}


@pytest.mark.parametrize("name", RUNS)
def test_a_part_of_the_user_is_hashed_and_saved(name: str, own: Any) -> None:
    def simulate(**more: Any) -> fedsim.Run:
        arguments = {"problem": fedsim.Quadratic(), **RUNS[name](own), **more}
        return fedsim.simulate(**arguments, clients=10, stop=fedsim.Stop(rounds=5))

    expected = simulate()
    with pytest.raises(KeyboardInterrupt, match="and saved"):
        simulate(out="run", observer=stop)
    Path("own_parts.py").write_text(f"{SOURCE}EDITED = True\n")
    importlib.reload(own)
    with pytest.raises(fedsim.ConfigError, match=r"the code of own_parts\.py"):
        simulate(out="run", resume=True)
    resumed = simulate(out="run", resume=True, allow_changes=True)
    assert resumed.manifest["model_sha256"] == expected.manifest["model_sha256"]


def test_the_parts_are_the_groups_of_the_command_line() -> None:
    assert tuple(PARTS) == choices.PARTS


def test_a_sweep_reports_only_real_changes(own: Any) -> None:
    fedsim.simulate(FedAvg(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), out="base")
    words = [*WORDS.split(), "initial=base/model.safetensors", "selection._target_=own_parts.Choice", "out=run"]
    config, names = compose_run(words, Path.cwd())
    Assembly(config, names).run()

    def warnings() -> str:
        lines: list[str] = []
        assert next_action(Assembly(config, names), Path("run"), False, warn=lines.append) is Action.SKIP
        return "".join(lines)

    Path("own_neighbour.py").touch()
    importlib.invalidate_caches()
    importlib.import_module("own_neighbour")  # the code of another member
    assert warnings() == ""
    Path("own_parts.py").write_text(f"{SOURCE}# edited\n")
    assert warnings() == ""
    Path("own_parts.py").write_text(f"{SOURCE}EDITED = True\n")
    assert "the code of" in warnings()
    fedsim.simulate(FedAvg(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=2), out="base", overwrite=True)
    assert "the content of" in warnings()


FOREIGN = {"_target_": "theirs.code"}
FLWR = {"_target_": "fedsim.data.partitions.FlwrDatasets", "partitioner": "theirs.code"}


@pytest.mark.parametrize(
    ("group", "settings", "key"),
    [
        ("problem", {"loss": FOREIGN}, "problem.loss"),
        ("problem", {"metrics": ["accuracy", FOREIGN]}, "problem.metrics.1"),
        ("problem", {"metrics": {"mine": FOREIGN}}, "problem.metrics.mine"),
        ("local", {"lr": [[{"a": FOREIGN}]]}, "local.lr.0.0.a"),
        ("strategy", {"inner": {"_target_": "fedsim.aggregation.Mean", "inner": FOREIGN}}, "strategy.inner.inner"),
        ("strategy", {"inner": {"_target_": "fedsim.flower.simulated.FlowerApp"}}, "strategy.inner"),
        ("strategy", {"inner": {"_target_": "fedsim.pool.ray.RayPool"}}, "strategy.inner"),
        ("strategy", {"inner": {"_target_": "fedsim.aggregation.torch"}}, "strategy.inner"),
        ("model", {"_target_": ["theirs.code"]}, "model"),
        ("partition", FLWR, "partition.partitioner"),
        ("data", {"inner": FLWR}, "data.inner.partitioner"),
    ],
)
def test_foreign_code_is_found_at_any_depth(group: str, settings: dict[str, Any], key: str) -> None:
    config, _ = compose_run([], Path.cwd())
    config["partition"] = FLWR | {"partitioner": "IidPartitioner"}
    config["problem"]["loss"] = {"_target_": "fedsim.problems.scoring.losses.huber"}
    reject_foreign_code(Path("run"), config)
    with pytest.raises(fedsim.ConfigError, match=f"its {key} is not part of fedsim .* add --trust"):
        reject_foreign_code(Path("run"), {**config, group: config[group] | settings})


def test_resume_names_the_folder_that_has_the_code(
    own: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stopped_command(f"{WORDS} selection._target_=own_parts.Choice out=runs/one")
    assert str(tmp_path) not in Path("runs/one/checkpoint/identity.json").read_text()
    del sys.modules["own_parts"]
    sys.path.remove(str(tmp_path))
    monkeypatch.chdir("runs")
    for flags in ([], ["--trust"]):
        assert main(["resume", "one", *flags]) == 2
        assert f"the run was started in {tmp_path.resolve()}, resume it from there" in capsys.readouterr().err
