"""Files in the current folder never shadow a library: only a configuration that names one imports it."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest

from fedsim.cli.main import main

QUICK = ["problem=quadratic", "clients=4", "cohort=2", "rounds=2"]

OPTIONAL = ("numexpr", "bottleneck", "numba", "cupy", "xarray", "IPython", "sitecustomize", "usercustomize")
"""Modules that libraries import if they are there; most are not installed."""

SPY = "open(__file__ + '.ran', 'w').close()\n"

COMMANDS = f"""
from fedsim.cli.main import main
for words in (["run", *{QUICK}, "out=run"], ["list", "strategy", "--format", "markdown"], ["report", "run"],
              ["run", "-m", *{QUICK}, "seed=0", "out=sweep"]):
    assert main(words) == 0
"""


def started(folder: Path, *words: str) -> None:
    """Run Python in a folder, as a user has it: the interpreter's own protection is off."""
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONSAFEPATH"}
    done = subprocess.run([sys.executable, *words], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_no_command_imports_a_file_of_the_current_folder(tmp_path: Path) -> None:
    names = {*sys.stdlib_module_names, *metadata.packages_distributions(), *OPTIONAL} - {"fedsim", "hydra_plugins"}
    for name in filter(str.isidentifier, names):
        (tmp_path / f"{name}.py").write_text(SPY)
    (tmp_path / "hydra_plugins/ours").mkdir(parents=True)
    (tmp_path / "hydra_plugins/ours/__init__.py").write_text(SPY)
    (tmp_path / "matplotlibrc").write_text("text.usetex: True\n")  # TeX is a program, too
    (tmp_path / "own.yaml").write_text("# Mine\n_target_: hydra_plugins.ours.Own\n")
    started(tmp_path, "-P", "-c", COMMANDS)
    assert [path.name for path in tmp_path.rglob("*.ran")] == []


def test_nor_does_python_with_m(tmp_path: Path) -> None:
    for name in ("typing", "pandas", "numpy", "hydra", "numexpr", "argparse"):
        (tmp_path / f"{name}.py").write_text(SPY)
    started(tmp_path, "-m", "fedsim", "list", "strategy")
    assert [path.name for path in tmp_path.rglob("*.ran")] == []


def test_a_strategy_that_is_named_is_imported_from_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "named_by_its_yaml.py").write_text("from fedsim.strategies.fedavg import FedAvg as Mine\n")
    (tmp_path / "mine.yaml").write_text("# Mine\n_target_: named_by_its_yaml.Mine\n")
    assert main(["run", *QUICK, "out=without"]) == 0
    assert str(tmp_path) not in sys.path
    assert main(["run", *QUICK, "strategy=mine", "out=run"]) == 0
    assert sys.path[-1] == str(tmp_path)  # behind all libraries


@pytest.mark.xdist_group("ray")
def test_ray_workers_import_from_there_what_no_library_has(tmp_path: Path) -> None:
    """Ray would search the current folder before all libraries."""
    pytest.importorskip("ray")
    for name in ("numpy", "torch", "difflib", "pydantic"):
        (tmp_path / f"{name}.py").write_text(SPY)
    (tmp_path / "imported_late.py").write_text(SPY)
    (tmp_path / "own_rule.py").write_text(
        "from fedsim import LocalSGD\n\n\nclass Rule(LocalSGD):\n"
        "    def direction(self, ctx, x, batch):\n"
        "        import imported_late\n\n"
        "        return super().direction(ctx, x, batch)\n"
    )
    (tmp_path / "conf/local").mkdir(parents=True)
    (tmp_path / "conf/local/own.yaml").write_text("# Mine\n_target_: own_rule.Rule\nsteps: 1\n")
    words = ["run", *QUICK, "local=own", "pool=ray", "pool.workers=1", "out=run"]
    started(tmp_path, "-P", "-c", f"from fedsim.cli.main import main; assert main({words}) == 0")
    assert [path.name for path in tmp_path.rglob("*.ran")] == ["imported_late.py.ran"]


def test_the_programs_of_a_deployment_import_nothing_from_there(tmp_path: Path) -> None:
    pytest.importorskip("flwr")
    from fedsim.flower.launch.local import PROGRAMS

    for name in ("orjson", "ujson", "brotli", "zstandard"):  # modules that Flower's libraries use if they are there
        (tmp_path / f"{name}.py").write_text(SPY)
    subprocess.run([Path(PROGRAMS, "fedsim"), "superlink", "--version"], cwd=tmp_path, check=True, capture_output=True)
    assert [path.name for path in tmp_path.rglob("*.ran")] == []
