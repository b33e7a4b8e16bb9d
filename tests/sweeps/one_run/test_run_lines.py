"""The row that a sweep prints for a run."""

from __future__ import annotations

import json

from support.written_runs import write_run

import fedsim
from fedsim.sweeps.one_run.run_lines import RunLines


def test_a_row_has_the_traffic_of_both_directions(tmp_path):
    summary = {"round": 2, "time": 20.0, "up_bytes": 2e6, "down_bytes": 5e6, "metrics": {"accuracy": 0.9}}
    (write_run(tmp_path / "mine") / "summary.json").write_text(json.dumps(summary | {"outcomes": {}}))
    row = RunLines(width=120).line(fedsim.load(tmp_path / "mine"))
    assert " ".join(row.split()) == "mine accuracy 0.9000 round 2 20.0 s virtual 7.0 MB"
