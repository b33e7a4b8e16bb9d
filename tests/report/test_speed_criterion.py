"""The criterion ``speed``, on runs with made-up curves."""

import csv
import io

import numpy as np
import pytest
from support.written_runs import made_up_run, write_run

import fedsim.report
from fedsim import ConfigError
from fedsim.cli.main import main
from fedsim.report.choosing import choose
from fedsim.report.computed.choice import Candidate, criterion_for
from fedsim.report.wording.tried import choice_table


def run_of(curve, metric="accuracy", **more):
    columns = [metric] if metric == "distance" else [metric, f"val_{metric}"]
    return made_up_run(**dict.fromkeys(columns, curve), **more)


def choice_of(runs, level, **options):
    """The choice among the runs of each name."""
    every = [run for each in runs.values() for run in each]
    criterion = criterion_for(every, "speed", None, None, level, print, **options)
    return choose("M", [Candidate({"x": name}, each) for name, each in runs.items()], criterion, lambda _: None)


def best_of(curves, level, metric="accuracy", **options):
    runs = {name: [run_of(curve, metric) for curve in each] for name, each in curves.items()}
    return choice_of(runs, level, **options).best.values["x"]


def test_the_mean_of_the_curve_decides_and_not_one_crossing_or_the_last_value():
    curves = {
        "lucky": [[0.1, 0.8, 0.5, 0.5, 0.8]],
        "fast": [[0.1, 0.7, 0.8, 0.8, 0.8]],
        "late": [[0.1, 0.3, 0.5, 0.8, 0.9]],
    }
    assert best_of(curves, 0.8) == "fast"
    assert best_of({name: 1 - np.array(each) for name, each in curves.items()}, 0.25, "error") == "fast"


def test_a_miss_with_any_seed_comes_last_unless_all_have_one():
    slow, floor = [0.1, 0.2, 0.3, 0.9], [0.1, 0.79, 0.79, 0.79]
    curves = {"floor": [floor, [0.1, 0.9, 0.9, 0.9]], "slow": [slow, slow]}
    assert [best_of(curves, level) for level in (0.7, 0.8, 0.95)] == ["floor", "slow", "floor"]


def test_in_a_row_decides_what_counts_as_reached():
    curves = {"spike": [[0.1, 0.9, 0.7, 0.7]], "steady": [[0.1, 0.2, 0.8, 0.8]]}
    assert [best_of(curves, 0.8, in_a_row=count) for count in (1, 2)] == ["spike", "steady"]


def test_a_metric_that_spans_decades_goes_by_its_time_and_then_by_its_last_value():
    curves = {
        "floor": [[1, 0.006, 0.006, 0.006]],
        "fast": [[1, 0.1, 0.002, 0.002]],
        "exact": [[1, 0.05, 0.003, 0.0001]],
    }
    assert [best_of(curves, level, "distance") for level in (0.01, 0.002, 1e-6)] == ["floor", "fast", "exact"]


def test_a_run_that_has_stopped_early_keeps_its_last_value():
    runs = {"patient": [run_of([0.1, 0.9, 0.9])], "long": [run_of([0.1, 0.7, 0.8, 0.8, 0.8, 0.8, 0.8])]}
    rows = choice_of(runs, 0.85).rows()
    assert [score for _, score, _ in rows] == pytest.approx([(0.1 + 5 * 0.9) / 6, (0.1 + 0.7 + 4 * 0.8) / 6])
    assert [remark for *_, remark in rows] == ["chosen", "misses the target"]


@pytest.mark.parametrize(
    ("config", "rank_by", "best", "text"),
    [
        ({"time_limit": 30}, "", "quick", "speed (mean val_accuracy over time)"),
        ({"time_limit": 30}, "rounds", "few", "speed (mean val_accuracy over rounds)"),
        ({"bytes": 90}, "", "thrifty", "speed (mean val_accuracy over traffic)"),
        ({"time_limit": 30}, "joules", "few", "late val_accuracy"),  # no energy is counted
    ],
)
def test_the_curve_is_measured_along_the_ranked_cost(config, rank_by, best, text):
    curve, large = [0.1, 0.5, 0.8, 0.8], [0, 30, 60, 90]
    runs = {
        "quick": [run_of(curve, config=config, time=[0.0, 1, 2, 3], up_bytes=large)],
        "few": [run_of([0.1, 0.9, 0.9, 0.9], config=config, up_bytes=large)],
        "thrifty": [run_of(curve, config=config)],
    }
    choice = choice_of(runs, 0.8, rank_by=rank_by)
    assert (choice.best.values["x"], choice_table({"M": choice}).rows[0][3]) == (best, text)


def test_a_reference_keeps_its_last_value():
    curves = {"fast": [0.1, 0.8, 0.8], "last": [0.1, 0.2, 0.9]}
    runs = {name: [run_of(each, manifest={"reference": "pooled"})] for name, each in curves.items()}
    assert choice_of(runs, 0.8).best.values == {"x": "last"}


@pytest.mark.parametrize(
    ("config", "options", "rate"),
    [({}, {}, 0.1), ({}, {"target": 0.8}, 1), ({"target": 0.8}, {}, 1), ({}, {"target": 0.8, "by": "final"}, 0.1)],
)
def test_best_goes_by_speed_if_there_is_a_target(config, options, rate, tmp_path, capsys):
    for lr, curve in ((0.1, [0.1, 0.3, 0.9]), (1, [0.1, 0.8, 0.8])):
        write_run(tmp_path / str(lr), table={"accuracy": curve, "val_accuracy": curve}, local={"lr": lr}, **config)
    fedsim.report.main([str(tmp_path)], best=["local.lr"], format="csv", **options)
    (row,) = csv.DictReader(io.StringIO(capsys.readouterr().out))
    assert row["group"].endswith(f"local.lr={rate}")


def test_speed_needs_a_target(tmp_path, capsys):
    write_run(tmp_path / "run", table={"accuracy": [0.1, 0.9], "val_accuracy": [0.1, 0.9]})
    assert main(["report", str(tmp_path), "--best", "local.lr", "--by", "speed"]) == 2
    assert "by=speed: needs a target" in capsys.readouterr().err
    with pytest.raises(ConfigError, match=r"tuning\.by=speed: needs a target"):
        fedsim.compare({"budget": {"rounds": 1}, "methods": {"M": {"grid": {"local.lr": [1, 2]}}}}, "tuning.by=speed")
