"""The experiment on graphs: small runs lead to its tables, and its page shows the tables of the recorded runs."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from support import ROOT

from fedsim.cli.main import main

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.graphs import summary

FOLDER = ROOT / "experiments" / "graphs"


def test_the_page_shows_both_tables() -> None:
    page = (FOLDER / "README.md").read_text()
    assert all(f"]({name})" in page for name in ("grid.md", "report.md"))


def test_small_runs_lead_to_tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for method in ("dfedsam_mgs", "dpsgd"):
        for seed in (0, 1):
            small = ["experiment=graphs", "clients=4", "rounds=2", f"strategy={method}", f"seed={seed}", "local.lr=0.1"]
            assert main(["run", *small, f"out=runs/{method}{seed}"]) == 0
    for what in ("grid", "final"):
        summary.main([what, "runs", "--out", "tables"])
    assert re.search(r"\| ring \| dpsgd \| \*\*0\.\d{4}\*\* \|", Path("tables/grid.md").read_text())
    number = r"[-+]?0\.\d{4} ± \d\.\d{4}"
    # 2 rounds, 4 peers with 2 neighbours, 4 gossip steps or one, 25,450 parameters of 4 bytes
    report = Path("tables/report.md").read_text()
    assert re.search(rf"\| ring \| dfedsam_mgs \| 0.1 \| 2 \| 7 \| {number} \|  \| {number} \|  \|", report)
    assert re.search(rf"\| ring \| dpsgd \| 0.1 \| 2 \| 2 \|( {number} \|){{4}}", report)
