"""Which cases the test targets choose, and what a test sees of the other files."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support import ROOT

from fedsim.core.import_record import TEXTS
from fedsim.pool.transport import user_modules

MARKED = """
from pytest import mark
three = mark.parametrize("case", "abc")
def test_plain(): ...
@three
@mark.repeats_except(1)
def test_short(case): ...
@three
@mark.sample(1)
def test_matrix(case): ...
@three
@mark.slow
def test_slow(case): ...
@mark.slow
@mark.long
def test_long(): ...
"""


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
def test_the_stages_of_ci_have_each_case_of_check_once(tmp_path: Path) -> None:
    for name in ("Makefile", "pyproject.toml", "tests/conftest.py"):
        shutil.copy(ROOT / name, tmp_path)
    for name in ("test_marked.py", "test_other.py"):
        (tmp_path / name).write_text(MARKED)

    def cases(target: str) -> list[str]:
        collect = f"PYTEST={sys.executable} -m pytest --collect-only"
        command = ["make", "--assume-old=setup", target, collect, "T=test_marked.py"]
        text = subprocess.check_output(command, cwd=tmp_path, env=os.environ | {"MAKEFLAGS": ""}, text=True)
        return sorted(re.findall(r"::test_(.*)", text))

    daily, rest = cases("test"), cases("check-rest")
    assert (daily, rest) == (["matrix[b]", "plain", "short[b]"], ["short[a]", "short[c]", "slow[b]"])
    assert cases("check") == sorted(daily + rest)


def test_fedsim_scans_only_the_running_test_file(request: pytest.FixtureRequest) -> None:
    collected = {str(item.path) for item in request.session.items}
    assert collected & {module.__file__ for module in user_modules().values()} == {__file__}
    assert collected & TEXTS.keys() == {__file__}
