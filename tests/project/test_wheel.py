"""The wheel and a git URL, each installed into an empty environment and started in an empty folder."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import zipfile
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from support import ROOT, manual
from support.quiet import check_quiet

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("wheel")]

STUDIES = {"fedau": "FedAU", "fedcompass": "AFA-CS", "scaffold_m": "FedADMM", "dfedsam_mgs": "DFedSAM-MGS"}
"""The included studies of single methods, each with one of its labels."""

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
sys.exit(fedsim.cli.main.main(["doctor"]))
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


def call(*command: str | Path, cwd: Path, **variables: str) -> str:
    # A hook of git sets variables that would lead to the checkout.
    ours = ("PYTHONPATH", "VIRTUAL_ENV", "GIT_")
    environment = {key: value for key, value in os.environ.items() if not key.startswith(ours)} | variables
    done = subprocess.run([*map(str, command)], cwd=cwd, capture_output=True, text=True, env=environment, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    if command[1] == "compare":
        check_quiet(str(command[2]), done.stderr, short=True)
    return done.stdout


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A repository with the present files. setuptools builds within it, so the checkout itself would not do."""
    copy = tmp_path_factory.mktemp("source") / "fedsim"
    shutil.copytree(
        ROOT, copy, symlinks=True, ignore=shutil.ignore_patterns(".*", "build", "dist", "*.egg-info", "__pycache__")
    )
    shutil.copy(ROOT / ".gitignore", copy)
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "core.compression=0"]
    for words in (["init"], ["add", "--all"], ["commit", "--message", "All files"]):
        call(*git, *words, cwd=copy, GIT_CONFIG_GLOBAL=os.devnull)
    return copy


@pytest.fixture(scope="module")
def wheel(source: Path) -> Path:
    call(
        sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", source.parent, source, cwd=source.parent
    )
    return next(source.parent.glob("*.whl"))


def install(package: str | Path, environment: Path, *tools: str, **variables: str) -> Path:
    """Install a package into a new environment with its dependencies and ``tools``; return its programs' folder."""
    call(sys.executable, "-m", "venv", "--without-pip", environment, cwd=environment.parent)
    # What the project declares, and nothing else, comes from this environment: installing it again would take minutes.
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    for each in required([*declared, *tools]):
        link(each, Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)})))
    pip = [sys.executable, "-m", "pip", "--python", environment / "bin/python"]
    call(*pip, "install", "--no-index", "--no-build-isolation", package, cwd=environment.parent, **variables)
    return environment / "bin"


def check_the_comparison(programs: Path, folder: Path) -> None:
    """Run the README's command with one seed and a short time, and require a row for each method of its figure."""
    program, *words = manual.command_with("fedsim compare", "README.md").split()
    call(programs / program, *words, "seed=0", "time_limit=5", cwd=folder)
    table = (folder / "runs/methods/report.md").read_text()
    shown = yaml.safe_load((ROOT / "experiments/methods/study.yaml").read_text())["methods"]
    assert len(shown) >= 8
    assert [name for name in shown if not re.search(rf"^\| {name} .*\| +0\.\d", table, re.M)] == []
    assert (folder / "runs/methods/report.png").is_file()


def check_the_advice_for_an_extra(programs: Path, folder: Path) -> None:
    """Require that pip, without a clone or an index, finds the packages of the extra that a message names."""
    done = subprocess.run([programs / "fedsim", "run", "tracker=tensorboard"], cwd=folder, capture_output=True)
    advice = shlex.split(done.stderr.decode().partition(": pip ")[2])
    pip = [sys.executable, "-m", "pip", "--python", programs / "python"]
    done = subprocess.run([*pip, *advice, "--no-index", "--isolated"], cwd=folder, capture_output=True)
    assert "No matching distribution found for tensorboard" in done.stderr.decode()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "empty").mkdir()
    return tmp_path / "empty"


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
    assert {f"fedsim/studies/included/{name}.yaml" for name in STUDIES} <= set(names)
    assert any(name.endswith("fashion_mnist.npz") for name in names)
    assert any(name.endswith("NOTICE") for name in names)


def test_wheel_runs_the_comparison_and_a_strategy_of_ones_own(wheel: Path, tmp_path: Path, folder: Path) -> None:
    programs = install(wheel, tmp_path / "environment")
    assert "identical results for any group size: yes" in call(programs / "python", "-c", IMPORT_ALL, cwd=folder)
    check_the_comparison(programs, folder)
    (folder / "halfway.py").write_text(STRATEGY)
    (folder / "halfway.yaml").write_text("# Mine\n_target_: halfway.Halfway\n")
    printed = call(programs / "fedsim", "run", "strategy=halfway", "rounds=2", "out=mine", cwd=folder)
    assert "mine: finished " in printed
    check_the_advice_for_an_extra(programs, folder)


@pytest.mark.long
def test_wheel_runs_the_studies_of_the_main_methods(wheel: Path, tmp_path: Path, folder: Path) -> None:
    programs = install(wheel, tmp_path / "environment")
    for name, label in STUDIES.items():
        call(programs / "fedsim", "compare", name, "seed=0", "rounds=1", "--jobs=1", cwd=folder)
        assert label in (folder / "runs" / name / "report.md").read_text()


@pytest.mark.long
def test_git_url_runs_the_comparison_also_without_a_compiler(source: Path, tmp_path: Path, folder: Path) -> None:
    programs = install(f"git+{source.as_uri()}", tmp_path / "environment", "setuptools", CC="false")
    assert not list(programs.parent.glob("lib/*/site-packages/fedsim/training/native/*.so"))
    check_the_comparison(programs, folder)
