"""The wheel and a git URL, each installed into an empty environment and started in an empty folder."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import yaml
from support import ROOT, manual
from support.environments import IMPORT_ALL, PROJECT, call, create, link, required

pytestmark = pytest.mark.xdist_group("wheel")

STUDIES = {"fedau": "FedAU", "fedcompass": "AFA-CS", "scaffold_m": "FedADMM", "dfedsam_mgs": "DFedSAM-MGS"}
"""The included studies of single methods, each with one of its labels."""

STRATEGY = """
from fedsim import Asynchronous

class Halfway(Asynchronous):
    def on_reply(self, fed, reply):
        fed.publish(fed.model + 0.5 * reply["delta"], used=[reply])
"""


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
    packages = create(environment)
    for each in required([*PROJECT["dependencies"], *tools]):
        link(each, packages)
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
    program = "import fedsim, sys; assert fedsim.__file__.startswith(sys.prefix)" + IMPORT_ALL
    assert "identical results for any group size: yes" in call(programs / "python", "-c", program, cwd=folder)
    check_the_comparison(programs, folder)
    (folder / "halfway.py").write_text(STRATEGY)
    (folder / "halfway.yaml").write_text("# Mine\n_target_: halfway.Halfway\n")
    printed = call(programs / "fedsim", "run", "strategy=halfway", "rounds=2", "out=mine", cwd=folder)
    assert "mine: finished " in printed
    check_the_advice_for_an_extra(programs, folder)


def test_wheel_runs_the_studies_of_the_main_methods(wheel: Path, tmp_path: Path, folder: Path) -> None:
    programs = install(wheel, tmp_path / "environment")
    for name, label in STUDIES.items():
        call(programs / "fedsim", "compare", name, "seed=0", "rounds=1", "--jobs=1", cwd=folder)
        assert label in (folder / "runs" / name / "report.md").read_text()


def test_git_url_runs_the_comparison_also_without_a_compiler(source: Path, tmp_path: Path, folder: Path) -> None:
    programs = install(f"git+{source.as_uri()}", tmp_path / "environment", "setuptools", CC="false")
    assert not list(programs.parent.glob("lib/*/site-packages/fedsim/training/native/*.so"))
    check_the_comparison(programs, folder)
