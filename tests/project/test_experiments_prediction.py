"""The experiment on predictions, with nodes in this process: its order, its continuation and its page."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pandas as pd
import pytest
import scipy.stats
from support import ROOT, grids

from fedsim.flower.messages import DeploymentConfig

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.prediction import ratios, results, stages


def test_predictions_come_first_and_a_failure_repeats_nothing(tmp_path: Path) -> None:
    out, page, deployed, plan = tmp_path / "runs", tmp_path / "README.md", [], stages.Plan(rounds=3, updates=6)

    def deploy(config: DeploymentConfig) -> None:
        deployed.append(Path(config.config["out"]).name)
        assert (out / "predictions.json").exists() == (deployed[-1] != "measured")
        if deployed == ["measured", "fedbuff", "fedcompass"]:
            raise ZeroDivisionError
        grid = grids.TestGrid(config.run_config(), grids.Ticks())
        for node, per_step in enumerate((0.2, 0.5, 1.0)):
            grid.add(1000 + node, per_step, partition_id=node, num_partitions=3)
        grids.deployed(grid)

    with pytest.raises(ZeroDivisionError):
        stages.run(out, plan, deploy)
    written = (out / "predictions.json").read_text()
    stages.run(out, plan, deploy)
    assert deployed == ["measured", "fedbuff", "fedcompass", "fedcompass", "fedavg"]
    assert (out / "predictions.json").read_text() == written
    shutil.copy(stages.FOLDER / "README.md", page)
    text = results.write(out, tmp_path)
    assert text in page.read_text()
    table = pd.read_csv(tmp_path / "results.csv", index_col="method")
    # These nodes report the real time of their steps, so the time of the mock counts as fixed, and 16 steps are missed.
    assert table.loc["FedBuff", "predicted"] == pytest.approx(table.loc["FedBuff", "real"], rel=1e-3)
    assert "**FedAvg, 16 steps, int8 is a miss**; the part that differs most is fixed" in text
    assert (tmp_path / "timelines.png").stat().st_size


def test_each_method_is_compared_with_the_run_of_fedavg_next_to_it() -> None:
    order = list(stages.COMPUTING.deployments())
    neighbours = ratios.neighbours(stages.COMPUTING)
    assert len(order) == 18
    assert len(neighbours) == 12
    for folder, reference in neighbours.items():
        assert abs(order.index(folder) - order.index(reference)) == 1
        assert reference.startswith("reference")


def test_ratios_are_free_of_the_machines_drift() -> None:
    predicted = {"reference": 100.0, "fedbuff": 90.0, "adam": 80.0}
    drift, true = [1.0, 1.3, 1.6], {"fedbuff": [0.89, 0.9, 0.91], "adam": [1.19, 1.2, 1.21]}
    rows = [
        {"method": name, "real": 100 * speed * ratio, "reference": 100 * speed}
        for name, values in true.items()
        for speed, ratio in zip(drift, values, strict=True)
    ]
    text = "\n".join(ratios.comparison(pd.DataFrame(rows), predicted))
    low, high = scipy.stats.ttest_1samp(true["fedbuff"], 0).confidence_interval()
    assert f"| 0.900 | 0.900 ({low:.3f} to {high:.3f}) | +0.0 % ({90 / high - 100:+.1f} to " in text
    assert "1 of 2 ratios are within 10 %" in text
    assert "FedBuff < FedAvg (right)" in text
    assert "FedAvg < FedAvg with Adam (**wrong**)" in text
