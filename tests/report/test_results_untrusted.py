"""``fedsim report`` and ``fedsim plot`` of results from others: they end, and show names as text."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedsim.cli.main import main
from fedsim.core.disk.files import read_yaml, yaml_text

NAME = "\x1b]0;title\x07<script>alert(1)</script> $\\frac{$\n|"


def test_hostile_results_are_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["run", "problem=quadratic", "clients=4", "cohort=2", "rounds=2", "out=runs/one"]) == 0
    copies = {name: shutil.copytree("runs/one", f"runs/{name}") for name in ("two", "laughs", "pipe", "deep", "table")}
    config = read_yaml("runs/two/config.yaml")
    config["strategy"]["note"] = NAME
    Path("runs/two/config.yaml").write_text(yaml_text(config))
    manifest = json.loads(Path("runs/two/manifest.json").read_text())
    manifest["settings"]["strategy"]["note"] = NAME
    manifest["choices"]["preset"] = "an open quote: '"
    Path("runs/two/manifest.json").write_text(json.dumps(manifest))
    laughs = ["a0: &a0 [x, x]", *(f"a{level}: &a{level} [*a{level - 1}, *a{level - 1}]" for level in range(1, 60))]
    Path(copies["laughs"], "config.yaml").write_text("\n".join(laughs))
    Path(copies["pipe"], "manifest.json").unlink()
    os.mkfifo(Path(copies["pipe"], "manifest.json"))
    Path(copies["deep"], "config.yaml").write_text("[" * 10**6)
    part = next(Path(copies["table"], "metrics.parquet").iterdir())
    part.unlink()
    os.mkfifo(part)

    assert main(["report", "runs", "--html"]) == 0
    shown = capsys.readouterr()
    assert "\x1b" not in shown.out + shown.err
    for name in ("laughs", "pipe", "deep", "table"):
        assert f"run left out: runs/{name}" in shown.err
    page = Path("runs/report.html").read_text()
    assert "<script" not in page
    assert "&lt;script" in page
    assert "<script" not in Path("runs/report.md").read_text()
    assert main(["plot", "timeline", "runs"]) == 0


def test_values_of_other_types_are_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["run", "problem=quadratic", "clients=4", "cohort=2", "rounds=2", "out=one"]) == 0
    summary = json.loads(Path("one/summary.json").read_text())
    Path("one/summary.json").write_text(json.dumps({**summary, "outcomes": "none"}))
    part = next(Path("one/events.parquet").iterdir())
    events = pq.read_table(part)
    pq.write_table(events.set_column(events.column_names.index("client"), "client", pa.nulls(len(events))), part)
    capsys.readouterr()
    assert main(["list", "one"]) == 0
    assert main(["plot", "participation", "one"]) == 1
    told = capsys.readouterr().err.splitlines()
    assert len(told) == 2
    assert "its summary is missing or cannot be read" in told[0]
    assert "its records cannot be drawn" in told[1]


def test_an_unfinished_run_with_other_metrics_is_not_in_the_figure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    quick = ["clients=4", "cohort=2", "rounds=2"]
    assert main(["run", "problem=quadratic", *quick, "out=runs/ended"]) == 0
    assert main(["run", "problem=least_squares", *quick, "out=runs/stopped"]) == 0
    part = next(Path("runs/stopped/metrics.parquet").iterdir())
    metrics = pq.read_table(part)
    pq.write_table(metrics.rename_columns([name.replace("distance", "error") for name in metrics.column_names]), part)
    Path("runs/stopped/checkpoint").mkdir()
    Path("runs/stopped/manifest.json").rename("runs/stopped/checkpoint/identity.json")
    assert main(["report", "runs"]) == 0
    assert "(unfinished): has no distance, so it is not in the figure" in capsys.readouterr().err
    assert Path("runs/report.png").exists()
