"""Methods that are ``like`` others, and new methods on a ``chosen.yaml`` that are not."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

import fedsim
from fedsim import ConfigError
from fedsim.studies.definition.base_files import with_bases
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan

SMALL = {"settings": {"problem": "quadratic", "clients": 4, "cohort": 2}, "budget": {"rounds": 2}, "seeds": [0]}
OURS = {"strategy": "fedprox", "local.prox": 0.5}
GRID = {"local.lr": [0.01, 0.03]}
MAIN = SMALL | {"methods": {"Ours": OURS | {"grid": GRID}}}
TUNED = SMALL | {
    "methods": {"Ours": OURS},
    "vary": {"clients": [4, 6]},
    "chosen": {"clients=4": {"Ours": {"local.lr": 0.1}}, "clients=6": {"Ours": {"local.lr": 0.03}}},
}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def planned(content, **changes):
    return Plan(read_study(with_bases(content, ())[0], changes), [], False, False)


def rates_and_penalties(plan, label):
    runs = [plan.runs(one, point, [0])[0] for one in plan.methods if one.label == label for point in plan.points(one)]
    return [(run.config["local"]["lr"], run.config["local"]["prox"]) for run in runs]


def test_a_chain_of_variants_equals_the_methods_written_out():
    short = {"B": {"like": "A", "local.lr": 1}, "A": {"like": "Ours", "grid": {"local.prox": [0, 1]}}}
    whole = {
        "B": {"strategy": "fedprox", "local.lr": 1, "grid": {"local.prox": [0, 1]}},
        "A": {"strategy": "fedprox", "grid": GRID | {"local.prox": [0, 1]}},
    }
    first, second = (read_study(SMALL | {"methods": each | MAIN["methods"]}, {}) for each in (short, whole))
    assert first == second


VARIANT = {"like": "Ours", "local.prox": 0}


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ({"base": TUNED, "methods": {"V": VARIANT}}, [(0.1, 0), (0.03, 0)]),
        (
            {"base": TUNED, "methods": {"V": {"like": "W", "local.steps": 2}, "W": VARIANT, "Ours": None}},
            [(0.1, 0), (0.03, 0)],
        ),
        (TUNED | {"methods": {"Ours": OURS, "V": VARIANT}}, [(0.1, 0), (0.03, 0)]),
        ({"base": TUNED, "methods": {"V": {"like": "Ours", "local.lr": 1}}}, [(1, 0.5)] * 2),
        ({"base": TUNED, "methods": {"V": VARIANT | {"grid": GRID}}}, [(0.01, 0), (0.03, 0)] * 2),
        ({"base": MAIN, "vary": {"local.lr": [1, 2]}, "methods": {"V": VARIANT}}, [(1, 0), (2, 0)]),
        ({"base": {"base": MAIN, "methods": {"V": VARIANT}}, "methods": {"Ours": {"local.lr": 1}}}, [(1, 0)]),
        ({"base": MAIN, "methods": {"V": {"like": "Ours", "~local.lr": None, "~local.prox": None}}}, [(0.1, 0.01)]),
        (
            {"base": {"base": MAIN, "methods": {"V": {"local.lr": 1}}}, "methods": {"V": VARIANT}},
            [(0.01, 0), (0.03, 0)],
        ),
    ],
)
def test_the_values_of_a_variant(content, expected):
    plan = planned(content)
    assert rates_and_penalties(plan, "V") == expected
    assert not plan.printed


def test_a_variant_leaves_out_the_settings_and_grids_of_a_replaced_part():
    buffered = {"strategy": "fedbuff", "strategy.concurrency": 2, "grid": GRID | {"strategy.buffer_size": [1, 2]}}
    variant = {"like": "Ours", "strategy": "fedavg"}
    plan = planned(SMALL | {"methods": {"Ours": buffered, "V": variant}})
    assert rates_and_penalties(plan, "V") == [(0.01, 0), (0.03, 0)]
    assert "V: this variant ignores strategy.buffer_size." in plan.printed
    with pytest.raises(ConfigError, match=r"method V: strategy\.buffer_size"):
        planned(SMALL | {"methods": {"Ours": buffered, "V": variant | {"grid": {"strategy.buffer_size": [1, 2]}}}})


@pytest.mark.parametrize(
    ("methods", "message"),
    [
        ({"V": {"like": "Our"}}, "method V: like=Our: unknown name.*Ours"),
        ({"V": {"like": ["Ours"]}}, "method V: like=.*unknown name"),
        ({"V": {"like": "V"}}, "circle, V -> V;"),
        ({"V": {"like": "W"}, "W": {"like": "V"}}, "circle, V -> W -> V;"),
    ],
)
def test_a_wrong_like_is_rejected(methods, message):
    with pytest.raises(ConfigError, match=message):
        read_study({"base": MAIN, "methods": methods}, {})


def test_one_error_names_each_untuned_row_and_key():
    methods = {
        "A": {"strategy": "fedprox"},
        "B": {},
        "C": {"local.lr": 0.1, "local.steps": 2},
        "D": {"grid": GRID},
        "Ours": None,
    }
    with pytest.raises(ConfigError, match=r": A \(local.lr, local.prox\); B \(local.lr\). "):
        planned({"base": TUNED, "methods": methods})
    assert not planned({"base": TUNED, "methods": {"B": {}}}, clients=4).printed  # the tuned rate is the default
    assert not planned({"base": MAIN, "methods": methods}).printed


def test_the_file_of_an_earlier_release_is_recognised_by_its_name():
    Path("chosen.yaml").write_text(yaml.safe_dump(SMALL | {"methods": {"Ours": {"local.lr": 0.03}}}))
    with pytest.raises(ConfigError, match=r"New \(local.lr\)"):
        planned({"base": "chosen.yaml", "methods": {"New": {}}})


def test_an_ablation_runs_at_the_tuned_rate():
    rate = fedsim.compare(MAIN, out="main", jobs=1).chosen["Ours"]["local.lr"]
    Path("main/chosen.yaml").rename("tuned.yaml")
    result = fedsim.compare({"base": "tuned.yaml", "methods": {"V": VARIANT}}, out="out", jobs=1)
    assert result.groups["V"][0].setting("local.lr") == rate
    assert rates_and_penalties(planned({"base": "out/chosen.yaml"}), "V") == [(rate, 0)]
