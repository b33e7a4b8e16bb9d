"""Another choice replaces a part of a study together with its settings."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

import fedsim
from fedsim.configuration.included_studies import included_studies
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.errors import ConfigError
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan
from fedsim.studies.site_study import for_the_data

SMALL = {"data": "digits", "clients": 4, "cohort": 2, "partition.minimum": 2}
SKEWED = {"partition.alpha": 3}
IID = {"partition": "iid"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def study(settings, **more):
    return {"settings": SMALL | settings, "methods": {"A": {}}, "budget": {"rounds": 1}, "seeds": [0], **more}


def planned(content, changes=None):
    return Plan(read_study(content, changes or {}), [], False, False)


def configs(plan):
    return [plan.runs(method, point, [0])[0].config for method in plan.methods for point in method.points]


def read_again(plan):
    chosen, cases = {each.name: each.points[0] for each in plan.methods}, [case.label for case, _ in plan.cases]
    return planned(yaml.safe_load(yaml.safe_dump(plan.study.with_values(chosen, cases), sort_keys=False)))


@pytest.mark.parametrize("name", [name for name in included_studies() if name != "sites"])
def test_each_included_study_takes_other_parts(name):
    others = {"data": "digits", "model": "logistic", "partition": "iid", "availability": "markov", "schedule": "cosine"}
    plan = planned(read_settings(included_studies()[name]), others | {"schedule.rounds": 10})
    for method in (each for each in plan.methods if not each.epochs):
        expected = {key: method.settings.get(key, choice) for key, choice in others.items()}  # its own take precedence
        assert expected.items() <= plan.runs(method, method.points[0], [0])[0].choices.items()
    assert configs(read_again(plan)) == [plan.runs(each, each.points[0], [0])[0].config for each in plan.methods]


def test_the_study_of_sites_takes_other_parts():
    Path("rows.csv").write_text("site,x,y\n" + "".join(f"s{n % 3},{n * 37 % 101},{n % 2}\n" for n in range(180)))
    others = {"model": "mlp", "availability": "markov", "schedule": "cosine"}
    changes = others | {"data.path": "rows.csv", "data.label": "y", "~local.lr": None, "~data.folds": None}
    completed, _ = for_the_data(read_study(read_settings(included_studies()["sites"]), changes), changes, False)
    plan = Plan(completed, [], False, False)
    (run,) = plan.runs(plan.methods[0], plan.methods[0].points[0], [0])
    assert others.items() <= run.choices.items()
    assert run.config["data"]["folds"] is None


@pytest.mark.parametrize(
    ("more", "changes"),
    [({}, IID), ({"methods": {"A": IID}}, {}), ({"scenarios": {"S": IID}}, {}), ({"vary": {"partition": ["iid"]}}, {})],
)
def test_each_place_replaces_a_part(more, changes):
    plan = planned(study(SKEWED, **more), changes)
    assert plan.printed == ["partition=iid ignores partition.alpha=3."]
    assert configs(plan) == configs(planned(study(IID))) == configs(read_again(plan))


@pytest.mark.parametrize("place", ["methods", "scenarios"])
def test_the_removal_of_a_replaced_setting_can_be_read_again(place):
    plan = planned(study(SKEWED, **{place: {"A": {}, "B": {"~partition.alpha": None, "local.lr": 0.3}}}), IID)
    assert configs(read_again(plan)) == configs(plan)


def test_a_scenario_that_returns_to_the_old_choice_has_its_settings():
    plan = planned(study(SKEWED, scenarios={"S": {}, "T": {"partition": "dirichlet"}}), IID)
    assert [each["partition"].get("alpha") for each in configs(plan)] == [None, 3]


def test_a_method_replaces_the_setting_of_a_scenario():
    plan = planned(study({}, scenarios={"S": SKEWED}, methods={"A": IID}))
    assert configs(plan) == configs(planned(study(IID))) == configs(read_again(plan))


def test_a_file_replaces_parts_of_its_base_and_of_its_methods():
    methods = dict.fromkeys(read_settings(included_studies()["methods"])["methods"])
    methods["DFedSAM-MGS"] = {"strategy": "fedavg", "~local.steps": None}
    plan = planned({"base": "methods", "settings": IID | {"model": {"~hidden": None}}, "methods": methods})
    assert plan.study.methods[0].settings == {"strategy": "fedavg", "local.lr": 0.1}
    assert not [key for key in plan.study.settings if "partition." in key or "model" in key]
    assert configs(read_again(plan)) == configs(plan)


@pytest.mark.parametrize("place", ["command", "methods", "scenarios"])
def test_a_tilde_removes_a_setting(place):
    removal = {"~partition.alpha": None}
    plan = planned(study(SKEWED), removal) if place == "command" else planned(study(SKEWED, **{place: {"A": removal}}))
    assert configs(plan) == configs(planned(study({}))) == configs(read_again(plan))


def test_the_experiment_of_a_study_is_inherited_too():
    plan = planned(study({"experiment": "first"}), IID | {"~eval_every": None})
    assert configs(plan) == configs(planned(study(IID | {"network": "lognormal"}))) == configs(read_again(plan))


@pytest.mark.parametrize(
    ("settings", "changes", "message"),
    [
        (SKEWED, IID | {"partition.alpha": 3}, "partition.alpha=3: unknown key"),
        (SKEWED | IID, {}, "partition.alpha=3: unknown key"),
        ({"partition.minimum": -1}, IID, "partition.minimum=-1: must be"),
        ({"partition.alpah": 3}, IID, "partition.alpah=3: unknown key"),
        (SKEWED, {"~partition.alpah": None}, "is no inherited setting, did you mean 'partition.alpha'"),
        ({}, {"~rounds": None}, "~rounds: all methods have the same limit"),
        ({}, {"scenarios": {"S": SKEWED}, "~partition.alpha": None}, "remove it in the methods or scenarios"),
        (SKEWED, {"~partition.alpha": 3}, "leave out the value"),
        ({"local.batch_size": 5}, {"problem": "quadratic"}, "'~local.batch_size' removes it"),
    ],
)
def test_mistakes_are_still_rejected(settings, changes, message):
    with pytest.raises(ConfigError, match=message):
        planned(study(settings), changes)


def test_the_replaced_choice_of_an_untrusted_file_is_not_imported():
    Path("conf/model").mkdir(parents=True)
    Path("conf/model/theirs.yaml").write_text("_target_: their_model.make")
    Path("their_model.py").write_text("open('imported', 'w').close()\ndef make(depth=1): ...")
    with pytest.raises(ConfigError, match=r"model.depth=2: unknown key"):
        planned(study({"model": "theirs", "model.depth": 2}), {"model": "logistic"})
    assert not Path("imported").exists()


def test_a_title_says_what_was_replaced(capsys):
    words = ["partition=iid", "model=mlp", "~local.steps", "rounds=1", "seed=0", "clients=10", "target=0.5"]
    assert fedsim.compare("scaffold_m", *words, jobs=1).report.title == "scaffold_m with partition=iid target=0.5"
    assert "Claim: on non-IID" not in capsys.readouterr().err
    result = fedsim.compare(study(SKEWED, title="Skewed"), "partition=iid", jobs=1)
    assert result.report.title == "Skewed (changed: partition=iid)"
