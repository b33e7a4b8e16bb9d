"""What is not set is the same in Python and on the command line."""

from __future__ import annotations

import inspect
from pathlib import Path
from typing import Any

import pytest
from omegaconf import OmegaConf
from support import TESTS

import fedsim
from fedsim.configuration.assemble import BASE_CLASSES, Assembly
from fedsim.configuration.choices import choices, preset
from fedsim.configuration.compose import compose_run
from fedsim.configuration.constructors import defaults
from fedsim.strategies.fedavg import FedAvg


def defaults_of(target: Any) -> dict[str, Any]:
    parameters = inspect.signature(target).parameters.values()
    return {each.name: each.default for each in parameters if each.default is not each.empty}


def test_a_run_in_python_and_one_on_the_command_line_are_the_same(tmp_path: Path) -> None:
    """The hashes hold everything that happened: who was asked when, what it cost, and what was learnt."""
    there = fedsim.simulate(FedAvg(), stop=fedsim.Stop(rounds=2))
    config, chosen = compose_run(["rounds=2"], TESTS)
    here = Assembly({**config, "out": str(tmp_path / "run")}, chosen).run()
    for name in ("model_sha256", "events_sha256"):
        assert there.manifest[name] == here.manifest[name]
    assert there.metrics.equals(here.metrics)


def test_what_a_preset_implies_is_no_setting_without_effect() -> None:
    """The schedule of DFedAvgM can be simulated without training, though its name sets a momentum."""
    Assembly(*compose_run(["strategy=dfedavgm", "problem=none"], TESTS))
    with pytest.raises(fedsim.ConfigError, match=r"^local\.momentum=0\.5: has no effect because this problem trains"):
        Assembly(*compose_run(["strategy=dfedavg", "local.momentum=0.5", "problem=none"], TESTS))


def test_the_keys_of_a_run_have_the_defaults_of_simulate() -> None:
    config = compose_run([], TESTS)[0]
    given = defaults_of(fedsim.simulate)
    keys = ("seed", "clients", "cohort", "eval_every", "client_eval_every", "overwrite", "out")
    assert {key: config[key] for key in keys} == {key: given[key] for key in keys}


@pytest.mark.parametrize(
    ("group", "name"),
    [(group, name) for group in BASE_CLASSES for name, path in choices(group, TESTS).items() if preset(path) is None],
)
def test_the_file_of_a_choice_states_only_what_differs_from_its_class(group: str, name: str) -> None:
    path = choices(group, TESTS)[name]
    assert path.read_text().startswith("# ")
    stated: Any = OmegaConf.to_container(OmegaConf.load(path))
    known = defaults(stated["_target_"], group)
    assert {key: known[key] for key in stated.keys() - {"_target_"} if known[key] == stated[key]} == {}
