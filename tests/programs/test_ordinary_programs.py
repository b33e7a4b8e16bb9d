"""Programs as researchers write them: each makes two settings with two seeds, resumes a run, and reports two groups."""

from __future__ import annotations

import itertools
import os
import runpy
import shutil
import signal
import sys
from pathlib import Path
from unittest import mock

import pytest
from support.quiet import check_quiet

import fedsim
from fedsim.report import make_report
from fedsim.runs.storage.recorder import Recorder

SCRIPTS = Path(__file__).parent / "scripts"
MODULES = ("utils", "methods")
STRENGTHS = (0.5, 0.9)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, signals):
    monkeypatch.chdir(shutil.copytree(SCRIPTS, tmp_path / "project"))
    monkeypatch.syspath_prepend(Path.cwd())
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    for name in MODULES:
        sys.modules.pop(name, None)


def ctrl_c_in(round):
    on_instant = Recorder.on_instant

    def interrupting(recorder, sim):
        on_instant(recorder, sim)
        if sim.round == round:
            signal.raise_signal(signal.SIGINT)

    return mock.patch.object(Recorder, "on_instant", interrupting)


def check(start):
    """``start`` runs a program with the given flags, and returns what the program has collected."""
    for strength, seed in itertools.product(STRENGTHS, (0, 1)):
        flags = {"strength": strength, "seed": seed, "out": f"runs/{strength}_{seed}"}
        collected = start(**flags)
    whole = fedsim.load(shutil.move(flags["out"], "whole"))
    with ctrl_c_in(round=2), pytest.raises(KeyboardInterrupt):
        start(**flags)
    assert start(**flags, resume=True) == collected
    resumed = fedsim.load(flags["out"])
    assert "run resumed at" in (resumed.path / "run.log").read_text()
    for key in ("model_sha256", "events_sha256"):
        assert resumed.manifest[key] == whole.manifest[key]
    groups = make_report("runs").comparison.groups
    assert [[run.path.name for run in runs] for runs in groups.values()] == [["0.5_0", "0.5_1"], ["0.9_0", "0.9_1"]]
    assert [label.partition("=")[2] for label in groups] == ["0.5", "0.9"]


@pytest.mark.parametrize("name", sorted(path.stem for path in SCRIPTS.glob("*.py") if path.stem not in MODULES))
def test_a_script(name, tmp_path, monkeypatch, capfd, caplog):
    if name == "installed_project":
        (packages := tmp_path / "site-packages").mkdir()
        shutil.move("methods.py", packages)
        monkeypatch.syspath_prepend(packages)

    def start(**flags):
        words = [f"{key}={value}" for key, value in flags.items()]
        words = words if name == "hydra_main" else [f"--{word.removesuffix('=True')}" for word in words]
        monkeypatch.setattr(sys, "argv", [name, *words])
        return runpy.run_path(os.path.abspath(f"{name}.py"), run_name="__main__").get("results")

    check(start)
    check_quiet(name, capfd.readouterr().err, caplog)


def test_a_notebook_with_autoreload(tmp_path, monkeypatch, capfd, caplog):
    from IPython.core.interactiveshell import InteractiveShell
    from traitlets.config import Config

    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])  # the shell replaces it
    shell, file = InteractiveShell(config=Config(HistoryManager={"enabled": False})), Path("methods.py")

    def cell(source):
        shell.run_cell(source).raise_error()

    # Mode 2 reloads in the same way, but also watches all modules of the test process.
    cell("%load_ext autoreload\n%autoreload 1\n%aimport methods")
    cell("import fedsim, utils\nfrom methods import Damped, Decay")
    # IPython patches an edited function in place, and imports the module again after other edits.
    for steps, added in ((2, ""), (3, "UNUSED = 1\n")):
        file.write_text(file.read_text().replace(f"steps={steps - 1}", f"steps={steps}") + added)
        os.utime(file, (file.stat().st_mtime + 10 * steps,) * 2)
        cell(f"assert Damped(None).jobs['train'].steps == {steps}")
    call = "fedsim.simulate(Damped(Decay({})), fedsim.Quadratic(), **utils.SIZE, **{});"
    check(lambda strength, **flags: cell(call.format(strength, flags)))
    check_quiet("notebook", capfd.readouterr().err, caplog)
