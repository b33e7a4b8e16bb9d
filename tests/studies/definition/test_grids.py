"""Lists of grids, and keys that only some choices have."""

import pytest

import fedsim
from fedsim.studies.definition.file import read_study
from fedsim.studies.definition.trust import check_names
from fedsim.studies.planning.plan import Plan

SCHEDULES = {"schedule": ["constant", "exponential"], "schedule.factor": [0.9, 0.99]}
DECAYING = [{"schedule": "exponential", "schedule.factor": each} for each in (0.9, 0.99)]


def study(grid, settings=(), **more):
    shared = {"problem": "quadratic", "clients": 4, "cohort": 4}
    methods = {"M": {"grid": grid, **dict(settings)}}
    return {"settings": shared, "budget": {"rounds": 8}, "seeds": [0], "methods": methods, **more}


def planned(content):
    described = read_study(content, {})
    check_names(described, {})
    return Plan(described, [], trust=False, rerun=False)


def test_a_list_of_grids_is_their_union_as_in_scikit_learn():
    grids = [{"a": [1, 2], "b": ["x"]}, {}, {"b": ["x", "y"], "a": [2]}, {"c": [None]}]
    expected = list(pytest.importorskip("sklearn.model_selection").ParameterGrid(grids))
    points = read_study(study(grids), {}).methods[0].points
    assert len(points) == len(expected) - 1  # scikit-learn tries the common combination twice
    assert all(each in points for each in expected)


def test_a_key_is_left_out_for_the_choices_that_lack_it():
    plan = planned(study(SCHEDULES))
    assert plan.points(plan.methods[0]) == [{"schedule": "constant"}, *DECAYING]
    assert plan.notes == ["M: schedule=constant ignores schedule.factor."]


def test_a_default_that_a_choice_ignores_makes_no_second_run():
    plan = planned(study({"strategy": ["fedavg", "dfedavg"], "topology": ["ring", "full"]}))
    points = [tuple(each.values()) for each in plan.points(plan.methods[0])]
    assert points == [("fedavg",), ("dfedavg", "ring"), ("dfedavg", "full")]


def test_a_scenario_may_make_the_choice():
    scenarios = {"A": {"schedule": "constant"}, "B": {"schedule": "exponential"}}
    plan = planned(study({"schedule.factor": [0.9, 0.99]}, scenarios=scenarios))
    assert [len(plan.points(each)) for each in plan.methods] == [1, 2]


def test_a_grid_without_a_key_takes_the_value_of_the_method_or_its_base():
    grids = [{"local.lr": [0.5]}, {"local.steps": [3]}]
    plan = planned(study(grids, {"local.lr": 0.25}))
    runs = [plan.runs(plan.methods[0], each, [0])[0] for each in plan.points(plan.methods[0])]
    assert [each.config["local"]["lr"] for each in runs] == [0.5, 0.25]
    of_base = read_study({"base": "scaffold_m"}, {}).methods[0]
    changed = read_study({"base": "scaffold_m", "methods": {of_base.label: {"grid": grids}}}, {}).methods[0]
    assert (changed.settings["local.lr"], changed.grid) == (of_base.settings["local.lr"], grids)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (study([{"local.lr": [0.1]}, {"model._target_": ["os.system"]}]), "names code"),
        (study({**SCHEDULES, "schedule.fctor": [1, 2]}), "method M: schedule.fctor.*unknown key"),
        (study(SCHEDULES, {"local.stps": 1}), "method M: local.stps.*unknown key"),
        (study({"schedule.factor": [0.9, 0.99]}), "method M: schedule.factor"),
        (study([]), r"grid=\[\]: must be a mapping such as .*, or a list of them"),
        (study([0.1, 0.3]), r"grid=\[0.1, 0.3\]: must be a mapping such as"),
        (study([{"local.lr": 0.1}, {"local.lr": 0.3}]), "local.lr=0.1: must be a list"),
        (study([{"local.lr": [0.1]}, {"local.lr": [1]}], {"local.lr": 2}), "in its settings and in its grid"),
        (study(SCHEDULES, tuning={"extend": {"schedule.factr": 1}}), "is in no grid, did you mean"),
        (study(SCHEDULES, tuning={"extend": {"schedule.factor": -1}}), "tuning.extend.schedule.factor=-1"),
    ],
)
def test_wrong_grids_are_rejected(content, message):
    with pytest.raises(fedsim.ConfigError, match=message):
        planned(content)


@pytest.mark.parametrize(
    ("written", "changes", "expected"),
    [
        ({"local": {"lr": 3}}, {}, (3, 0)),
        ({"local.lr": 3}, {"tuning.extend.local.steps": 1}, (3, 1)),
        (2, {"tuning.extend": {"local.steps": 1}}, (0, 1)),
        ({"local.lr": 3}, {"tuning.extend": 2}, (2, 2)),
    ],
)
def test_the_keys_to_extend_are_named_like_other_settings(written, changes, expected):
    found = read_study(study({"local.lr": [1, 2], "local.steps": [1, 2]}, tuning={"extend": written}), changes)
    assert (found.extensions("local.lr"), found.extensions("local.steps")) == expected
