"""Runs from Python and from the command line have the same keys, and equal ones form one group."""

from __future__ import annotations

from dataclasses import dataclass

import pandas as pd
import pytest
from support import TESTS
from support.every_strategy import NAMES, SMALLEST, assembled

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.plots.names import method_of, shown_label
from fedsim.report import make_report
from fedsim.runs.grouping.groups import group
from fedsim.runs.settings import flat_settings
from fedsim.strategies.centralized import Centralized
from fedsim.strategies.fedavg import FedAvg

QUADRATIC = ["problem=quadratic", "clients=4", "cohort=2"]
DIGITS = ["data=digits", "model.hidden=4", "clients=4", "cohort=2"]


@dataclass
class PulledSteps(fedsim.LocalSGD):
    pull: float = 0.0


class Own(FedAvg):
    def __init__(self, local=None, gain: float = 0.3, pull: float = 1.0):
        super().__init__(PulledSteps.wrapping(local, pull=pull))
        self.stored_gain = gain


class Secretive(FedAvg):
    def __init__(self, local=None, gain: float = 1.0):
        super().__init__(local)
        self._gain = gain


def from_python(parts: Assembly, seed=1):
    objects = {name: getattr(parts, name) for name in ("selection", "compression", "attack", "privacy")}
    sizes = {"clients": parts.clients, "cohort": parts.cohort}
    return fedsim.simulate(parts.strategy, parts.problem, parts.system, stop=parts.stop, seed=seed, **sizes, **objects)


def from_command(parts: Assembly):
    parts.overwrite = True
    return parts.run()


def built(words, out, own=None, **settings):
    config, choices = compose_run([*words, "rounds=1", f"out={out}"], TESTS)
    if own is not None:
        config["strategy"] = {"_target_": f"{__name__}.{own.__name__}", **settings}
        choices["strategy"] = own.__name__.lower()
    return Assembly(config, choices)


def seeds_of(*runs):
    return {label: sorted(run.seed for run in each) for label, each in group(runs, lambda _: None).items()}


STRATEGIES = [*NAMES, *SMALLEST]


@pytest.mark.parametrize("name", STRATEGIES)
def test_every_strategy_has_the_keys_and_the_group_of_the_command_line(name, tmp_path):
    words = *SMALLEST.get(name, QUADRATIC), "rounds=1"
    command = from_command(assembled(name, *words, out=tmp_path))
    python = from_python(assembled(name, *words, out=tmp_path))
    assert seeds_of(python, command) == {name: [0, 1]}
    assert python.manifest["settings"] == command.manifest["settings"] | {"seed": 1}
    for key, value in flat_settings(command.config["strategy"]).items():
        assert python.settings[f"strategy.{key}"] == value
        assert key in ("tau", "lr") or python.setting(f"strategy.{key}") == value  # attributes: a default, a list


@pytest.mark.parametrize(
    ("words", "change"),
    [
        ([*DIGITS, "strategy=fedprox"], "local.lr=0.2"),
        ([*QUADRATIC, "strategy=fedbuff", "network=lognormal", "availability=markov"], "strategy.staleness_a=0.7"),
        ([*QUADRATIC, "strategy=scaffold", "local=sam", "compression=topk"], "network.up=3"),
        ([*QUADRATIC, "privacy=gaussian", "strategy.weighting=uniform", "faults=dropout"], "privacy.clip=0.5"),
        ([*QUADRATIC[:2], "strategy=dpsgd", "topology=full"], "compute.sigma=0.5"),
    ],
)
def test_equal_runs_are_one_group_and_labels_name_the_difference(words, change, tmp_path):
    command = from_command(built(words, tmp_path))
    same, other = from_python(built(words, tmp_path)), from_python(built([*words, change], tmp_path), seed=2)
    key, _, value = change.partition("=")
    assert other.setting(key) == float(value)
    found = {tuple(seeds): label for label, seeds in seeds_of(same, other, command).items()}
    assert found.keys() == {(0, 1), (2,)}
    assert [each for each in found[2,].split(", ") if "=" in each] == [change.removeprefix("strategy.")]


def test_a_table_is_the_same_data_from_both_origins(tmp_path):
    pd.DataFrame({"x": range(40), "label": [0, 1] * 20}).to_csv(tmp_path / "table.csv", index=False)
    words = ["data=table", f"data.path={tmp_path}/table.csv", "data.label=label", "partition=iid", *DIGITS[1:]]
    command = from_command(built(words, tmp_path / "run"))
    assert seeds_of(command, from_python(built(words, tmp_path / "run"))) == {"fedavg": [0, 1]}


def test_own_classes_are_compared_by_their_attributes(tmp_path):
    command = from_command(built(QUADRATIC, tmp_path, Own, gain=0.3, pull=1.0))
    settings = [{}, {"gain": 0.4}, {"pull": 2.0}]
    python = [from_python(built(QUADRATIC, tmp_path, Own, **each), seed) for seed, each in enumerate(settings, 1)]
    assert sorted(seeds_of(command, *python).values()) == [[0, 1], [2], [3]]


def test_what_cannot_be_told_equal_is_not_grouped(tmp_path):
    command = from_command(built(QUADRATIC, tmp_path, Secretive, gain=1.0))
    assert len(seeds_of(command, from_python(built(QUADRATIC, tmp_path, Secretive, gain=2.0)))) == 2
    assert len(seeds_of(command, from_python(built(QUADRATIC, tmp_path, Secretive, gain=1.0)))) == 1
    rates = [*SMALLEST["m_sgc"], "strategy=m_sgc"]
    command, python = from_command(built(rates, tmp_path)), from_python(built([*rates, "strategy.lr=0.1"], tmp_path))
    assert len(seeds_of(command, python)) == 2
    changed = built(QUADRATIC, tmp_path)
    changed.strategy.sampling = "online"
    assert len(seeds_of(from_command(built(QUADRATIC, tmp_path)), from_python(changed))) == 2


def test_a_run_from_python_has_the_keys_of_the_command_line(tmp_path):
    run = from_python(built([*QUADRATIC, "strategy=fedavgm", "local.lr=0.03"], tmp_path))
    assert run.setting("local.lr") == run.setting("local")["lr"] == 0.03
    assert run.setting("rounds") == 1
    assert run.setting("server") == run.config["server"]


def test_settings_that_objects_store_in_another_form(tmp_path):
    empty = from_python(built(["problem=none", "problem.samples=7", "clients=4", "cohort=2"], tmp_path))
    assert empty.setting("problem.samples") == 7
    assert from_python(built([*DIGITS, "data.augment=[flip]"], tmp_path)).setting("data.augment") == ["flip"]


def test_labels_of_runs_from_python_have_the_choices_of_the_command_line(tmp_path):
    changes = ["server=momentum", "local=sam", "schedule=exponential", "network=none", "attack=sign_flip"]
    words = [QUADRATIC, [*QUADRATIC, *changes]]
    command = [from_command(built(each, tmp_path / str(index))) for index, each in enumerate(words)]
    python = [from_python(built(each, tmp_path)) for each in words]
    pieces = [{frozenset(label.split(", ")) for label in seeds_of(*runs)} for runs in (command, python)]
    assert pieces[0] == pieces[1]
    assert frozenset(changes) in pieces[1]


def test_a_method_from_python_has_the_name_of_its_paper(tmp_path):
    run = from_python(built([*QUADRATIC, "strategy=scaffold_m"], tmp_path))
    (label,) = seeds_of(run)
    assert (method_of(run), shown_label(label, [run])) == ("scaffold_m", "SCAFFOLD-M")


def test_reports_know_a_subclass_of_a_reference(tmp_path):
    class Mine(Centralized):
        pass

    parts = built(DIGITS, tmp_path)
    parts.strategy = Mine()
    report = make_report([from_python(parts)], target=0.01)
    assert report.frame["time"].isna().all()
