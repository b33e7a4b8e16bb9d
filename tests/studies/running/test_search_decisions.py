"""The decisions of pruning and extension, on made-up curves."""

import inspect
import math
from itertools import product
from types import SimpleNamespace

import numpy as np
import pytest
from support.written_runs import made_up_run

from fedsim.core.errors import FedsimError
from fedsim.report.wording.tried import choice_table
from fedsim.runs.storage.pause import NOT_RESUMABLE, Pause
from fedsim.studies.definition.cases import cases_of
from fedsim.studies.definition.file import read_study
from fedsim.studies.definition.study import points_of
from fedsim.studies.planning.plan import PlannedRun
from fedsim.studies.running.tuning import Tuning

DIVERGED, UNMEASURED, FAILS, STOPS = math.nan, None, "fails", "stops"


class Curves:
    """Stands in for a plan and its runs.

    ``curve`` gives the validation values of a combination at the pause and at the end, or only one if its run ends
    before the pause. It may take ``method``, ``seed`` and ``fold``. Accuracy and error have the same values, and the
    test data say the opposite.
    """

    folder = "tuning"

    def __init__(self, study, curve, folds, of_runs):
        self.study, self._curve, self._of_runs, self.cases = study, curve, of_runs, cases_of(study)
        self.methods = [method for _, alone in self.cases for method in alone.methods]
        self.folds = {each.name: folds for each in self.methods}
        self.grids = {each.name: [points_of(grid) for grid in each.grids] for each in self.methods}
        self.completed, self.marked, self.added, self.pauses, self.left = [], [], [], [], set()

    def points(self, method):
        return method.points

    def runs(self, method, point, seeds, fold):
        places = [{"method": method.name, "seed": seed, "fold": fold} for seed in seeds]
        config = {"local": {"_target_": "fedsim.LocalSGD"}, "point": point}
        return [PlannedRun(repr((point, place)), [], config, place) for place in places]

    def add(self, method, point):
        self.added.append((method.name, *point.values()))

    def until(self, pause, runs):
        self.pauses.append(pause)
        return self._made(runs, 1)

    def complete(self, runs):
        self.completed += [tuple(each.config["point"].values()) for each in runs]
        return self._made(runs, 2)

    def mark_pruned(self, runs):
        self.marked += [tuple(each.config["point"].values()) for each in runs]

    def has_left(self, runs):
        return any(each.name in self.left for each in runs)

    def warn_of_other_code(self):
        pass

    def _made(self, runs, evaluations):
        made, wanted = {}, inspect.signature(self._curve).parameters
        for each in runs:
            place = {key: value for key, value in each.choices.items() if key in wanted}
            curve = self._curve(**each.config["point"], **place)
            values = [0.1, *curve[:evaluations]]
            if STOPS in values:
                self.left.add(each.name)
            elif FAILS not in values:
                tested = [value and 1 - value for value in values]
                columns = {"accuracy": tested, "val_accuracy": values, "error": tested, "val_error": values}
                made[each.name] = made_up_run(finished=evaluations >= len(curve), **self._of_runs, **columns)
        return made


def tuned(grid, curve, study=(), folds=(None,), of_runs=(), **tuning):
    """The chosen values, those that got the whole budget in their order, the pruned ones, and the warnings."""
    content = {"budget": {"rounds": 4}, "tuning": tuning, "methods": {"M": {"grid": grid}}, **dict(study)}
    curves, found = Curves(read_study(content, {}), curve, folds, dict(of_runs)), SimpleNamespace(warnings=[])
    found.tuning = Tuning(curves, curves.study, curves, found.warnings.append)
    found.choices, found.runs, found.completed = found.tuning.run(), curves, curves.completed
    found.cases = [case for case, _ in curves.cases]
    found.chosen = {name: each.best and each.best.values for name, each in found.choices.items()}
    if "M" in found.choices:
        found.best, found.pruned = found.chosen["M"], [tuple(each.values()) for each in found.choices["M"].pruned]
    return found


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


def by_the_manual(curves, kept, sign):
    """Return the best of the combinations of 0, 1, ..., and those that get the whole budget."""

    def loss(point, at):
        return math.inf if math.isnan(curves[point][at]) else -sign * curves[point][at]

    def best_at_pause(points):
        ranked = sorted(points, key=lambda point: (loss(point, 0), point))
        last = loss(ranked[:kept][-1], 0)
        return {*ranked[:kept], *(point for point in ranked if loss(point, 0) == last < math.inf)}

    complete = best_at_pause(curves)
    while True:
        best = min(complete, key=lambda point: (loss(point, 1), point))
        stable = [point for point in curves.keys() - complete if loss(point, 0) < math.inf]
        if loss(best, 1) == math.inf and stable:
            complete |= best_at_pause(stable)
        elif neighbours := {point for point in curves.keys() - complete if math.dist(point, best) == 1}:
            complete |= neighbours
        else:
            return best, complete


@pytest.mark.parametrize(("metric", "sign"), [("accuracy", 1), ("error", -1)])
@pytest.mark.parametrize(("side", "kept"), [(3, 3), (4, 4)])
@pytest.mark.parametrize(("levels", "diverging"), [(1000, 0), (4, 0.1), (1000, 0.6)])
def test_crossing_curves_are_pruned_as_the_manual_says(side, kept, metric, sign, levels, diverging):
    rng, points = np.random.default_rng([side, levels]), list(product(range(side), repeat=2))
    values = 0.2 + 0.7 * rng.integers(levels, size=(len(points), 2)) / levels
    values[rng.random(len(points))[:, None] < [diverging / 3, diverging]] = DIVERGED
    curves = dict(zip(points, map(tuple, values), strict=True))
    grid = {"a": list(range(side)), "b": list(range(side))}
    found = tuned(grid, lambda a, b: curves[a, b], {"metric": metric}, prune=True)
    best, complete = by_the_manual(curves, kept, sign)
    assert (tuple(found.best.values()), sorted(found.completed)) == (best, sorted(complete))
    assert set(found.pruned) == curves.keys() - complete != set()


@pytest.mark.parametrize(("count", "kept"), [(3, 2), (8, 2), (9, 3), (16, 4), (17, 5)])
def test_the_best_quarter_goes_on_although_a_slow_start_would_have_won(count, kept):
    found = tuned(*by_table(*[(0.9 - a / 50,) * 2 for a in range(count - 1)], (0.2, 0.99)), prune=True)
    assert (found.best, found.completed) == ({"a": 1}, [(a,) for a in range(1, kept + 1)])
    assert found.pruned == found.runs.marked == [(a,) for a in range(kept + 1, count + 1)]
    assert found.runs.pauses == [Pause(0.25)]


@pytest.mark.parametrize(("values", "metric", "sign"), [([1, 2, 4], "accuracy", 1), ([1, 2, 4, 8], "error", -1)])
def test_the_search_leaves_the_early_leader_and_follows_the_final_values_past_both_edges(values, metric, sign):
    def curve(a, b):
        return tuple(0.5 + sign * (peak(a, x) + peak(b, y) - 1.7) for x, y in ((1, 8), (4 * values[-1], 0.5)))

    found = tuned({"a": values, "b": [1.0 * each for each in values]}, curve, {"metric": metric}, prune=True, extend=3)
    top = 4 * values[-1]
    assert (found.best, found.warnings) == ({"a": top, "b": 0.5}, [])
    added = [(top // 2, 1), (top, 1), (2 * top, 1), (top, 0.5), (top, 0.25)]
    assert (found.completed[-5:], found.runs.added) == (added, [("M", *each) for each in added])
    counts = f"M {len(values) ** 2 + 5} (5 added, {len(values) ** 2 + 5 - len(found.completed)} pruned)"
    assert found.tuning.trials_text(found.cases[0]) == counts


@pytest.mark.parametrize("end", [FAILS, DIVERGED])
def test_the_next_best_go_on_until_one_has_a_stable_result(end):
    curves = {"u": (0.9, end), "v": (0.8, end), "w": (0.7, end), "x": (0.6, end), "y": (0.5, 0.5), "z": (0.4, 0.6)}
    curves |= {"late": (0.3, 0.9), "wild": (DIVERGED, DIVERGED)}
    found = tuned({"a": list(curves)}, lambda a: curves[a], prune=True)
    assert (found.best, found.completed) == ({"a": "z"}, [(name,) for name in "uvwxyz"])


def test_without_a_stable_trial_the_neighbours_of_a_diverged_one_go_on():
    found = tuned(*by_table((DIVERGED, DIVERGED), (0.5, DIVERGED), (0.6, FAILS), (DIVERGED, DIVERGED)), prune=True)
    assert found.completed == [(2,), (3,), (1,)]


@pytest.mark.parametrize("prune", [False, True])
def test_a_tuning_whose_runs_all_fail_is_an_error(prune):
    with pytest.raises(FedsimError, match="all runs have failed"):
        tuned(*by_table(*[(0.5, FAILS)] * 2, (FAILS,)), prune=prune, extend=1)


def test_a_failed_seed_ends_its_combination_and_takes_no_place_among_the_best():
    def curve(a, seed):
        return (FAILS,) if (a, seed) == (1, 8) else (1 - a / 10,) * 2

    found = tuned({"a": [1, 2, 3, 4]}, curve, prune=True, seeds=[7, 8], by="final")
    assert (found.best, found.completed, found.pruned) == ({"a": 2}, [(2,), (2,), (3,), (3,)], [(4,)])
    assert found.runs.marked == [(1,), (4,), (4,)]
    assert choice_table(found.choices).rows == [
        ["M", "a=1", "-", "final val_accuracy", "failed", "0.9"],
        ["M", "a=2", "0.8", "final val_accuracy", "chosen", "0.8"],
        ["M", "a=3", "0.7", "final val_accuracy", "", "0.7"],
        ["M", "a=4", "-", "final val_accuracy", "stopped early (pruned)", "0.6"],
    ]


def test_the_table_marks_what_was_added_and_what_had_diverged_at_the_pause():
    curves = {1: (DIVERGED, DIVERGED), 2: (0.5, 0.5), 4: (0.6, 0.7), 8: (0.6, 0.61234)}
    table = choice_table(tuned({"a": [1, 2, 4]}, lambda a: curves[a], prune=True, extend=1, by="final").choices)
    assert [(row[2], *row[4:]) for row in table.rows] == [
        ("-", "stopped early (pruned), diverged", "-"),
        ("0.5", "", "0.5"),
        ("0.7", "chosen", "0.6"),
        ("0.6123", "added", "-"),
    ]
    assert len(table.columns) == 6
    table = choice_table(tuned({"a": [2, 4]}, lambda a: curves[a]).choices)
    assert [len(each) for each in (table.columns, *table.rows)] == [5, 5, 5]


def test_a_combination_whose_runs_have_all_ended_by_the_pause_is_not_pruned():
    curves = {"x": [(0.8, 0.8)] * 2, "y": [(0.7, 0.7)] * 2, "ended": [(0.6,)] * 2, "half": [(0.6,), (0.6, 0.6)]}
    found = tuned({"a": list(curves)}, lambda a, seed: curves[a][seed - 7], prune=True, seeds=[7, 8])
    assert (found.pruned, found.warnings) == ([("half",)], [])


@pytest.mark.parametrize(
    ("last", "of_runs", "reason"),
    [
        ((UNMEASURED, 0.3), {}, "val_accuracy is not part of every evaluation"),
        ((0.3, 0.3), {"summary": {NOT_RESUMABLE: True}}, "its runs cannot be saved"),
        ((0.3,), {}, "its runs have no evaluation between"),
    ],
)
def test_runs_that_cannot_be_compared_or_continued_are_not_pruned(last, of_runs, reason):
    found = tuned(*by_table((0.5,), (0.4,), last), of_runs=of_runs, prune=True)
    assert found.completed == [(1,), (2,), (3,)]
    assert found.warnings[0].startswith(f"M: is not pruned, because {reason}")


def test_options_without_effect_get_a_warning():
    found = tuned({"a": ["x", "y"], "b": [1]}, lambda a, b: (0.5, 0.5), prune=True, extend=1)
    assert ([line.partition(": has no effect")[0] for line in found.warnings], found.runs.pauses) == (
        ["tuning.extend=1", "tuning.prune=true"],
        [],
    )
    assert len(tuned({"a": [1, 2], "b": [1]}, lambda a, b: (0.5, 0.5), extend={"b": 1}).warnings) == 2
    found = tuned({"a": [1]}, lambda a: (0.5, 0.5))
    assert (found.choices, found.completed, found.warnings) == ({}, [], [])
    assert found.tuning.tuned_by(found.cases[0]) == found.tuning.trials_text(found.cases[0]) == ""


def test_a_small_grid_spares_the_trials_that_it_shares_with_a_large_one():
    _, curve = by_table(*[(0.9 - a / 10,) * 2 for a in range(5)])
    assert tuned([{"a": [1, 2, 3, 4, 5]}, {"a": [4, 5]}], curve, prune=True).pruned == [(3,)]


METHODS = {"methods": {"M": {"grid": {"a": [1, 2, 4]}}, "N": {"grid": {"a": [1, 2, 4]}}, "Untuned": None}}


@pytest.mark.parametrize("prune", [False, True])
@pytest.mark.parametrize("stopped", [(STOPS,), (0.9, STOPS)])
def test_a_method_with_a_stopped_run_makes_no_choice(stopped, prune):
    def curve(a, method):
        return stopped if (method, a) == ("N", 1) else (peak(a, 2),) * 2

    assert tuned({}, curve, METHODS, prune=prune).chosen == {"M": {"a": 2}}
    assert tuned({"a": [1, 2, 4]}, lambda a: stopped, prune=prune).chosen == {}


@pytest.mark.parametrize("prune", [False, True])
def test_a_case_whose_runs_fail_does_not_end_the_others(prune):
    def curve(a, method):
        return (FAILS,) if "bad" in method or "N" in method else (peak(a, 2),) * 2

    found = tuned({}, curve, METHODS | {"scenarios": {"bad": None, "good": None}}, prune=prune)
    assert list(found.chosen.values()) == [{"a": 2}, None]
    assert [found.tuning.tuned_by(case) for case in found.cases] == ["", "late val_accuracy"]
    assert not [line for line in found.warnings if "not pruned" in line]


def test_each_case_is_tuned_by_the_time_to_its_own_first_target():
    scenarios = {"low": {"target": [0.5, 0.9]}, "high": {"target": [0.9, 0.5]}}
    found = tuned(*by_table((0.6, 0.7), (0.2, 0.95)), {"scenarios": scenarios}, by="time")
    assert list(found.chosen.values()) == [{"a": 1}, {"a": 2}]
    assert [found.tuning.trials_text(case) for case in found.cases] == ["M 2", "M 2"]
    lucky = by_table((0.9, 0.4), (0.2, 0.9))
    assert [tuned(*lucky, {"target": 0.5, "in_a_row": n}, by="time").best["a"] for n in (1, 2)] == [1, 2]


@pytest.mark.parametrize(
    ("study", "metric", "best", "at_pause"),
    [
        ({}, None, 3, None),
        ({"metric": "error"}, None, 1, "error"),
        ({"metric": "accuracy", "better": "smaller"}, None, 1, "accuracy"),
        ({"metric": "accuracy", "better": "larger"}, "error", 1, "error"),
    ],
)
def test_the_metric_of_the_tuning_precedes_that_of_the_study_and_its_direction(study, metric, best, at_pause):
    found = tuned(*by_table((0.3, 0.3), (0.4, 0.4), (0.5, 0.5)), study, prune=True, metric=metric)
    assert (found.best, found.runs.pauses) == ({"a": best}, [Pause(0.25, at_pause)])


def test_a_reference_is_pruned_extended_and_chosen_by_its_last_value():
    curves = {1: (0.03, 0.5), 2: (0.05, 0.6), 4: (0.07, 0.7), 8: (0.99, 0.65)}  # the start of 0.1 is the best at first
    of_runs = {"manifest": {"reference": "pooled"}}
    found = tuned({"a": [1, 2, 4]}, lambda a: curves[a], of_runs=of_runs, by="mean", prune=True, extend=3)
    assert (found.best, found.completed) == ({"a": 4}, [(2,), (4,), (8,)])


@pytest.mark.parametrize(("peaks", "edges"), [((4, 2), 0), ((4, 1), 0), ((4, 4), 2)])
def test_each_fold_chooses_by_itself_and_only_an_edge_of_all_gets_a_warning(peaks, edges):
    def curve(a, method, fold):
        return (FAILS,) if (method, a, fold) == ("N", 1, 0) else (peak(a, peaks[fold] if method == "M" else 2),) * 2

    found = tuned({}, curve, METHODS, folds=[0, 1])
    assert [each["a"] for each in found.chosen.values()] == [*peaks, 2, 2]
    assert list(found.chosen)[1:3] == ["M, fold 1", "N, fold 0"]
    assert [line[:10] for line in found.warnings] == ["M: the bes"] * edges + ["N: not all"]
    assert found.tuning.trials_text(found.cases[0]) == "M 6 in 2 folds; N 6 in 2 folds; Untuned none"


@pytest.mark.parametrize(
    ("fast", "study", "tuning", "by"),
    [
        (0.9, {"target": 0.5}, {}, "speed"),
        (0.9, {"target": 0.5}, {"by": "final"}, "final"),
        (0.9, {"target": 0.5, "rank_by": "bytes"}, {}, "speed"),
        (0.6, {"target": 0.5, "rank_by": "late"}, {}, "late"),
        (0.6, {}, {}, "late"),
    ],
)
def test_a_case_names_the_criterion_of_its_tuning(fast, study, tuning, by):
    found = tuned(*by_table((0.6, fast), (0.2, 0.8)), study, **tuning)
    assert found.tuning.tuned_by(found.cases[0]) == f"{by} val_accuracy"


@pytest.mark.parametrize(("key", "added"), [("local.lr", [(0.5,)]), ("local.steps", [])])
def test_whole_numbers_go_below_one_only_for_a_real_setting(key, added):
    found = tuned({key: [1, 2, 4]}, lambda **point: (0.5, peak(point[key], 1)), extend=3)
    assert (found.best, found.completed[3:]) == ({key: 1}, added)
    assert [line.rpartition("(")[2] for line in found.warnings] == ([] if added else ["whole numbers end at 1)"])


def test_a_key_that_cannot_grow_does_not_stop_the_next():
    grid = {"name": ["x"], "flat": [1, 2], "whole": [1, 2], "a": [1, 2]}
    found = tuned(grid, lambda name, flat, whole, a: (0.5, peak(a, 4) - whole / 10), extend=3)
    assert found.best == {"name": "x", "flat": 1, "whole": 1, "a": 4}


def test_a_grid_grows_although_the_inner_value_has_failed():
    assert tuned({"a": [1, 2]}, lambda a: (FAILS,) if a == 1 else (0.5, peak(a, 4)), extend=3).best == {"a": 4}


def test_a_case_is_pruned_after_one_whose_runs_have_all_failed():
    def curve(a, method):
        return (FAILS,) if "bad" in method else (peak(a, 1),) * 2

    found = tuned({"a": [1, 2, 4]}, curve, {"scenarios": {"bad": None, "good": None}}, prune=True)
    assert found.choices["M, good"].pruned == [{"a": 4}]


def test_speed_takes_each_case_s_first_target_and_late_without_one():
    scenarios = {"low": {"target": [0.5, 0.9]}, "high": {"target": [0.9, 0.5]}, "none": {}}
    found = tuned(*by_table((0.7, 0.7), (0.2, 0.9), (0.1, 0.89)), {"scenarios": scenarios}, by="speed")
    assert [each["a"] for each in found.chosen.values()] == [1, 2, 2]
    assert [each.criterion.by for each in found.choices.values()] == ["speed", "speed", "late"]


def test_speed_prunes_and_extends_by_the_curve_and_not_by_its_end():
    def curve(a):
        return peak(a, 16), peak(a, 1)

    found = tuned({"a": [1, 2, 4, 8]}, curve, {"target": 0.5}, by="speed", extend=3)
    assert (found.best, found.completed[4:]) == ({"a": 16}, [(16,), (32,)])
    found = tuned({"a": [1, 2, 4, 8]}, curve, {"target": 0.5}, by="speed", prune=True)
    assert (found.best, found.pruned) == ({"a": 8}, [(1,), (2,)])
