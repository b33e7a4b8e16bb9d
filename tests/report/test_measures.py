"""The numbers that a report reads from runs: targets, costs, means, and the measure that decides."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
from scipy import stats
from support.written_runs import made_up_run as run

from fedsim.core.errors import ConfigError
from fedsim.report.computed.comparison import backhaul_of, compare
from fedsim.report.computed.late import late_mean
from fedsim.report.computed.measures import deciding_measure, rankings
from fedsim.report.computed.run_metrics import how_diverged
from fedsim.report.computed.summaries import by_seed, cost_difference, totals
from fedsim.report.computed.targets import Target, check_level, choose_target, cost_to_target, first_reaching
from fedsim.runs.grouping.paired import Value

HALF = Target("accuracy", "accuracy", 0.5, False, "larger")
REFERENCE = {"manifest": {"reference": "pooled"}}


def reaching(*rounds, length=5, **more):
    """A run for each seed, whose accuracy rises from 0.1 to 0.9 in the given round."""
    return [
        run(seed=seed, accuracy=[0.9 if at >= first else 0.1 for at in range(length)], **more)
        for seed, first in enumerate(rounds)
    ]


def interval(*values):
    return pytest.approx(
        (sum(values) / len(values), stats.t.ppf(0.975, len(values) - 1) * stats.sem(values), len(values))
    )


def target_of(*runs, **options):
    """Return the target of runs that are a group each, and the warnings."""
    warnings = []
    return choose_target({str(at): [each] for at, each in enumerate(runs)}, warn=warnings.append, **options), warnings


def test_the_late_mean_leaves_out_gaps_and_the_evaluation_at_four_fifths():
    for unit in (1, 0.3, 0.7):
        times = [unit * each for each in (0, 8, 8.001, 9, 10, 20)]
        assert late_mean(run(loss=[9, 7, 3, None, 1, None], time=times), "loss") == 2
    assert late_mean(run(loss=[4.0]), "loss") == 4


def test_a_last_gap_is_a_divergence_only_if_the_summary_says_so():
    found = [
        how_diverged(run(loss=[1, 1, None], summary={"metrics": each})) for each in ({"loss": None}, {}, {"loss": 1}, 3)
    ]
    assert found == ["loss is not finite", None, None, None]
    assert how_diverged(run(loss=[1, None, 50, 8])) == "loss rose from 1 to 50"
    assert how_diverged(run(loss=[1, 1], summary={"outcomes": {"rejected": 1}}))
    stated = {"better": {"mine": "larger", "wrong": "up"}}
    assert [bool(how_diverged(run(loss=[1, 8], mine=[0, 1], summary=each))) for each in ({}, stated)] == [True, False]
    assert run(loss=[1], summary=stated)._stated_directions == {"mine": "larger"}
    assert run(loss=[1], summary={"better": "larger"})._stated_directions == {}


def test_a_streak_skips_gaps_and_the_level_itself_counts():
    rising, falling = (
        [each and 0.5 + sign * (each - 0.5) for each in (0.1, 0.5, 0.4, None, 0.5, None, 0.6)] for sign in (1, -1)
    )
    for values, better in ((rising, "larger"), (falling, "smaller")):
        rows = [first_reaching(run(accuracy=values), replace(HALF, better=better, in_a_row=n)) for n in (1, 2, 3)]
        assert rows == [1, 4, None]
    assert first_reaching(run(accuracy=rising), replace(HALF, level=None)) is None


def test_a_cost_has_the_distance_from_the_evaluation_before():
    uneven = {"time": [2.0, 3, 7, 15, 31]}
    costs = [cost_to_target(each, HALF, "time") for each in reaching(0, 1, 3, 9, **uneven)]
    assert costs == [Value(2), Value(3, step=1), Value(15, step=8), Value(31, missed=True)]
    (plain,), (with_joules,), (pooled,) = reaching(2), reaching(2, joules=[0, 1, 5, 6, 7]), reaching(2, **REFERENCE)
    assert [cost_to_target(plain, HALF, "bytes"), cost_to_target(with_joules, HALF, "joules")] == [
        (6, False, 3),
        (5, False, 4),
    ]
    assert cost_to_target(plain, HALF, "joules") is cost_to_target(pooled, HALF, "time") is None
    assert (
        cost_to_target(plain, replace(HALF, level=None), "time") is cost_to_target(run(loss=[1]), HALF, "time") is None
    )


@pytest.mark.parametrize(
    ("stopped", "finished", "limit", "cost"),
    [("patience", True, 99, 99), ("patience", False, 99, 0.5), ("rounds", True, 99, 0.5), ("target", True, 99, 0.5),
     ("patience", True, 0.25, 0.5), ("patience", True, None, 0.5)],
)  # fmt: skip
def test_only_a_run_that_has_given_up_counts_with_its_budget(stopped, finished, limit, cost):
    about = {"summary": {"stopped": stopped}, "finished": finished, "config": {"time_limit": limit, "rounds": 7}}
    assert cost_to_target(run(accuracy=[0.1, 0.1], time=[0, 0.5], **about), HALF, "time") == Value(cost, missed=True)


@pytest.mark.parametrize(
    ("curves", "level"),
    [
        ([[0.1, 1.0]], 1),
        ([[0.1, 1.2]], 1),
        ([[0.0, 0.05]], 0.05),
        ([[-0.1, 0.04]], None),
        ([[0.1, 0.7, 0.6], [0.1, 0.9]], 0.7),
        ([[0.1, 0.7], [0.7, 0.9]], None),
        ([[0.1, 0.7], [0.2, 0.3, 0.1]], 0.7),
        ([[0.1, 0.7], [0.2, 0.3, 0.2]], 0.3),
    ],
)
def test_the_automatic_level_is_reached_by_all_that_have_not_diverged_and_by_no_initial_model(curves, level):
    found, _ = target_of(*(run(accuracy=each) for each in curves))
    assert found == Target("accuracy", "accuracy", level, level is not None, "larger")


def test_the_best_seed_of_a_group_counts_for_the_level_and_references_do_not():
    groups = {"A": [run(accuracy=[0.1, end], val_accuracy=[0.1, end - 0.2]) for end in (0.5, 0.92)]}
    groups["Pooled"] = [run(accuracy=[0.1, 0.4], val_accuracy=[0.1, 0.2], config={"target": 0.2}, **REFERENCE)]
    assert choose_target(groups) == Target("accuracy", "val_accuracy", 0.7, True, "larger")
    for loss in ("loss", "val_loss"):
        assert target_of(run(accuracy=[0.1, 0.7]), run(accuracy=[0.1, 0.3], **{loss: [1, None]}))[0].level == 0.7


def test_the_target_of_the_runs_counts_if_all_have_it_and_it_is_about_the_metric():
    def level(targets, metric=None, monitor=None, **more):
        columns = {name: [0.1, 0.9] for name in ("accuracy", "val_accuracy", "personal_accuracy", "loss")} | more
        runs = [run(config={"target": each, "problem": {"monitor": monitor}}, **columns) for each in targets]
        found, _ = target_of(*runs, metric=metric)
        return found.metric, found.level, found.is_automatic

    assert [level([0.4, 0.4]), level([0.4], "val_accuracy")] == [("accuracy", 0.4, False), ("val_accuracy", 0.4, False)]
    assert level([0.4, 0.5]) == level([0.4, None]) == level([0.4], distance=[2, 1]) == ("accuracy", 0.9, True)
    assert [level([0.4], "loss"), level([0.4], "distance", distance=[2, 1])] == [
        ("loss", None, False),
        ("distance", 0.4, False),
    ]
    assert level([0.4], monitor="personal") == ("personal_accuracy", 0.4, False)
    assert level([0.4], monitor="personal", personal_accuracy=[None, 0.9]) == ("accuracy", 0.9, True)


def test_the_direction_is_the_users_or_that_which_some_runs_state():
    plain, larger, smaller = (
        run(mine=[1, 2], summary={"better": {"mine": each}}) for each in (None, "larger", "smaller")
    )
    for runs, better in (((plain, larger), "larger"), ((plain, smaller), "smaller")):
        assert target_of(*runs, metric="mine", level=3) == (Target("mine", "mine", 3, False, better), [])
    configured = run(distance=[2, 1], config={"target": 3})
    assert target_of(configured, better="larger")[0] == Target("distance", "distance", 3, False, "larger")
    assert target_of(larger, metric="mine", better="smaller")[0].better == "smaller"
    with pytest.raises(ConfigError, match="the runs disagree"):
        target_of(larger, smaller, metric="mine")
    assert "--better larger" in target_of(plain, metric="mine")[1][0]
    with pytest.raises(ConfigError, match="better=up"):
        target_of(plain, metric="mine", better="up")


def test_rounds_are_the_target_of_runs_without_a_metric():
    long, short, idle, ended = (run(round=each) for each in ([0, 5, 9], [0, 1], [0, 0], [7]))
    assert target_of(long, short)[0] == Target("round", "round", 1, True)
    assert target_of(long, level=1)[0] == Target("round", "round", 1, False)
    assert target_of(long, idle)[0] == target_of(long, ended)[0] == Target("round", "round", None, False)
    for each, options in (
        (ended, {"level": 1}),
        (long, {"level": 0}),
        (long, {"level": 1.5}),
        (long, {"better": "smaller"}),
    ):
        with pytest.raises(ConfigError, match=r"^(target|better)="):
            target_of(each, **options)
    assert target_of(long, run(accuracy=[0.1, 0.9]))[0].metric == "accuracy"


def test_only_an_accuracy_in_shares_limits_the_level():
    assert check_level({"A": [run(accuracy=[0.5]), run(accuracy=[1.5])]}, "accuracy", 75) == 75
    assert check_level({"A": [run(loss=[0.5])]}, "loss", 75) == 75
    with pytest.raises(ConfigError, match=r"did you mean 0\.75"):
        check_level({"A": [run(val_accuracy=[1.0])]}, "val_accuracy", 75)


def test_only_a_backdoor_may_be_missing_from_some_runs():
    attacked, clean = run(accuracy=[0.5], auc=[0.5], backdoor=[0.5]), run(accuracy=[0.5])
    found, (warning,) = target_of(attacked, clean, metric="backdoor")
    assert (found.metric, warning[:35]) == ("backdoor", "some runs have no column backdoor; ")
    for runs, metric in (((attacked, clean), "auc"), ((clean,), "backdoor")):
        with pytest.raises(ConfigError, match=f"metric={metric}: not in"):
            target_of(*runs, metric=metric)


def test_runs_that_are_measured_on_other_examples_get_the_personal_measure_or_a_warning():
    def measured(is_private, **problem):
        columns = {name: [0.1, 0.9] for name in ("loss", "accuracy", "personal_accuracy")}
        summary = {"metrics": dict.fromkeys(columns, 0.9), "initial_in_model": is_private}
        return run(config={"problem": {"client_test": 0.2, "validation": 0.1} | problem}, summary=summary, **columns)

    def warned(*runs, **options):
        found, warnings = target_of(*runs, **options)
        return found.metric, [line.partition(",")[0].partition(":")[0] for line in warnings]

    shared, private, validated = measured(False), measured(True), measured(True, client_validation=0.1)
    assert warned(shared, validated) == ("personal_accuracy", ["personal_accuracy is compared"])
    assert warned(shared, validated, metric="accuracy") == ("accuracy", ["accuracy cannot be compared"])
    assert warned(shared, private, metric="personal_accuracy") == ("personal_accuracy", ["personal_accuracy"])
    assert warned(shared, measured(False, validation=0)) == warned(private, private) == ("accuracy", [])
    assert warned(shared, measured(False, validation=0.2), metric="personal_accuracy")[1] == []


@pytest.mark.parametrize(("better", "best"), [("larger", (0.3, 0.5, 0.4)), ("smaller", (0.2, 0.2, 0.2))])
def test_summaries_have_the_final_value_and_that_at_the_best_validation(better, best):
    def runs(*values):
        return [run(seed=seed, auc=[0.2, a, b], val_auc=[0.1, 0.9, 0.5]) for seed, (a, b) in enumerate(values)]

    groups = {
        "A": runs((0.3, 0.6), (0.5, 0.7), (0.4, 0.9)),
        "B": runs((0.1, 0.1), (0.1, 0.4))[::-1],
        "C": [run(auc=[1.0])],
    }
    found = compare(groups, [Target("auc", "val_auc", None, False, better)], {"A": "B", "C": "B"})
    assert found.summaries[0]["A"][:2] == (interval(0.6, 0.7, 0.9), interval(*best))
    assert found.differences[0]["A"].final == interval(0.5, 0.3)
    assert repr(found) == "Comparison(final auc: {'A': 0.7333, 'B': 0.25, 'C': nan})"
    assert (found.target.best_name, HALF.best_name) == ("auc at best val_auc", "best accuracy")
    assert (found.summaries[0]["C"].final.n, found.differences[0]["C"].final.n) == (0, 0)


def test_the_mean_of_costs_with_a_miss_is_a_bound_without_an_interval():
    groups = {"A": reaching(1, 2, 4), "B": reaching(2, 9, 9), "C": reaching(1, 1, 9), "D": reaching(2, 4)}
    found = compare(groups, [HALF, replace(HALF, level=0.95)], {"A": "D", "B": "C"})
    assert found.summaries[0]["A"][2:] == (interval(10, 20, 40), interval(1, 2, 4), interval(3, 6, 12))
    assert found.summaries[0]["B"].time == pytest.approx((100 / 3, math.nan, 1), nan_ok=True)
    assert found.differences[0]["A"][2:4] == (interval(-10, -20), interval(-1, -2))
    assert found.differences[0]["B"].time == pytest.approx((20, math.nan, 2), nan_ok=True)
    assert [cost_difference(groups[a], groups[b], HALF, "time")[1] for a, b in ("BC", "CB", "AD")] == [">", "<", ""]
    assert (found.target, found.summaries[1]["A"].time.n, found.differences[1]["A"].time.n) == (HALF, 0, 0)


def test_folds_are_averaged_within_their_seed_and_a_repeated_seed_counts_again():
    runs = [
        run(seed=at // 2, summary={"fold": at % 2, "folds": 2}, accuracy=each)
        for at, each in enumerate(([0.1, 0.5, 0.6], [0.1, 0.2, 0.8], [0.1, 0.5, 0.5], [0.1, 0.1, 0.3]))
    ]
    found = compare({"A": runs}, [HALF], {})
    assert found.summaries[0]["A"].final == interval(0.7, 0.4)
    assert rankings(found)["time"].samples["A"] == {"0": Value(15, False, 10), "1": Value(15, True, 5)}
    assert list(by_seed([*reaching(1), *reaching(1), *reaching(1)])) == ["0", "0'", "0''"]


def test_totals_are_means_over_the_summaries():
    def ended(factor, **outcomes):
        numbers = {
            "time": 1,
            "round": 2,
            "version": 3,
            "updates": 4,
            "up_bytes": 5,
            "down_bytes": 6,
            "backhaul_bytes": 7,
        }
        summary = {name: factor * each for name, each in numbers.items()} | {"outcomes": outcomes}
        about = {"seed": factor, "summary": summary, "config": {"strategy": {"weighting": "uniform"}}}
        return run(accuracy=[0.1, 0.9, 0.9], backhaul_bytes=[0, factor, 99], **about)

    runs = [ended(1, applied=4, late=0, lost=2), ended(3, applied=6)]
    means = [interval(each, 3 * each) for each in (1, 2, 3, 4, 11)]
    assert totals(runs) == (*means, {"applied": 5, "lost": 1}, "uniform")
    assert (math.isnan(totals(reaching(1)).bytes.mean), totals(reaching(1)).weighting) == (True, "")
    found = compare({"A": runs, "B": reaching(1)}, [HALF], {})
    assert backhaul_of(found, "A", HALF) == {"backhaul_bytes": interval(1, 3), "total_backhaul_bytes": interval(7, 21)}
    assert [each.n for each in backhaul_of(found, "B", HALF).values()] == [0, 0]
    assert backhaul_of(compare({"B": reaching(1)}, [HALF], {}), "B", HALF) == {}


def test_a_group_has_the_weakest_guarantee_and_all_gaps_of_its_runs():
    def private(epsilon, *gaps, neighbours="replace"):
        entry = {
            "epsilon": epsilon,
            "delta": 1e-5,
            "neighbours": neighbours,
            "noise_multiplier": 1,
            "not_covered": gaps,
        }
        return run(accuracy=[0.5], summary={"privacy": entry})

    groups = {"A": [private(2, "x"), private(8), private(4, "y", "x")], "B": [private(8), private(1, neighbours="?")]}
    found = compare(groups | {"C": reaching(1)}, [HALF], {}).guarantees
    assert {label: (each.epsilon, each.not_covered) for label, each in found.items()} == {
        "A": (8, ("x", "y")),
        "B": (1, ()),
    }


def test_references_unfinished_runs_and_diverged_metrics_do_not_compete():
    groups = {"A": reaching(2), "Wild": reaching(1, loss=[1, 1, 1, 1, 1e9]), "Open": reaching(1, finished=False)}
    groups |= {"Pooled": reaching(1, **REFERENCE), "Partly": [*reaching(1), run(seed=1, loss=[1])]}
    comparison = compare(groups, [HALF], {})
    ranked = rankings(comparison)
    assert comparison.diverged == {"Wild": {"0": "loss rose from 1 to 1e+09"}}
    assert {key: (each.name, each.unit, each.relative, each.order) for key, each in ranked.items()} == {
        "time": ("time to target", "virtual s", True, ["Wild", "A"]),
        "rounds": ("rounds to target", "", True, ["Wild", "A"]),
        "bytes": ("traffic to target", "bytes", True, ["Wild", "A"]),
        "late": ("late accuracy", "", False, ["A"]),
        "final": ("final accuracy", "", False, ["A"]),
    }
    assert list(ranked["late"].samples) == ["A", "Wild", "Open", "Pooled"]
    assert not rankings(comparison, replace(HALF, level=0.1))["time"].relative  # a time of 0 has no ratio
    assert compare({"A": [*reaching(1), *reaching(1, manifest={"clock": "wall"})]}, [HALF], {}).time_unit == "s"


@pytest.mark.parametrize(
    ("metric", "last", "relative"), [("nodes_val_gap", 0.5, True), ("gap", 0, False), ("loss", 0.5, False)]
)
def test_only_positive_metrics_that_span_decades_have_ratios(metric, last, relative):
    groups = {"A": [run(**{metric: [9, 2, last, None]}, time=[0, 9, 10, 11])], "B": [run(**{metric: [9, math.inf]})]}
    ranked = rankings(compare(groups, [Target(metric, metric, None, False)], {}))
    assert {key: each.samples for key, each in ranked.items()} == {
        "late": {"A": {"0": Value((2 + last) / 2)}},
        "final": {"A": {"0": Value(last)}},
    }
    assert (ranked["final"].relative, ranked["final"].larger_is_better, ranked["final"].metric) == (
        relative,
        False,
        metric,
    )


UNEVEN, HASTY = [0.0, 1, 30, 31, 32], [0.0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    ("first", "second", "stopped", "limits", "declared", "measure"),
    [
        ((2, UNEVEN), (3, HASTY), "rounds", ["rounds"], "", "time"),
        ((2, HASTY), (3, HASTY), "rounds", ["rounds"], "", "rounds"),
        ((2, HASTY), (3, [0.0, 1, 2, 3, 4.001]), "rounds", ["rounds"], "", "time"),
        ((2, HASTY), (3, HASTY), "rounds", ["rounds"], "time", "time"),
        ((2, HASTY), (3, HASTY), "updates", ["updates"], "", "time"),
        ((2, HASTY), (3, HASTY), "rounds", ["rounds", "bytes"], "", "bytes"),
        ((2, UNEVEN), (9, HASTY), "rounds", ["rounds"], "", "rounds"),
        ((2, UNEVEN), (9, [0.0, 1, 2, 3, 30]), "rounds", ["rounds"], "", "time"),
        ((2, UNEVEN), (9, [0.0, 1]), "rounds", ["rounds"], "", "time"),
        ((2, UNEVEN), (3, HASTY), "bytes", ["time_limit", "bytes"], "", "bytes"),
        ((2, UNEVEN), (3, HASTY), "time_limit", ["time_limit", "bytes"], "", "time"),
        ((2, UNEVEN), (3, HASTY), "time_limit", ["time_limit"], "late", "late"),
        ((2, UNEVEN), (3, HASTY), "time_limit", ["time_limit"], "bytes", "bytes"),
        ((2, UNEVEN), (3, HASTY), "time_limit", ["time_limit"], "joules", "late"),
        ((9, UNEVEN), (9, HASTY), "time_limit", ["time_limit"], "", "late"),
        ((0, UNEVEN), (0, HASTY), "time_limit", ["time_limit"], "", "late"),
        ((0, UNEVEN), (1, HASTY), "time_limit", ["time_limit"], "", "time"),
    ],
)
def test_the_cost_of_the_budget_decides_if_it_can(first, second, stopped, limits, declared, measure):
    about = {"summary": {"stopped": stopped}, "config": dict.fromkeys(limits, 4)}
    groups = {label: reaching(at, length=len(t), time=t, **about) for label, (at, t) in (("A", first), ("B", second))}
    comparison = compare(groups | {"Pooled": reaching(1, **REFERENCE)}, [HALF], {})
    ranked = rankings(comparison)
    assert deciding_measure(comparison, ranked, declared) == measure
    assert deciding_measure(replace(comparison, targets=[replace(HALF, is_automatic=True)]), ranked) == "late"
    assert deciding_measure(comparison, {}, declared) is None
