"""Choices that contradict a preset, and rows of a study that have the same settings."""

import shlex
from pathlib import Path

import pytest

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import Composer, compose_run
from fedsim.core.messages.repeats import run_warnings
from fedsim.studies.definition.base_files import with_bases
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan

pytestmark = pytest.mark.filterwarnings("ignore:strategy=.* is deprecated")

SMALL = {"settings": {"problem": "quadratic", "clients": 4, "cohort": 4}, "budget": {"rounds": 2}, "seeds": [0]}
PROX = {"strategy": "fedprox", "local.prox": 0.3}
PRESETS = [
    *((name, "server", "plain") for name in ("fedavgm", "fedadam", "fedadagrad", "fedyogi")),
    *((name, "local", "sgd") for name in ("dfedsam", "dfedsam_mgs")),
]


def planned(methods, **more):
    return Plan(read_study(with_bases(SMALL | {"methods": methods} | more, ())[0], {}), [], False, False)


def equal(methods, **more):
    return [line.partition(" the same")[0] for line in planned(methods, **more).printed if "same settings" in line]


@pytest.mark.parametrize(("preset", "group", "choice"), PRESETS)
def test_the_remedy_changes_the_rejected_group_and_nothing_else(preset, group, choice):
    composer = Composer()
    whole = composer.settings([f"strategy={preset}"])[0]
    with pytest.raises(fedsim.ConfigError, match=f"^{group}={choice}: strategy={preset} means") as error:
        composer.settings([f"strategy={preset}", f"{group}={choice}"])
    remedy = composer.settings(str(error.value).partition("; take ")[2].split())[0]
    assert remedy != whole
    assert remedy == whole | {group: composer.settings([f"{group}={choice}"])[0][group]}


def test_a_variant_can_take_the_remedy_although_its_original_sets_rho():
    remedy = {"like": "A", "local": "sgd", "strategy": "dfedavg", "strategy.gossip": 4}
    methods = {"A": {"strategy": "dfedsam_mgs", "local.rho": 0.5}, "B": remedy}
    assert equal(methods | {"C": {"strategy": "dfedavg", "strategy.gossip": 4}}) == ["B and C have"]


def test_a_shared_choice_that_the_method_replaces_is_not_named():
    with run_warnings() as warned:
        methods = {"A": {}, "B": {"strategy": "fedadam", "server": "adam"}}
        planned(methods, settings=SMALL["settings"] | {"server": "plain"})
    assert not warned


@pytest.mark.parametrize(
    ("methods", "expected"),
    [
        ({"A": PROX, "B": {"like": "A", "strategy": "fedavg"}, "C": {}}, ["A and B have"]),
        ({"A": {}, "B": PROX | {"local.prox": 0}, "C": {"local.epochs": 1}}, ["A and B and C have"]),
        ({"A": {"grid": {"local.lr": [0.1, 0.2]}}, "B": {"grid": {"local.lr": [0.2, 0.1]}}}, ["A and B have"]),
        ({"A": {}, "B": {"grid": {"local.prox": [0, 0.1]}}}, []),
    ],
)
def test_equal_methods(methods, expected):
    assert equal(methods) == expected


def test_cases_are_named_unless_the_methods_are_equal_in_all():
    scenarios = {"Slow": {"local.lr": 0.01}, "Fast": {"local.lr": 0.2}}
    assert equal({"A": {}, "B": {"local.lr": 0.2}}, scenarios=scenarios) == ["A and B (Fast) have"]
    assert equal({"A": {}, "B": {}}, scenarios=scenarios) == ["A and B have"]


def test_varied_values_are_named_if_they_are_equal_for_all_methods():
    methods, vary = {"A": PROX}, {"local": ["sgd", "prox"]}
    assert equal(methods, vary=vary) == ["vary: local=sgd and local=prox give each method"]
    assert not equal(methods | {"B": {}}, vary=vary)


def test_rows_that_differ_only_in_the_path_of_their_data_are_not_equal(tmp_path):
    north, south = paths = [str(tmp_path / f"{name}.csv") for name in ("north", "south")]
    for shift, path in enumerate(paths):
        Path(path).write_text("x,y\n" + "".join(f"{(row * 7 + shift) % 11},{row % 2}\n" for row in range(40)))
    settings = {"data": "table", "model": "mlp", "partition": "iid", "clients": 2, "cohort": 2}
    methods = {"A": {"data.path": north}, "B": {"data.path": south}, "C": {"data.path": north}}
    assert equal(methods, settings=settings) == ["A and C have"]
    assert not equal({"A": {}}, settings=settings, vary={"data.path": paths})


def test_the_terminal_and_the_report_have_the_warning(tmp_path, capsys, caplog):
    methods = {"A": {"strategy": "fedavgm"}, "B": {"like": "A", "server": "momentum"}}
    fedsim.compare(SMALL | {"methods": methods}, out=tmp_path, jobs=1)
    for text in (capsys.readouterr().err + caplog.text, (tmp_path / "report.md").read_text()):
        assert text.count("A and B have the same settings") == 1


@pytest.mark.parametrize("choice", ["server=plain", "schedule=constant"])
def test_the_remedy_for_a_rejected_choice_keeps_the_rest_of_the_preset(choice):
    with pytest.raises(fedsim.ConfigError, match="; take ") as error:
        compose_run(["strategy=diloco", choice], Path.cwd())
    original, _ = compose_run(["strategy=diloco"], Path.cwd())
    meant, _ = compose_run(str(error.value).partition("; take ")[2].split(), Path.cwd())
    assert [key for key in original if original[key] != meant[key]] == [choice.partition("=")[0]]


@pytest.mark.parametrize("preset", ["diloco", "async_diloco"])
@pytest.mark.parametrize(
    ("choice", "rate", "keeps_state"),
    [("sgd", 0.1, False), ("nesterov", 0.01, True), ("torch optimizer.make=torch.optim.RMSprop", 0.01, False)],
)
def test_the_remedy_for_another_optimizer_has_its_rate_and_can_be_built(preset, choice, rate, keeps_state):
    name, *more = choice.split()
    with pytest.raises(fedsim.ConfigError, match="; take ") as error:
        compose_run([f"strategy={preset}", f"optimizer={name}", *more], Path.cwd())
    remedy = shlex.split(str(error.value).partition("; take ")[2])
    rule = Assembly(*compose_run([*remedy, *more], Path.cwd())).strategy.jobs["train"]
    assert (rule.lr, rule.keep_optimizer, rule.steps) == (rate, keeps_state, 500)
