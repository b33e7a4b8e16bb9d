"""The configuration keys and choices of the first release work, and give its results."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml
from support.first_release import COMMANDS, RELEASE, ROUNDS, last_numbers

import fedsim
from fedsim.cli.main import _old_names_as_lines, main
from fedsim.configuration.choices import CONFIG_FOLDER
from fedsim.configuration.command_line import compose_command
from fedsim.configuration.constructors import check_settings, locate
from fedsim.legacy.choices import CHOICES
from fedsim.legacy.settings import translate
from fedsim.legacy.stored import ADDED_GROUPS
from fedsim.legacy.table import warn

pytestmark = pytest.mark.filterwarnings("ignore::fedsim.legacy.table.FedsimDeprecationWarning")

OLD_FILES = {key: value for key, value in json.loads((RELEASE / "names.json").read_text()).items() if "=" in key}


def composed(command: str) -> dict:
    return compose_command(command.split(), "")[0]


def test_every_choice_exists_and_all_its_keys_are_translated() -> None:
    for choice, section in OLD_FILES.items():
        group, _, name = choice.partition("=")
        assert (CONFIG_FOLDER / group / f"{name}.yaml").exists() or choice in CHOICES
        assert callable(locate(section["_target_"], group))
        config = {key: dict(each) for key, (_, each) in ADDED_GROUPS.items()}
        config |= {"local": {"_target_": "fedsim.client.LocalSGD"}, "server": {}, group: dict(section)}
        translate(config, {})
        for key, each in config.items():
            assert not each or check_settings(each, key).keys() == each.keys()


@pytest.mark.parametrize("name", COMMANDS)
def test_commands_give_the_results_of_the_release(name: str, tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    assert main(["run", *COMMANDS[name].split(), f"out={tmp_path}/run"]) == 0
    expected = json.loads((RELEASE / "results.json").read_text())[name]
    assert last_numbers(fedsim.load(tmp_path / "run").model) == pytest.approx(expected, abs=1e-6)
    lines = [each for each in capsys.readouterr().err.splitlines() if "deprecated" in each]
    assert 0 < len(lines) == len(set(lines))
    assert all(each.startswith("fedsim: DeprecationWarning: ") for each in lines)


def test_an_old_command_has_the_configuration_of_todays() -> None:
    today = composed("strategy=fedadam server.lr=1.0 round.deadline=5 schedule=exponential schedule.factor=0.5")
    old = "strategy=fedadam strategy.server_lr=1.0 strategy.deadline=5 strategy.selection=fixed local.lr_decay=0.5"
    assert composed(old) == today


def test_files_of_users_may_have_old_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("conf/experiment").mkdir(parents=True)
    Path("conf/experiment/old.yaml").write_text(
        "# @package _global_\ndefaults:\n  - override /strategy: fedprox\nstrategy: {mu: 0.3, deadline: 7}\n"
    )
    config = composed("experiment=old round.deadline=9")
    assert (config["local"]["prox"], config["round"]["deadline"]) == (0.3, 9)
    Path("old_yogi.yaml").write_text(yaml.safe_dump({**OLD_FILES["strategy=fedyogi"], "tau": 0.001}))
    config = composed("strategy=old_yogi strategy.beta1=0.5")
    assert config["server"] == {
        "_target_": "fedsim.aggregation.Yogi",
        "lr": 0.01,
        "beta1": 0.5,
        "beta2": 0.99,
        "tau": 0.001,
    }


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("strategy.mu=0.1", "strategy.mu=0.1: unknown key"),
        ("availability.up=3", "availability.up=3: unknown key"),
        ("strategy.deadline=5 round.deadline=6", "give round.deadline alone"),
        ("local.lr_decay=0.5 schedule=step", "local.lr_decay=0.5: is a schedule"),
    ],
)
def test_old_keys_that_cannot_be_right_are_rejected(command: str, message: str) -> None:
    with pytest.raises(fedsim.ConfigError, match=message):
        composed(command)


def test_a_sweep_varies_an_old_key(tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    words = [*ROUNDS.split(), "local.lr_decay=0.5,0.8", "seed=1", "seed=2", f"out={tmp_path}/s", "hydra/launcher=basic"]
    assert main(["run", "-m", *words]) == 0
    assert fedsim.load(tmp_path / "s/lr_decay0.8").config["schedule"]["factor"] == 0.8
    errors = capsys.readouterr().err
    assert errors.count("local.lr_decay is deprecated") == errors.count("seed is given twice") == 1


def test_a_key_that_is_given_twice_gets_a_warning(capsys: pytest.CaptureFixture) -> None:
    assert composed("rounds=3 seed=1 ++rounds=4")["rounds"] == 4
    assert (
        capsys.readouterr().err
        == "fedsim: rounds=3 ++rounds=4: rounds is given twice, and only the last counts; give it once\n"
    )


def test_a_command_prints_the_same_deprecation_once(capsys: pytest.CaptureFixture) -> None:
    with _old_names_as_lines():
        for name in "aab":
            warn(name, "c")
    assert [line.split()[2] for line in capsys.readouterr().err.splitlines()] == ["a", "b"]
