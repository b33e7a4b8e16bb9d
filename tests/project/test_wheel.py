"""The wheel in an empty environment, started in an empty folder."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from support import ROOT

STRATEGY = """
from fedsim import Asynchronous

class Halfway(Asynchronous):
    def on_reply(self, fed, reply):
        fed.publish(fed.model + 0.5 * reply["delta"], used=[reply])
"""

IMPORT_ALL = """
import importlib.util, pkgutil, sys
import fedsim

assert fedsim.__file__.startswith(sys.prefix)
assert not any(importlib.util.find_spec(name) for name in ("pytest", "sklearn", "optuna", "tensorboard"))
for name in fedsim.__all__:
    getattr(fedsim, name)
for module in pkgutil.walk_packages(fedsim.__path__, "fedsim."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
"""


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


def call(*command: str | Path, cwd: Path) -> str:
    environment = {key: value for key, value in os.environ.items() if key not in ("PYTHONPATH", "VIRTUAL_ENV")}
    done = subprocess.run([*map(str, command)], cwd=cwd, capture_output=True, text=True, env=environment, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("wheel")
    # Of a copy: setuptools builds within the folder, where another process may do the same.
    source = out / "source"
    aside = shutil.ignore_patterns(".*", "build", "dist", "*.egg-info", "__pycache__")
    shutil.copytree(ROOT, source, ignore=aside)
    call(sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", out, source, cwd=out)
    return next(out.glob("*.whl"))


@pytest.mark.slow
@pytest.mark.xdist_group("wheel")
def test_wheel_holds_one_package_and_no_tests(wheel: Path) -> None:
    assert wheel.name.startswith("fedsim_ray-")
    names = zipfile.ZipFile(wheel).namelist()
    assert {name.split("/")[0].split("-")[0] for name in names} == {"fedsim", "fedsim_ray"}
    for wanted in ("fedsim/conf/config.yaml", "fedsim/conf/strategy/fedbuff.yaml", "fedsim/strategies/fedbuff.py"):
        assert wanted in names
    sources = {
        str(path.relative_to(ROOT)) for pattern in ("*.py", "*.pyi") for path in ROOT.glob(f"fedsim/**/{pattern}")
    }
    assert "fedsim/__init__.pyi" in sources  # lazy_loader reads it at run time
    assert sources - set(names) == set()
    assert any(name.endswith("fashion_mnist.npz") for name in names)
    assert any(name.endswith("NOTICE") for name in names)


@pytest.mark.slow
@pytest.mark.xdist_group("wheel")
def test_wheel_runs_in_an_empty_environment_and_folder(wheel: Path, tmp_path: Path) -> None:
    environment, folder = tmp_path / "environment", tmp_path / "empty"
    folder.mkdir()
    call(sys.executable, "-m", "venv", "--without-pip", environment, cwd=tmp_path)
    python, fedsim = environment / "bin/python", environment / "bin/fedsim"
    # What the wheel declares, and nothing else, comes from this environment: installing it again would take minutes.
    (built,) = metadata.distributions(path=[str(wheel)])
    for each in required(built.requires or ()):
        link(each, Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)})))
    call(sys.executable, "-m", "pip", "--python", python, "install", "--no-index", wheel, cwd=tmp_path)

    call(python, "-c", IMPORT_ALL, cwd=folder)
    assert "accuracy" in call(fedsim, "run", "rounds=2", "out=first", cwd=folder)
    (folder / "halfway.py").write_text(STRATEGY)
    (folder / "halfway.yaml").write_text("# Mine\n_target_: halfway.Halfway\n")
    assert "mine: stopped by rounds" in call(fedsim, "run", "strategy=halfway", "rounds=2", "out=mine", cwd=folder)
    assert "halfway" in call(fedsim, "report", "first", "mine", "--format", "markdown", "--out", "table", cwd=folder)
    assert "same bits for any group size: yes" in call(fedsim, "doctor", cwd=folder)
