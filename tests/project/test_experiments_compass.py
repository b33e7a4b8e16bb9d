"""The comparison with FedCompass: its commands are understood, and a tiny member of it runs and is summed up."""

from __future__ import annotations

import re
import runpy
import sys
from pathlib import Path

import pytest
from support import ROOT

from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run, expand

FOLDER = ROOT / "experiments" / "compass"
METHODS = {"fedavg", "fedasync", "fedbuff", "fedcompass"}
SCHEDULED = ["strategy=fedcompass", "local.steps=null", "strategy.min_steps=6", "strategy.max_steps=30"]


@pytest.mark.slow
def test_every_command_of_the_readme_composes_and_builds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    text = (FOLDER / "README.md").read_text().replace("\\\n", " ")
    commands = [line.split() for line in text.splitlines() if line.startswith("    fedsim run -m ")]
    seen: dict[str, set[str]] = {"grid": set(), "final": set()}
    for _, _, _, *arguments in commands:
        members = list(expand(arguments))
        config, choices = compose_run(members[-1], tmp_path)
        kind = str(config["out"]).split("/")[2]
        if kind == "final" and choices["strategy"] not in seen[kind]:
            Assembly(config, choices)
        seen[kind].add(choices["strategy"])
        assert (int(config["seed"]) in range(5)) == (kind == "final")  # chosen on other seeds than those shown
    assert seen == {"grid": METHODS, "final": METHODS}


def test_a_tiny_member_runs_and_is_summed_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(FOLDER.parents[1])  # experiments/ is not installed
    for options in (["strategy=fedavg"], SCHEDULED):
        out = f"out=final/{len(options)}"
        assert main(["run", "experiment=compass", *options, "model.hidden=4", "time_limit=8", out]) == 0
    monkeypatch.setattr(sys, "argv", ["summary.py", "final", "final", "--target", "0.2", "--out", "."])
    capsys.readouterr()
    runpy.run_path(str(FOLDER / "summary.py"), run_name="__main__")
    shown = capsys.readouterr().out
    assert re.search(r"class \| normal \| fedcompass \| \d/1", shown)
    assert Path("report.md").read_text() == shown
    assert Path("report.png").stat().st_size > 0
