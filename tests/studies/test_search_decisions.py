"""The decisions of pruning and extension, on made-up curves."""

import math
from itertools import product
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

from fedsim.runs import Run
from fedsim.studies.cases import cases_of
from fedsim.studies.file import read_study
from fedsim.studies.plan import PlannedRun
from fedsim.studies.study import points_of
from fedsim.studies.tuning import Tuning

DIVERGED = math.nan


class Curves:
    """Stands in for a plan and its runs. ``curve`` gives the accuracy of a combination at the pause and at the end."""

    def __init__(self, study, curve):
        self.study, self._curve, self.cases = study, curve, cases_of(study)
        self.methods, self.folds = study.methods, {"M": [None]}
        self.grids = {"M": [points_of(grid) for grid in study.methods[0].grids]}
        self.completed = []

    def points(self, method):
        return method.points

    def runs(self, method, point, seeds, fold):
        return [PlannedRun(repr(point), [], dict(point), {})]

    def until(self, pause, runs):
        return {each.name: self._run(each, 1) for each in runs}

    def complete(self, runs):
        self.completed += [tuple(each.config.values()) for each in runs]
        return {each.name: self._run(each, 2) for each in runs}

    def _run(self, planned, evaluations):
        values = [0.1, *self._curve(**planned.config)[:evaluations]]
        steps = dict.fromkeys(("time", "round", "updates", "up_bytes", "down_bytes"), range(len(values)))
        results = {"metrics": pa.table({**steps, "accuracy": values, "val_accuracy": values}), "summary": {}}
        return Run(None, {}, {}, evaluations == 2, results | {"tasks": pa.table({"outcome": []})})

    add = mark_pruned = warn_of_other_code = has_left = lambda *_: None
    left = ()


def tuned(grid, curve, **tuning):
    """The chosen values, those that got the whole budget in their order, the pruned ones, and the warnings."""
    study = read_study({"budget": {"rounds": 4}, "tuning": tuning, "methods": {"M": {"grid": grid}}}, {})
    curves, warnings = Curves(study, curve), []
    choice = Tuning(curves, study, curves, warnings.append).run()["M"]
    pruned = [tuple(each.values()) for each in choice.pruned]
    return SimpleNamespace(best=choice.best.values, completed=curves.completed, pruned=pruned, warnings=warnings)


def by_table(*curves):
    """The grid 1, 2, ... with a curve for each value."""
    return {"a": list(range(1, len(curves) + 1))}, lambda a: curves[a - 1]


def peak(value, at):
    return 0.9 - abs(math.log2(value / at)) / 100


def test_all_that_tie_with_the_last_survivor_go_on():
    found = tuned(*by_table((0.9, 0.91), (0.8, 0.8), (0.8, 0.8), (0.8, 0.8), (0.7, 0.99)), prune=True)
    assert (found.completed, found.pruned) == ([(1,), (2,), (3,), (4,)], [(5,)])


def test_an_equal_score_with_another_final_value_is_no_tie():
    found = tuned(*by_table((0.09, 0.9), (0.08, 0.8), (0.07, 0.99)), prune=True, by="best")  # all score the first 0.1
    assert found.pruned == [(3,)]


def test_diverged_trials_do_not_tie():
    found = tuned(*by_table((0.5, 0.6), *[(DIVERGED, DIVERGED)] * 3), prune=True)
    assert found.pruned == [(3,), (4,)]


def test_pruned_neighbours_go_on_until_the_best_has_met_both():
    curves = (0.1, 0.3), (0.2, 0.7), (0.3, 0.9), (0.4, 0.8), (0.5, 0.7), (0.6, 0.6)
    found = tuned(*by_table(*curves), prune=True)
    assert (found.best, found.completed) == ({"a": 3}, [(5,), (6,), (4,), (3,), (2,)])


@pytest.mark.parametrize("seed", range(3))
def test_the_choice_has_met_its_neighbours_and_the_order_of_the_grid_does_not_matter(seed):
    grid = {"a": [1, 2, 3, 4], "b": [1, 2, 3], "c": ["x", "y"]}
    rng = np.random.default_rng(seed)
    curves = {point: tuple(rng.uniform(0.2, 0.9, 2).round(2)) for point in product(*grid.values())}
    found = tuned(grid, lambda **point: curves[tuple(point.values())], prune=True)
    a, b, c = found.best.values()
    assert found.pruned
    assert not [each for each in found.pruned if abs(each[0] - a) + abs(each[1] - b) == 1 and each[2] == c]
    backwards = {key: values[::-1] for key, values in grid.items()}
    other = tuned(backwards, lambda **point: curves[tuple(point.values())], prune=True)
    assert (other.best, set(other.pruned)) == (found.best, set(found.pruned))


def test_a_name_has_no_neighbours():
    found = tuned({"a": ["x", "y", "z"]}, lambda a: {"x": (0.5, 0.6), "y": (0.6, 0.7), "z": (0.4, 0.9)}[a], prune=True)
    assert found.pruned == [("z",)]


def test_an_end_that_ties_with_the_next_value_is_not_extended():
    found = tuned({"a": [4, 8, 16]}, lambda a: (0.5, 0.9 if a < 16 else 0.8), extend=3)
    assert found.completed == [(4,), (8,), (16,)]
    assert found.warnings[0].endswith("tuning.extend has stopped there (it ties with 8)")


def test_a_key_without_effect_is_not_extended_after_another_key():
    found = tuned({"a": [1, 2], "b": [4, 8]}, lambda a, b: (0.5, peak(a, 4)), extend=3)
    assert found.completed[4:] == [(4, 4), (8, 4)]


@pytest.mark.parametrize(("values", "added"), [([0, 0.5], []), ([-0.5, 0], [(0.5,)]), ([0.5, 0, -0.5], [])])
def test_a_grid_does_not_grow_below_a_zero_that_turns_a_setting_off(values, added):
    found = tuned({"a": values}, lambda a: (0.5, 0.9 - abs(a)), extend=3)
    assert (found.best, found.completed[len(values) :], found.warnings) == ({"a": 0}, added, [])


@pytest.mark.parametrize("prune", [False, True])
def test_a_grid_that_has_diverged_everywhere_grows_downwards(prune):
    def curve(decay, lr):
        return (DIVERGED, DIVERGED) if lr > 2 else (0.5, peak(lr, 2))

    found = tuned({"decay": [0, 1], "lr": [8, 16]}, curve, extend=3, prune=prune)
    assert (found.best, found.completed[-3:]) == ({"decay": 0, "lr": 2}, [(0, 4), (0, 2), (0, 1)])


def test_only_named_keys_are_extended_each_by_its_count():
    found = tuned(
        {"a": [1, 2], "b": [1, 2], "c": [1, 2]}, lambda a, b, c: (0.5, a * b * c / 99), extend={"b": 2, "c": 1}
    )
    assert found.completed[8:] == [(2, 4, 2), (2, 8, 2), (2, 8, 4)]
    remedies = [line.rpartition(", or ")[2] for line in found.warnings]
    assert remedies == ["name this key under tuning.extend", "raise tuning.extend", "raise tuning.extend"]


def test_each_grid_is_pruned_and_extended_by_itself():
    def curve(rule, lr):
        return (peak(lr, 2),) * 2 if rule == "fast" else (peak(lr, 512) - 0.5, peak(lr, 512) + 0.05)

    grids = [{"rule": ["fast"], "lr": [1, 2, 4, 8]}, {"rule": ["slow"], "lr": [64, 128, 256]}]
    found = tuned(grids, curve, prune=True, extend=3)
    assert (found.best, found.warnings) == ({"rule": "slow", "lr": 512}, [])
    assert found.pruned == [("fast", 8), ("slow", 64)]
    assert found.completed[-2:] == [("slow", 512), ("slow", 1024)]


def test_the_edges_are_those_of_the_best_grid():
    found = tuned([{"a": [1, 2]}, {"a": [1, 4], "b": [1]}], lambda a, b=0: (0.5, peak(a, 2)))
    assert [line.partition(";")[0] for line in found.warnings] == ["M: the best a=2 is at the edge of the grid"]


def test_paired_values_are_neither_mixed_nor_extended():
    found = tuned([{"a": [1], "b": [4]}, {"a": [2], "b": [2]}], lambda a, b: (0.5, a / 3), extend=3)
    assert (found.best, found.completed) == ({"a": 2, "b": 2}, [(1, 4), (2, 2)])
    assert found.warnings == ["tuning.extend=3: has no effect; give a method a grid of two numbers or more"]


def test_grids_share_their_common_trials():
    found = tuned([{"a": [1, 2]}, {"a": [4]}, {"a": [1]}], lambda a: (0.5, peak(a, 8)), extend=3)
    assert (found.best, found.completed) == ({"a": 8}, [(1,), (2,), (4,), (8,), (16,)])
