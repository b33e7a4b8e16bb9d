"""Virtual environments for tests, which link installed packages because installing them again would take minutes."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from support import ROOT
from support.quiet import check_quiet

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

IMPORT_ALL = """
import importlib.util, pkgutil, sys
import fedsim

assert not any(importlib.util.find_spec(name) for name in ("pytest", "sklearn", "optuna", "tensorboard"))
for name in fedsim.__all__:
    getattr(fedsim, name)
for module in pkgutil.walk_packages(fedsim.__path__, "fedsim."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
sys.exit(fedsim.cli.main.main(["doctor"]))
"""
"""A program that imports every module without the optional packages, and runs ``fedsim doctor``."""


def create(environment: Path) -> Path:
    """Create an empty environment, and return its folder of packages."""
    call(sys.executable, "-m", "venv", "--without-pip", environment, cwd=environment.parent)
    return Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)}))


def required(requirements: Iterable[str]) -> list[metadata.Distribution]:
    """Return the installed distributions that pip would install for some requirements."""
    waiting, seen = [(text, "") for text in requirements], set()
    while waiting:
        text, extra = waiting.pop()
        wanted = Requirement(text)
        if wanted.marker is None or wanted.marker.evaluate({"extra": extra}):
            new = {(canonicalize_name(wanted.name), each) for each in ("", *wanted.extras)} - seen
            seen |= new
            waiting += [(text, each) for name, each in new for text in metadata.requires(name) or ()]
    return [metadata.distribution(name) for name, extra in seen if not extra]


def link(distribution: metadata.Distribution, target: Path) -> None:
    """Make the files of an installed distribution appear in another folder of packages."""
    source = Path(str(distribution.locate_file("")))
    files = [line.partition(",")[0].split("/") for line in (distribution.read_text("RECORD") or "").splitlines()]
    linked: set[str] = {"..", "__pycache__"}  # scripts, and a folder that distributions share
    for parts in files:
        for depth in range(1, len(parts) + 1):
            name = "/".join(parts[:depth])
            if name in linked:
                break
            # A package is linked as a whole. A namespace, such as google, also has parts of other distributions.
            if depth == len(parts) or (source / name / "__init__.py").exists():
                linked.add(name)
                if not (target / name).exists():
                    (target / name).parent.mkdir(parents=True, exist_ok=True)
                    (target / name).symlink_to(source / name)
                break


def call(*command: str | Path, cwd: Path, **variables: str) -> str:
    # A hook of git sets variables that would lead to the checkout.
    ours = ("PYTHONPATH", "VIRTUAL_ENV", "GIT_")
    environment = {key: value for key, value in os.environ.items() if not key.startswith(ours)} | variables
    done = subprocess.run([*map(str, command)], cwd=cwd, capture_output=True, text=True, env=environment, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    if command[1] == "compare":
        check_quiet(str(command[2]), done.stderr, short=True)
    return done.stdout
