"""A study that is repeated writes its tables and figures only if they would change."""

from __future__ import annotations

import shutil
from pathlib import Path

import matplotlib
import pytest

import fedsim
from fedsim.core.disk.outputs import output
from fedsim.studies import StudyResult

STUDY = {"methods": {"A": {"problem": "quadratic", "clients": 2, "cohort": 2}}, "budget": {"rounds": 2}, "seeds": [0]}


def test_the_report_is_written_again_after_each_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written: list[None] = []

    def write(*_: object) -> None:
        written.append(None)
        with output(tmp_path, "report.png") as draft:
            draft.write_text("figure")

    def writes(title: str = "One", html: bool = False) -> bool:
        written.clear()
        fedsim.compare(STUDY | {"title": title}, out=tmp_path, html=html)
        return bool(written)

    monkeypatch.setattr(StudyResult, "write", write)
    assert writes()
    assert not writes()
    with output(tmp_path, "report.png") as draft:
        draft.write_text("from fedsim report, with other flags")
    assert writes()
    shutil.rmtree(tmp_path / "final")
    assert writes()
    assert writes("Two")
    assert writes("Two", html=True)
    with matplotlib.rc_context({"font.size": 20}):
        assert writes("Two", html=True)
