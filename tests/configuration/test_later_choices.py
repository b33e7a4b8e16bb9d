"""A user's choice keeps working when fedsim gains one of the same name."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.choices import CONFIG_FOLDER, GROUPS, choice_file, choices, default_settings, is_ours
from fedsim.configuration.compose import compose_run
from fedsim.legacy.choices import ADDED_AFTER, LAST_WITHOUT, LATER_CHOICES
from fedsim.problems.models import Logistic
from fedsim.runs.choice_names import chosen_name
from fedsim.runs.parts import PARTS

RELEASES = Path(__file__).parents[1] / "releases"
TARGETS = {"strategy": "fedsim.strategies.fedavg.FedAvg", "tracker": "fedsim.Tracker", "model": "torch.nn.Flatten"}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(name: str, text: str) -> Path:
    path = Path(name).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_the_list_has_every_choice_that_a_release_lacked() -> None:
    """If you have added a choice, add its name to the last release in ``fedsim/legacy/choices.py``."""
    assert ADDED_AFTER.keys() == {path.name for path in RELEASES.iterdir() if path.is_dir()}
    present = {(group, path.stem) for group in GROUPS for path in (CONFIG_FOLDER / group).glob("*.yaml")}
    expected = {}
    for release in ADDED_AFTER:
        had = {tuple(line.split("=")) for line in (RELEASES / release / "choices.txt").read_text().split()}
        groups = {group for group, _ in had}
        expected |= {(group, name): release for group, name in present - had if group in groups}
    assert expected == LAST_WITHOUT


def test_every_name_of_the_list_gives_the_users_file() -> None:
    for group, name in LATER_CHOICES:
        path = write(f"conf/{group}/{name}.yaml", "_target_: mine.Thing\n")
        assert choice_file(group, name, Path.cwd()) == path


@pytest.mark.parametrize(
    ("group", "name"),
    [("experiment", "lm"), ("model", "transformer"), ("strategy", "heterofl"), ("tracker", "wandb")],
)
def test_the_users_file_is_composed(group: str, name: str) -> None:
    key, value = ("clients", 7) if group == "experiment" else ("_target_", TARGETS[group])
    path = write(f"conf/{group}/{name}.yaml", f"{key}: {value}\n")
    config, _ = compose_run([f"{group}={name}"], Path.cwd())
    assert config.get(group, config)[key] == value
    assert choices(group, Path.cwd())[name] == path


@pytest.mark.parametrize(
    ("strategy", "file"),
    [("fedadam", "conf/server/adam.yaml"), ("fedspeed", "feddyn.yaml"), ("fedpg", "conf/problem/pca.yaml")],
)
def test_presets_and_defaults_of_strategies_keep_fedsims_choices(strategy: str, file: str) -> None:
    expected = compose_run([f"strategy={strategy}"], Path.cwd())
    assert Path(file).stem in {*expected[1].values(), expected[0]["strategy"]["_target_"].split(".")[2]}
    write(file, "_target_: mine.Thing\n")
    assert compose_run([f"strategy={strategy}"], Path.cwd()) == expected


def test_files_that_no_release_took_are_still_not_taken() -> None:
    write("codecs.yaml", "methods: {}\n")
    write("diloco.yml", "_target_: mine.Thing\n")
    shutil.copy(CONFIG_FOLDER / "data/table.yaml", write("conf/data/table.yaml", ""))
    for group, name in (("experiment", "codecs"), ("strategy", "diloco"), ("data", "table")):
        assert is_ours(group, name, Path.cwd())
        assert choices(group, Path.cwd())[name].is_relative_to(CONFIG_FOLDER)


def test_the_name_of_a_users_problem_does_not_change_the_partition() -> None:
    write("conf/problem/regression.yaml", "_target_: fedsim.problems.classification.Classification\n")
    assert compose_run(["problem=regression"], Path.cwd())[1]["partition"] == "dirichlet"


def transformer() -> Logistic:
    return Logistic()


def test_a_function_may_have_such_a_name() -> None:
    fedsim.sweep({"model": transformer, "data": "digits", "clients": 2, "cohort": 2, "rounds": 1}, out="runs", jobs=1)
    (path,) = Path("runs").glob("*/manifest.json")
    assert fedsim.load(path.parent).config["model"]["_target_"].endswith(".transformer")


def test_every_name_of_the_list_stays_that_of_a_file_with_one_of_fedsims_classes() -> None:
    for group, name in LATER_CHOICES:
        if group in PARTS:
            assert chosen_name(group, default_settings(group), {"choices": {group: name}}) == name


def test_a_run_and_its_repetition_have_the_names_of_the_users_files(capsys: pytest.CaptureFixture[str]) -> None:
    write("conf/model/vgg11.yaml", "_target_: fedsim.problems.models.Logistic\n")
    write("conf/optimizer/torch.yaml", "_target_: fedsim.optimizers.AdamW\n")
    words = "run model=vgg11 optimizer=torch data=digits clients=2 cohort=2 rounds=1 out=first"
    assert main(words.split()) == 0
    assert "model vgg11" in "".join(capsys.readouterr())
    shutil.rmtree("conf")
    assert main(["run", "experiment=first/config.yaml", "out=second"]) == 0
    for run in map(fedsim.load, ("first", "second")):
        assert (run.settings["model"], run.setting("optimizer")) == ("vgg11", "torch")


def test_a_later_choice_whose_class_is_overridden_is_named_after_that_class() -> None:
    words = "run problem=quadratic rounds=1 server=adam server._target_=fedsim.aggregation.Yogi out=run"
    assert main(words.split()) == 0
    assert fedsim.load("run").setting("server") == "yogi"
