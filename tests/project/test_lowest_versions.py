"""The lowest allowed version of each direct dependency but torch, installed together. Needs a package index."""

from __future__ import annotations

import json
import sys
import sysconfig
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.version import Version
from support.environments import IMPORT_ALL, PROJECT, call, create, link, required


def lower_bound(allowed: SpecifierSet) -> Version:
    (bound,) = (each.version for each in allowed if each.operator == ">=")
    return Version(bound)


OLDEST_PYTHON = lower_bound(SpecifierSet(PROJECT["requires-python"]))
LOWEST = {
    each.name: lower_bound(each.specifier) for each in map(Requirement, PROJECT["dependencies"]) if each.name != "torch"
}
MODULES = {"grpcio": "grpc", "hydra-core": "hydra", "pillow": "PIL", "pyyaml": "yaml"}
"""The packages that are imported by another name."""

pytestmark = [
    pytest.mark.xdist_group("lowest versions"),
    pytest.mark.skipif(
        sys.version_info[:2] != OLDEST_PYTHON.release,
        reason=f"some of the lowest versions have no wheels for a Python after {OLDEST_PYTHON}",
    ),
]

FILES_OF_MODULES = """
import importlib, json, sys

print(json.dumps([importlib.import_module(name).__file__ for name in sys.argv[1:]]))
"""

RESUME = """
import signal
import fedsim
from fedsim.core.errors import Interrupted
from fedsim.strategies.fedbuff import FedBuff

def interrupt(sim):
    if sim.round == 2:
        signal.raise_signal(signal.SIGTERM)

def run(out, **more):
    fedsim.simulate(FedBuff(), stop=fedsim.Stop(rounds=6), out=out, **more)

try:
    run("stopped", observer=interrupt)
except Interrupted:
    pass
assert not fedsim.load("stopped").finished
run("stopped", resume=True)
run("whole")
"""


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of an environment with the lowest versions. Their own dependencies are the newest that fit."""
    environment = tmp_path_factory.mktemp("lowest")
    packages, python = create(environment), environment / "bin/python"
    pins = [f"{name}=={version}" for name, version in LOWEST.items()]
    wheels = [f"--only-binary={name}" for name in LOWEST]
    call(sys.executable, "-m", "uv", "pip", "install", "--python", python, *wheels, *pins, cwd=environment)
    # Only this folder is searched, because the checkout has an egg-info of the same name.
    (project,) = metadata.distributions(name=PROJECT["name"], path=[sysconfig.get_path("purelib")])
    for each in (project, *required(["torch"])):
        if not installed(each.name, python):
            link(each, packages)
    return python


def hashes(run: Path) -> tuple[str, str]:
    manifest = json.loads((run / "manifest.json").read_text())
    return manifest["model_sha256"], manifest["events_sha256"]


def installed(name: str, python: Path) -> list[metadata.Distribution]:
    """Return the distributions of one name in the environment of an interpreter."""
    (packages,) = python.parents[1].glob("lib/*/site-packages")
    return list(metadata.distributions(name=name, path=[str(packages)]))


@pytest.mark.external
def test_the_lowest_versions_are_installed_and_imported(python: Path, tmp_path: Path) -> None:
    modules = [MODULES.get(name, name.replace("-", "_")) for name in LOWEST]
    files = json.loads(call(python, "-c", FILES_OF_MODULES, *modules, cwd=tmp_path))
    for (name, version), file in zip(LOWEST.items(), files, strict=True):
        (distribution,) = installed(name, python)
        assert Version(distribution.version) == version, name
        assert Path(file).resolve() in {each.locate() for each in distribution.files}
    call(sys.executable, "-m", "uv", "pip", "check", "--python", python, cwd=tmp_path)  # also torch's requirements


@pytest.mark.external
def test_every_module_is_imported_and_the_doctor_passes(python: Path, tmp_path: Path) -> None:
    assert "identical results for any group size: yes" in call(python, "-c", IMPORT_ALL, cwd=tmp_path)


@pytest.mark.external
def test_a_stopped_run_resumes_to_the_same_result(python: Path, tmp_path: Path) -> None:
    call(python, "-c", RESUME, cwd=tmp_path)
    assert "run resumed at" in (tmp_path / "stopped/run.log").read_text()
    assert hashes(tmp_path / "stopped") == hashes(tmp_path / "whole")


@pytest.mark.external
def test_a_sweep_equals_a_run_in_ray_and_gives_a_report(python: Path, tmp_path: Path) -> None:
    def fedsim(command: str) -> None:
        call(python, "-m", "fedsim", *command.split(), cwd=tmp_path)

    fedsim("run -m strategy=fedavg,fedbuff seed=0,1 rounds=3 out=sweep")
    fedsim("run -m strategy=fedbuff seed=1 rounds=3 pool=ray pool.workers=1 out=in_ray")
    (manifest,) = tmp_path.glob("in_ray/*/manifest.json")
    assert hashes(manifest.parent) == hashes(tmp_path / "sweep/fedbuff_seed1")
    fedsim("report sweep --target 0.2 --baseline fedavg --html")
    assert "FedBuff" in (tmp_path / "sweep/report.html").read_text()
    assert (tmp_path / "sweep/report.png").read_bytes().startswith(b"\x89PNG")
