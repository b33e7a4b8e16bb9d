"""``make install`` checks its Python before it downloads anything. The Pythons here are stand-ins."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(not shutil.which("make"), reason="needs make")

PYTHON = """#!/bin/sh
case "$*" in
    "-m venv --clear "*) rm -rf "$4"; "$0" -m venv "$4";;
    "-m venv "*) mkdir -p "$3/bin"; cp "$0" "$3/bin/python"; touch "$3/pyvenv.cfg";;
    "-m pip "*) echo {minor} >> pip.log;;
    "-c "*) exec "{real}" -S -c \\
        "import sys, platform; sys.version_info = (3, {minor}, 0); {more}exec(sys.argv[1])" "$2";;
esac
"""


@pytest.fixture(autouse=True)
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(Path(__file__).parents[2] / name, tmp_path)
    monkeypatch.chdir(tmp_path)
    for name in ("VENV", "MAKEFLAGS"):  # those of the make that runs the tests
        monkeypatch.delenv(name, raising=False)


def python(minor: int, more: str = "") -> str:
    path = Path(f"python3.{minor}").absolute()
    path.write_text(PYTHON.format(minor=minor, real=sys.executable, more=more))
    path.chmod(0o755)
    return str(path)


def install(*settings: str) -> tuple[str, set[str]]:
    """The errors of make, and the minor versions of the Pythons that have called pip."""
    (log := Path("pip.log")).write_text("")
    done = subprocess.run(["make", "install", *settings], capture_output=True, text=True, check=False)
    assert bool(done.returncode) == bool(done.stderr)
    return done.stderr, set(log.read_text().split())


@pytest.mark.parametrize(
    ("minor", "more", "reason"),
    [
        (10, "", "this is Python 3.10"),
        (15, "", "this is Python 3.15"),
        (12, "sys.platform = 'darwin'; platform.machine = lambda: 'x86_64'; ", "for Intel Macs"),
    ],
)
def test_a_python_without_wheels_makes_no_environment(minor: int, more: str, reason: str) -> None:
    errors, used = install(f"PYTHON={python(minor, more)}")
    assert reason in errors
    assert "PYTHON=python3.12" in errors
    assert not used
    assert not Path(".venv").exists()


@pytest.mark.parametrize("is_empty_folder", [False, True])
def test_an_environment_of_make_is_replaced_and_cleaned(is_empty_folder: bool) -> None:
    if is_empty_folder:
        Path(".venv").mkdir()
    assert install(f"PYTHON={python(11)}") == ("", {"11"})
    shutil.copy(python(9), ".venv/bin/python")
    Path(".venv/.installed").unlink()
    assert install(f"PYTHON={python(12)}") == ("", {"12"})
    subprocess.run(["make", "clean"], check=True)
    assert not Path(".venv").exists()


@pytest.mark.parametrize("name", [".venv", "mine"])
def test_an_environment_of_the_user_is_used_but_never_deleted(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VENV", name)
    subprocess.run([python(11), "-m", "venv", name], check=True)
    assert install(f"PYTHON={python(12)}") == ("", {"11"})
    assert f"Keeping {name}" in subprocess.check_output(["make", "clean"], text=True)
    shutil.copy(python(9), f"{name}/bin/python")
    os.utime(f"{name}/.installed", (0, 0))
    errors, used = install(f"PYTHON={python(12)}")
    assert "choose a new folder" in errors
    assert not used
    assert Path(name, "bin/python").read_text() == Path("python3.9").read_text()


def test_files_beside_an_environment_of_make_are_kept() -> None:
    (file := Path("mine/notes.txt")).parent.mkdir()
    file.touch()
    assert install(f"PYTHON={python(12)}", "VENV=mine") == ("", {"12"})
    subprocess.run(["make", "clean", "VENV=mine"], check=True)
    assert file.exists()


def test_a_folder_that_is_no_virtual_environment_is_kept() -> None:
    Path("conda/bin").mkdir(parents=True)
    shutil.copy(python(9), "conda/bin/python")
    errors, used = install(f"PYTHON={python(12)}", "VENV=conda")
    assert "choose a new folder" in errors
    assert not used
    assert Path("conda/bin/python").read_text() == Path("python3.9").read_text()


@pytest.mark.parametrize("target", ["test", "check", "all", "slow", "mutants"])
def test_a_target_takes_paths_from_its_command_line_only(target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("T", "of/the/shell")
    command = ["make", "--dry-run", "--assume-old=setup", target]
    assert "of/the/shell" not in subprocess.check_output(command, text=True)
    assert " one/a two/b.py" in subprocess.check_output([*command, "T=one/a two/b.py"], text=True)
