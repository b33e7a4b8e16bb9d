"""``make mutants`` runs outside CI. These parts of it would otherwise break unnoticed."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from support import ROOT

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.mutants import reach
from experiments.mutants.areas import files_by_area

SIGN = '''def sign(x):
    """Kept."""
    if x > 0:
        return 1
    elif x < 0:
        return -1
    return 0
'''


@pytest.fixture(autouse=True)
def in_the_repository(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)


def test_the_files_to_mutate_exist_and_have_room_for_their_probes() -> None:
    for paths in ([], ["fedsim", "strategies"]):
        for files in files_by_area(paths).values():
            assert max(len(Path(file).read_text().splitlines()) for file in files) < reach.LINES


def test_paths_give_each_of_their_python_files_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("fedsim/a/b").mkdir(parents=True)
    for name in ("a/one.py", "a/b/two.py", "a/kernel.c", "three.py", "other.py"):
        Path("fedsim", name).touch()
    (files,) = files_by_area(["fedsim/a/", "./fedsim/a/one.py", str(tmp_path / "fedsim/three.py")]).values()
    assert files == ["fedsim/a/b/two.py", "fedsim/a/one.py", "fedsim/three.py"]


@pytest.mark.parametrize("path", ["fedsim/missing.py", "fedsim/__init__.pyi", "tests/core"])
def test_a_path_without_source_files_is_rejected(path: str) -> None:
    with pytest.raises(SystemExit, match=f"{path}: must be a Python file"):
        files_by_area(["strategies", path])


def test_probes_mark_the_statements_that_have_run(tmp_path: Path) -> None:
    (path := tmp_path / "sign.py").write_text(SIGN)
    names = {"__reached__": {}}
    exec(reach.with_probes(str(path), 100), names)
    assert (names["sign"](-3), names["sign"].__doc__) == (-1, "Kept.")
    assert sorted(names["__reached__"]) == [102, 103, 105, 106]
