"""The experiment on merging: small runs lead to its table."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from support import ROOT

from fedsim.cli.main import main

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.merging import summary


def test_small_runs_lead_to_the_table(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    small = ["experiment=merging", "rounds=2", "eval_every=2", "local.steps=1"]
    for seed in (0, 1):
        for method, rate in (("single_merge", 0.0), ("dfedavg", summary.MERGE)):
            out = tmp_path / f"{method}{seed}"
            assert (
                main(["run", *small, f"strategy={method}", f"topology.rate={rate}", f"seed={seed}", f"out={out}"]) == 0
            )
    capsys.readouterr()
    summary.main([str(tmp_path)])
    row = capsys.readouterr().out.splitlines()[2]
    # A merge sends 30 models of 25,450 numbers.
    assert re.fullmatch(r"\| 0 \| 2 \| 3\.05 ± 0\.00 \| 0\.\d\d ± \d\.\d\d( \| [+-]?0\.\d{4} ± \d\.\d{4}){5} \|", row)
