"""Reports, tables and figures show the computation of methods as a cost."""

from __future__ import annotations

import pytest
from support.written_runs import made_up_run

import fedsim
from fedsim.plots import metric_against_computation
from fedsim.report import make_report
from fedsim.simulation.selection import PowerOfChoice
from fedsim.strategies.fedavg import FedAvg


def made_up(per_step: float | None, accuracy: list[float], seed: int = 0) -> fedsim.Run:
    """A run whose steps have 100 examples in each round. With None, it has not recorded its computation."""
    versions = list(range(len(accuracy)))
    if per_step is None:
        return made_up_run(seed=seed, accuracy=accuracy, version=versions)
    totals = [100 * per_step * round for round in range(len(accuracy))]
    summary = {"example_gradients": totals[-1], "gradients_per_step": per_step}
    return made_up_run(seed=seed, accuracy=accuracy, version=versions, example_gradients=totals, summary=summary)


SLOW, FAST, NEVER = [0.1, 0.2, 0.3, 0.4, 0.8], [0.1, 0.2, 0.3, 0.8, 0.8], [0.1] * 5


def report_of(**methods: tuple[float | None, list[float]]) -> fedsim.report.Report:
    groups = {label: [made_up(*each, seed) for seed in range(2)] for label, each in methods.items()}
    return make_report(groups, target=0.7, baseline="sgd")


def test_the_table_has_the_gradients_of_a_step_and_the_computation_relative_to_the_baseline() -> None:
    report = report_of(sgd=(1.0, SLOW), sam=(2.0, FAST), lost=(2.0, NEVER))
    (table,) = (each for each in report.tables if each.heading.startswith("computation"))
    assert table.columns[1:4] == ["gradients per local step", "computation to target", "relative to the baseline"]
    rows = {label: cells for label, *cells in table.rows}
    assert [rows[label][0] for label in ("sgd", "sam")] == ["1.00", "2.00"]
    assert (rows["sam"][1].split()[0], rows["sam"][2].split()[0]) == ("600", "1.50")
    assert rows["lost"][1:3] == ["> 800", "> 2.00"]
    frame = report.frame.set_index("group")
    columns = ["gradients_per_step", "computation", "total_computation", "computation_ratio"]
    assert frame.loc["sam", columns].tolist() == pytest.approx([2, 600, 800, 1.5])
    assert frame.loc["lost", "computation_ratio_bound"] == ">"


def test_methods_can_be_ranked_by_their_computation() -> None:
    report = report_of(sgd=(1.0, SLOW), sam=(2.0, FAST))
    assert (report.rankings["rounds"].order[0], report.rankings["computation"].order[0]) == ("sam", "sgd")
    assert "600" in str(report.table(value="computation"))


def test_runs_without_a_count_get_no_number() -> None:
    report = report_of(sgd=(None, SLOW), sam=(2.0, FAST))
    assert list(report.rankings["computation"].samples) == ["sam"]
    assert report.frame.computation_ratio.isna().all()
    assert "Not recorded in all runs of: sgd" in report.text("markdown")
    assert "computation" not in report_of(sgd=(None, SLOW), sam=(None, FAST)).text("markdown")
    with pytest.raises(fedsim.ConfigError, match=r"x=computation: .* has not recorded its computation"):
        metric_against_computation([made_up(None, SLOW)])


def test_figures_and_frames_have_the_computation_of_real_runs(tmp_path) -> None:
    stop = fedsim.Stop(rounds=3, target=1e-9)
    for name, rule in (("sgd", fedsim.LocalSGD(steps=5)), ("sam", fedsim.SAM(steps=5))):
        fedsim.simulate(FedAvg(rule), fedsim.Quadratic(), stop=stop, clients=4, cohort=4, out=tmp_path / name)
    runs = fedsim.load(tmp_path)
    table = runs.table.sort_values("gradients_per_step")
    assert table[["gradients_per_step", "example_gradients"]].to_numpy().tolist() == [[1, 60], [2, 120]]
    assert table.computation_to_target.tolist() == [float("inf")] * 2
    assert sorted(set(runs.curves("computation").computation)) == [0, 20, 40, 60, 80, 120]
    assert sorted(line.get_xdata()[-1] for line in metric_against_computation(runs).lines) == [60, 120]


def test_the_losses_that_a_selection_needs_count_as_forward_passes() -> None:
    strategy, selection = FedAvg(fedsim.LocalSGD(steps=5)), PowerOfChoice()
    stop = fedsim.Stop(rounds=2)
    done = fedsim.simulate(strategy, fedsim.Quadratic(), stop=stop, clients=6, cohort=2, selection=selection)
    reports = (done.links.dropna(subset="arrived").dst == -1).sum()
    assert done.summary["example_gradients"] == pytest.approx(2 * 2 * 5 + reports / 3, abs=0.001)
