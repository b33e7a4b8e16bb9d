"""The experiment on heterogeneity: its commands are understood, and small runs lead to its tables."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from support import ROOT

from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run, expand

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.heterogeneity import summary

FOLDER = ROOT / "experiments" / "heterogeneity"


def test_final_rates_are_the_best_of_the_grid_and_every_command_is_understood(tmp_path: Path) -> None:
    rows = [line.strip("| \n").split(" | ") for line in (FOLDER / "grid.md").open() if "|" in line]
    head, _, *body = rows
    best = [[row[1], row[0], next(key for key, cell in zip(head, row, strict=True) if "**" in cell)] for row in body]
    lines = [line.split() for line in (FOLDER / "rates.txt").open()]
    assert [[f"strategy={method}", f"partition.alpha={alpha}", rate] for method, alpha, rate in best] == [
        line[:3] for line in lines
    ]
    for line in lines[::5]:
        assembly = Assembly(*compose_run(["experiment=heterogeneity", *line], tmp_path))
        assert (assembly.config["clients"], assembly.config["strategy"]["weighting"]) == (50, "uniform")
    readme = (FOLDER / "README.md").read_text().replace("\\\n", "")
    shown, *_ = re.findall(r"fedsim run -m (experiment.*?) out=", readme)
    assert len(list(expand(shown.split()))) == len(lines) * 4 * 2  # four rates and two seeds


def test_small_runs_lead_to_tables_and_a_figure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    small = ["experiment=heterogeneity", "rounds=2", "eval_every=1", "local.steps=1", "local.lr=0.1"]
    for method in ("fedavg", "feddyn"):
        for seed in (0, 1):
            assert main(["run", *small, f"strategy={method}", f"seed={seed}", f"out=runs/{method}{seed}"]) == 0
    for what in ("grid", "final"):
        summary.main([what, "runs", "--out", "tables"])
    report, number = Path("tables/report.md").read_text(), r"-?\+?0\.\d{4} ± \d\.\d{4}"
    assert re.search(rf"\| 0.1 \| fedavg \| 0.1 \| 2 \| {number} \|  \|", report)
    assert re.search(rf"\| 0.1 \| feddyn \| 0.1 \| 2 \| {number} \| {number} \|", report)
    assert "strategy=feddyn partition.alpha=0.1 local.lr=0.1 out=runs" in Path("tables/rates.txt").read_text()
    assert Path("tables/report.png").stat().st_size > 10_000
