"""What commands print in a terminal of 80 columns."""

from __future__ import annotations

import io
import os
import re
import sys
from pathlib import Path

import pytest
from rich.console import Console

import fedsim
from fedsim.cli.main import main
from fedsim.core.messages.terminal import wrap
from fedsim.core.messages.warning_kinds import about
from fedsim.report.writing.warning_lines import print_by_kind
from fedsim.runs.monitoring.progress import LiveProgress


@pytest.fixture
def terminal(monkeypatch, capfd, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.delitem(sys.modules, "ipykernel", raising=False)  # an earlier test may have imported it
    monkeypatch.setattr(os, "get_terminal_size", lambda *_: os.terminal_size((80, 24)))
    return capfd


@pytest.mark.parametrize("words", ["", "list", "list local", "list studies", "run --help", "data"])
def test_help_and_lists_fit(terminal, words):
    assert main(words.split()) == 0
    assert 60 < max(map(len, terminal.readouterr().out.splitlines())) <= 80


@pytest.mark.parametrize(
    "command", ["fedsim run 'group=a; b, c' local.lr=0.1 seed=1", "fedsim.sweep('seed=0', 'rounds=3', strategy=Mine)"]
)
def test_prose_breaks_between_words_and_commands_stay_whole(command):
    text = f"a well-known error has ended this run; to repeat it: {command}; then read its log"
    assert wrap(text, 30).splitlines() == [
        "a well-known error has ended", "  this run; to repeat it:", f"  {command};", "  then read its log",
    ]  # fmt: skip
    assert wrap(text, None) == text


def test_progress_drops_details_and_keeps_the_metric():
    stream = io.StringIO()
    with LiveProgress("fedcompass", Console(file=stream, force_terminal=True, width=80)) as line:
        line.show(0.5, "12.3 min · round 37 · 1480 updates · staleness 3.2 · accuracy 0.8123")
    assert "12.3 min · round 37 · staleness 3.2 · accuracy 0.8123" in stream.getvalue()


@pytest.mark.parametrize("launcher", ["fedsim", "basic"])
def test_a_sweep_prints_aligned_rows_and_each_hint_once(terminal, launcher):
    words = "run -m strategy=afa_cd seed=0,10 problem=quadratic clients=10 cohort=1 rounds=2 out=sweep"
    assert main([*words.split(), f"hydra/launcher={launcher}"]) == 0
    out, error = terminal.readouterr()
    rows = sorted(line for line in out.splitlines() if line.startswith("seed"))
    assert [row.split()[0] for row in rows] == ["seed0", "seed10"]
    assert rows[0].index("round 2") == rows[1].index("round 2")
    _, metric, value, *_ = rows[0].split()
    assert float(value) == pytest.approx(fedsim.load("sweep/seed0").metrics[metric].iloc[-1], rel=1e-3)
    assert error.count("hint for seed0 and 1 more") == error.count("hint for") == 1
    assert max(map(len, (*rows, *error.splitlines()))) <= 80


def test_warnings_of_one_kind_are_counted_if_a_file_lists_them(capsys):
    lines = [about("group A", "diverged"), "A, IID: only 1 of 3 seeds are complete", about("group B", "diverged")]
    print_by_kind(lines, Path("report.md"))
    assert capsys.readouterr().err == f"fedsim: {lines[0]} (2 such warnings in report.md)\nfedsim: {lines[1]}\n"
    print_by_kind(lines, None)
    assert len(capsys.readouterr().err.splitlines()) == 3


def test_a_study_and_its_later_report_print_each_kind_once(tmp_path, capsys):
    study = {
        "settings": {"problem": "quadratic", "clients": 2, "cohort": 2},
        "budget": {"rounds": 2},
        "seeds": [0],
        "scenarios": {"Few": {"local.steps": 1}, "Many": {"local.steps": 2}},
        "methods": {"A": {"grid": {"local.lr": [0.001, 0.002]}}, "B": {"strategy": "fedcompass"}},
    }
    fedsim.compare(study, out=tmp_path, jobs=1)
    assert main(["report", str(tmp_path)]) == 0
    error, file = capsys.readouterr().err, tmp_path / "report.md"
    assert re.findall(r"edge of the grid.*?(\(.*)?\n", error) == [f"(2 such warnings in {file})"] * 2
    assert file.read_text().count("edge of the grid") == 2
    assert "ignores local.steps" not in error
    assert "Few: B ignores local.steps" in file.read_text()
