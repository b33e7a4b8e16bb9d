"""Stored runs stay usable when classes gain settings or move, and a newer format is reported in one line."""

from __future__ import annotations

import hashlib
import importlib
import io
import json
import pkgutil
import re
import shutil
import sys
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from support.stored_runs import stop, stopped_command

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core import FORMAT
from fedsim.core.settings.stored_names import stored_name
from fedsim.formats import from_2
from fedsim.formats.renamed import RENAMED
from fedsim.runs.grouping.groups import as_groups
from fedsim.runs.storage.checkpoint import CheckpointFolder
from fedsim.runs.storage.serialization import CheckpointError
from fedsim.simulation.state.live_tasks import LiveTask
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.scaffold import Scaffold
from fedsim.sweeps.one_run.members import Action, next_action
from fedsim.sweeps.one_run.naming import existing_names, member_key

OLD = """
import dataclasses, typing, fedsim

@dataclasses.dataclass
class Memory:
    steps: int = 0

class Last(typing.NamedTuple):
    client: int

class Rule(fedsim.Mean):
    def __init__(self):
        self.kind = "mine"

class Mine(fedsim.Asynchronous):
    def __init__(self, local=None, rate: float = 1.0):
        super().__init__(local)
        self.rate, self.rule = rate, Rule()

    def on_reply(self, fed, reply):
        self.memory, self.last = getattr(self, "memory", Memory()), getattr(self, "last", Last(reply.client))
        fed.publish(fed.model + self.rate * 0.5 * reply["delta"], used=[reply])
"""

NEW = (
    OLD.replace("steps: int = 0", "steps: int = 0\n    scales: list = dataclasses.field(default_factory=lambda: [1])")
    .replace("client: int", "client: int\n    scale: int = 1")
    .replace('self.kind = "mine"', 'self.kind, self.scale = "mine", 1')
    .replace("= 1.0):", "= 1.0, gain: float = 0.5, limit: float = float('inf'), more=None):")
    .replace("rate, Rule()", "rate, Rule()\n        self.gain, self.limit, self.more = gain, limit, dict(more or {})")
    .replace("self.rate, self.rule =", "self.twice = 2 * rate\n        self.rate, self.rule =")
    .replace(
        "self.rate * 0.5", "self.twice / 2 * self.gain * self.rule.scale * self.memory.scales[0] * self.last.scale"
    )
)
"""The same method in a later version, with new arguments and new attributes in each kind of saved object."""

WORDS = "problem=quadratic clients=4 cohort=2 rounds=6 strategy=mine"

Install = Callable[..., types.ModuleType]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Writes a module of the user to the current folder, and imports it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("mine.yaml").write_text("_target_: upgraded.Mine\n")
    names = set()

    def write(source: str, name: str = "upgraded") -> types.ModuleType:
        Path(f"{name}.py").write_text(source)
        names.add(name)
        sys.modules.pop(name, None)
        importlib.invalidate_caches()
        return importlib.import_module(name)

    yield write
    for name in names:
        del sys.modules[name]


def simulate(strategy: fedsim.Strategy, **more: Any) -> fedsim.Run:
    return fedsim.simulate(strategy, fedsim.Quadratic(), clients=4, cohort=2, stop=fedsim.Stop(rounds=6), **more)


def stopped(strategy: fedsim.Strategy, out: str) -> None:
    with pytest.raises(KeyboardInterrupt):
        simulate(strategy, out=out, observer=stop)


def seeds_by_label(*runs: Any) -> dict[str, list[int]]:
    groups = as_groups(runs, lambda _: None, allow_changes=True)
    return {label: [run.seed for run in group] for label, group in groups.items()}


def test_a_run_from_python_resumes_after_its_classes_have_gained_settings(install: Install) -> None:
    old = install(OLD)
    expected = simulate(old.Mine(rate=0.8))
    stopped(old.Mine(rate=0.8), "run")
    new = install(NEW)
    with pytest.raises(fedsim.ConfigError, match=r"another configuration.*strategy.gain=0.5, not 0.9"):
        simulate(new.Mine(rate=0.8, gain=0.9), out="run", resume=True, allow_changes=True)
    with pytest.raises(KeyboardInterrupt):
        simulate(new.Mine(rate=0.8), out="run", resume=True, allow_changes=True, observer=stop)
    resumed = simulate(new.Mine(rate=0.8), out="run", resume=True)
    assert resumed.manifest["model_sha256"] == expected.manifest["model_sha256"]


def test_old_runs_group_with_the_new_ones_that_have_the_old_behaviour(install: Install) -> None:
    old = install(OLD)
    runs = [simulate(old.Mine()), simulate(old.Mine(rate=0.8))]
    new = install(NEW)
    other = simulate(new.Mine(gain=0.9), seed=2)
    assert seeds_by_label(runs[0], other) == {"gain=0.5": [0], "gain=0.9": [2]}
    runs += [other, simulate(new.Mine(), seed=1), simulate(new.Mine(rate=0.8), seed=3)]
    assert sorted(seeds_by_label(*runs).values()) == [[0, 1], [0, 3], [2]]


def test_a_new_setting_of_a_wrapped_rule_separates_runs(install: Install) -> None:
    source = "import dataclasses, fedsim\n@dataclasses.dataclass\nclass Rule(fedsim.LocalSGD):\n    kind: int = 1\n"
    old = simulate(Scaffold(install(source).Rule()))
    rule = install(f"{source}    gain: float = 0.5\n").Rule
    assert len(seeds_by_label(old, simulate(Scaffold(rule()), seed=1))) == 1
    assert len(seeds_by_label(old, simulate(Scaffold(rule(gain=0.9)), seed=1))) == 2


def test_an_attribute_that_is_not_computed_separates_runs(install: Install) -> None:
    plain, assigned = install(OLD).Mine(), sys.modules["upgraded"].Mine()
    assigned.extra = 3
    first = simulate(plain)
    assert len(as_groups([first, simulate(assigned, seed=1)], lambda _: None)) == 2
    renamed = install(NEW.replace("self.gain", "self.factor"))
    assert len(seeds_by_label(first, simulate(renamed.Mine(gain=0.9), seed=1))) == 2
    assert len(seeds_by_label(first, simulate(renamed.Mine(), seed=1))) == 1


@pytest.mark.parametrize("default", [0.5, 0.9])
def test_commands_give_a_stored_run_the_old_behaviour(
    default: float, install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = simulate(install(OLD).Mine())
    stopped_command(f"{WORDS} out=sweep/old")
    install(NEW.replace("gain: float = 0.5", f"gain: float = {default}"))
    if default != 0.5:
        monkeypatch.setattr(from_2, "OLD_DEFAULTS", [("upgraded.Mine", "gain", 0.5)])
        identity = Path("sweep/old/checkpoint/identity.json")
        identity.write_text(json.dumps(json.loads(identity.read_text()) | {"format": 2}))
    assert main(["resume", "sweep/old", "--allow-changes"]) == 0
    assert fedsim.load("sweep/old").manifest["model_sha256"] == expected.manifest["model_sha256"]
    config, choices = compose_run(WORDS.split(), Path.cwd())
    config["strategy"] |= {"gain": 0.5, "limit": float("inf"), "more": None}  # tests compose each choice only once
    assert existing_names(Path("sweep"), [config])[member_key(config, choices)] == "old"
    assert next_action(Assembly(config, choices), Path("sweep/old"), allow_changes=False) is Action.SKIP
    config["strategy"]["gain"] = 0.9
    with pytest.raises(fedsim.ConfigError, match=r"other settings \(strategy.gain=0.5, not 0.9\)"):
        next_action(Assembly(config, choices), Path("sweep/old"), allow_changes=False)


def test_a_run_resumes_after_the_user_has_moved_its_classes(install: Install) -> None:
    old = install(OLD)
    expected = simulate(old.Mine())
    stopped(old.Mine(), "run")
    install(OLD, "moved")
    resumed = simulate(install("from moved import *").Mine(), out="run", resume=True, allow_changes=True)
    assert resumed.manifest["model_sha256"] == expected.manifest["model_sha256"]


def move(cls: type, module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, module, types.ModuleType(module))
    setattr(sys.modules[module], cls.__name__, cls)
    monkeypatch.setattr(cls, "__module__", module)


def test_moving_a_class_of_fedsim_changes_no_stored_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    expected = simulate(FedAvg())
    stopped(FedAvg(), "run")
    for cls in (fedsim.Mean, fedsim.Round, fedsim.Quadratic):
        move(cls, f"{stored_name(cls).rpartition('.')[0]}.elsewhere", monkeypatch)
    resumed = simulate(FedAvg(), out="run", resume=True)
    assert resumed.config == {**expected.config, "out": "run"}
    assert resumed.manifest["model_sha256"] == expected.manifest["model_sha256"]


def test_a_checkpoint_cannot_name_a_class_that_opens_files(tmp_path):
    with pytest.raises(CheckpointError, match="which a checkpoint cannot contain"):
        CheckpointFolder(tmp_path, {}, []).find_class("fedsim.runs.storage.checkpoint:CheckpointFolder")


def test_a_checkpoint_of_todays_format_may_name_a_class_that_has_moved(tmp_path):
    assert CheckpointFolder(tmp_path, {}, []).find_class("fedsim.simulation.tasks:LiveTask") is LiveTask


def test_each_renamed_class_has_the_name_under_which_it_is_stored_today():
    assert {new: stored_name(pkgutil.resolve_name(new)) for new in RENAMED.values()} == {
        new: new for new in RENAMED.values()
    }


def test_each_choice_names_a_module_with_a_file_and_is_stored_under_that_name():
    files = Path(fedsim.__file__).parents[1].glob("conf/*/*.yaml")
    targets = {each for file in files for each in re.findall(r"^_target_: (\S+)", file.read_text(), re.M)}
    assert len(targets) > 200
    assert [each for each in targets if not importlib.util.find_spec(each.rpartition(".")[0]).origin] == []
    assert [each for each in targets if stored_name(pkgutil.resolve_name(each)) != each] == []


def test_a_newer_format_is_one_line_everywhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    words = "problem=quadratic clients=4 cohort=2 rounds=6"
    stopped_command(f"{words} out=stopped/0")
    for name in ("complete", "checkpoint"):
        shutil.copytree("stopped", name)
    assert main(["resume", "complete/0"]) == 0
    for path in (Path("complete/0/manifest.json"), Path("stopped/0/checkpoint/identity.json")):
        content = json.loads(path.read_text())
        assert content["format"] == FORMAT
        path.write_text(json.dumps({"format": FORMAT + 1, "fedsim": "9.0"}))
    Path("stopped/0/config.yaml").unlink()  # a newer format may have other files
    content = io.BytesIO()
    torch.save({"format": FORMAT + 1}, content)
    digest = hashlib.sha256(content.getvalue()).digest()
    Path("checkpoint/0/checkpoint/checkpoint-000009").write_bytes(digest + content.getvalue())
    commands = ["resume checkpoint/0", "resume stopped/0", "resume complete/0", "report complete", "plot time complete"]
    commands += [f"run -m {words} out={name}" for name in ("stopped", "complete")]
    capsys.readouterr()
    for command in commands:
        assert main(command.split()) == 2, command
        (line,) = capsys.readouterr().err.splitlines()
        assert f"in format {FORMAT + 1}" in line
        assert line.endswith("upgrade fedsim")
    with pytest.raises(fedsim.ConfigError, match=r"written by fedsim 9\.0"):
        fedsim.load("complete/0")
