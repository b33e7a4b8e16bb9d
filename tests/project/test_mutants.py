"""``make mutants`` runs outside CI. These parts of it would otherwise break unnoticed."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from support import ROOT

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.mutants import reach
from experiments.mutants.areas import FILES

SIGN = '''def sign(x):
    """Kept."""
    if x > 0:
        return 1
    elif x < 0:
        return -1
    return 0
'''


def test_the_files_to_mutate_exist_and_have_room_for_their_probes() -> None:
    assert max(len((ROOT / file).read_text().splitlines()) for file in FILES) < reach.LINES


def test_probes_mark_the_statements_that_have_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (path := tmp_path / "sign.py").write_text(SIGN)
    monkeypatch.setattr(reach, "FILES", [str(path)])
    names = {"__reached__": {}}
    exec(reach.with_probes(str(path)), names)
    assert (names["sign"](-3), names["sign"].__doc__) == (-1, "Kept.")
    assert sorted(names["__reached__"]) == [2, 3, 5, 6]
