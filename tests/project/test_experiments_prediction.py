"""The experiment on predictions, with nodes in this process: its order, its continuation and its page."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pandas as pd
import pytest
from support import ROOT, grids

from fedsim.flower.messages import DeploymentConfig

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.prediction import results, stages


@pytest.mark.slow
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
