"""A study says which methods get a shared setting, and its tables name methods and means in one way."""

import re
from decimal import ROUND_HALF_UP, Decimal

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.report import make_report
from fedsim.runs.grouping.rounding import rounded
from fedsim.strategies import fedavg
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan

SMALL = {"problem": "quadratic", "clients": 4, "cohort": 2}


class FedAvg(fedavg.FedAvg):
    """An edited copy, without the argument ``weighting``."""

    def __init__(self, local=None):
        super().__init__(local, server_lr=0.1)


def planned(content, **changes):
    return Plan(read_study({"budget": {"rounds": 1}, **content}, changes), [], True, False)


@pytest.mark.parametrize("place", ["settings", "scenario", "command line"])
def test_methods_that_keep_the_value_of_the_base_are_named_with_a_remedy_that_works(place):
    content = {"base": "scaffold_m", "methods": {"FedAvg": None, "FedADMM": None}}
    rate, changes = {"local.lr": 0.05}, {}  # SCAFFOLD-M has this rate already
    if place == "settings":
        content["settings"] = rate
    elif place == "scenario":
        content["scenarios"] = {"S": rate}
    else:
        changes = rate
    (line,) = planned(content, **changes).printed
    assert "local.lr=0.05: does not reach SCAFFOLD, because" in line
    content["methods"] |= yaml.safe_load(re.search("`(methods.*?)`", line)[1])["methods"]
    assert [each.settings["local.lr"] for each in read_study(content, changes).methods] == [0.05] * 2


def test_a_setting_that_one_method_needs_is_never_to_be_dropped_for_all(caplog):
    methods = {"A": {}, "U": {"strategy": "fedau"}, "D": {"strategy": "dpsgd"}}
    content = {"settings": {**SMALL, "cohort": 3, "local.steps": 5}, "methods": methods}
    with pytest.raises(fedsim.ConfigError, match=r"method D: local.steps=5.*this method alone.*'~local.steps: null'"):
        planned(content)
    methods["D"]["~local.steps"] = None
    assert planned(content).printed == []
    assert "cohort=3: has no effect" in caplog.text
    assert "leave it out" not in caplog.text
    with pytest.raises(fedsim.ConfigError) as wrong_for_all:
        planned(content, **{"local.lr": -1})
    assert "alone" not in str(wrong_for_all.value)


def test_an_ignored_weighting_is_named_once_with_its_remedy(tmp_path, capsys):
    content = {"settings": {**SMALL, "strategy.weighting": "uniform"}, "budget": {"rounds": 1}, "seeds": [0]}
    fedsim.compare({**content, "methods": {"A": {}, "B": {"strategy": FedAvg}}}, "hydra/launcher=basic", out=tmp_path)
    report = make_report(tmp_path)
    (line,) = [each for each in capsys.readouterr().err.splitlines() if "ignores" in each]
    assert re.search("B ignores strategy.weighting=uniform.* its constructor", line)
    assert "ignores" not in report.text("markdown")
    assert line.removeprefix("fedsim: ") in report.notes


def test_an_edited_copy_never_has_the_label_of_the_original():
    copy, original = (
        fedsim.simulate(kind(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), clients=10)
        for kind in (FedAvg, fedavg.FedAvg)
    )
    own = f" (own: {__name__})"
    report = make_report([copy, original], baseline="fedavg")
    assert report.comparison.groups == {"fedavg": [original], f"fedavg{own}": [copy]}
    assert list(report.table().frame.index) == ["FedAvg", f"FedAvg{own}"]
    assert list(make_report([copy]).table().frame.index) == [f"FedAvg{own}"]
    assert list(make_report([copy], labels={"fedavg": "Mine"}).comparison.groups) == ["Mine"]


def test_a_mean_has_the_same_digits_however_it_was_computed():
    for counts in np.random.default_rng(0).integers(100, 1000, size=(200, 4)):
        exact = (Decimal(int(counts.sum())) / 40).quantize(Decimal("0.1"), ROUND_HALF_UP)
        shares = counts / 1000
        assert rounded(100 * shares.mean(), ".1f") == rounded((100 * shares).mean(), ".1f") == str(exact)
        assert Decimal(rounded(shares.mean(), ".3f")) == exact / 100
