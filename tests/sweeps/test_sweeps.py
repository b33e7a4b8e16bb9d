"""Sweeps: several at a time, none takes another down, and what is complete is left alone."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from typing import Any

import pandas as pd
import pytest
from support import wait_until

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.errors import ConfigError
from fedsim.core.process.processes import can_fork, fork_server, start_process
from fedsim.core.process.signals import SIGNALS
from fedsim.runs.loading import MARKER
from fedsim.runs.monitoring.progress import SweepProgress
from fedsim.runs.storage.directory import RunDirectory
from fedsim.sweeps.launcher import ProcessLauncher, Running
from fedsim.sweeps.one_run import members
from fedsim.sweeps.one_run.index import Index

QUICK = ["problem=quadratic", "clients=8", "cohort=2", "rounds=2", "strategy=fedbuff"]

FAULTY = """
import os, signal
from fedsim import Asynchronous

class Faulty(Asynchronous):
    def __init__(self, local=None, how: str = "well"):
        super().__init__(local)
        self.how = how

    def on_reply(self, fed, reply):
        if self.how == "raises":
            1 / 0
        if self.how == "exits":
            raise SystemExit
        if self.how == "dies":
            os.kill(os.getpid(), signal.SIGKILL)
        fed.publish(fed.model + reply["delta"], used=[reply])
"""


PATIENT = """
import time
from pathlib import Path

from fedsim import Asynchronous

class Patient(Asynchronous):
    '''Takes its time, and says so, as long as there is a file `hold`.'''

    def on_reply(self, fed, reply):
        if Path("hold").exists():
            Path(f"working{fed.rng('name').words(1)[0]}").touch()
            time.sleep(0.1)
        fed.publish(fed.model + reply["delta"], used=[reply])
"""


LONG = "scratch" * 10
"""A folder whose path is too long for a socket."""


AS_ON_MACOS = """
import sys
from fedsim.cli.main import main
from fedsim.core.process import processes

processes.can_fork = lambda: False
sys.exit(main())
"""


def command(*arguments: str, spawns: bool = False) -> list[str]:
    """A process of its own: where output of the members matters, or what a signal does."""
    return [sys.executable, *(("-c", AS_ON_MACOS) if spawns else ("-m", "fedsim.cli.main")), *arguments]


def manifest(path: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((path / "manifest.json").read_text())
    return found


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Every test runs in a folder of its own, with two strategies in it that no other test has loaded."""
    for name, code in (("faulty", FAULTY), ("patient", PATIENT)):
        (tmp_path / f"{name}.py").write_text(code)
    (tmp_path / "faulty.yaml").write_text("# Fails\n_target_: faulty.Faulty\nhow: well  # or raises, or dies\n")
    (tmp_path / "patient.yaml").write_text("# Waits\n_target_: patient.Patient\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / LONG).mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / LONG))  # as schedulers set it
    yield tmp_path
    for name in ("faulty", "patient"):
        sys.modules.pop(name, None)


def test_a_member_that_fails_or_dies_takes_no_other_down_and_the_rest_is_not_run_again(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    faults = ["strategy=faulty", "strategy.how=raises,well,dies", "seed=0,1", "out=sweep"]
    sweep = ["run", "-m", "-j", "2", *QUICK[:4], *faults]
    done = subprocess.run(command(*sweep), capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "ZeroDivisionError" in done.stderr
    assert "how-dies_seed0: its process was killed (Killed)" in done.stderr
    assert "4 of 6 runs failed: how-dies_seed0, how-dies_seed1, how-raises_seed0, how-raises_seed1" in done.stderr
    assert "2 runs in sweep" in done.stdout
    well = {seed: folder / f"sweep/how-well_seed{seed}" for seed in (0, 1)}
    before = {seed: (manifest(path), path.stat().st_mtime_ns) for seed, path in well.items()}

    # Mended: the strategy has other code now. Its runs are only kept and resumed if the user says so.
    (folder / "faulty.py").write_text(FAULTY.replace("1 / 0", "pass").replace("os.kill", "(lambda *_: 0)"))
    assert main(sweep) == 2
    said = capsys.readouterr().err
    assert "has 2 runs of another program (the code of faulty.py);" in said
    assert "or --allow-changes" in said
    assert main([*sweep, "--allow-changes"]) == 0
    outcome = capsys.readouterr()
    assert "6 runs in sweep (2 were complete already)" in outcome.out
    assert "how-well_seed0: is complete, but was made with other code or versions (the code" in outcome.err
    assert {seed: (manifest(path), path.stat().st_mtime_ns) for seed, path in well.items()} == before
    for seed in (0, 1):
        hashes = {
            manifest(folder / f"sweep/how-{how}_seed{seed}")["model_sha256"] for how in ("raises", "well", "dies")
        }
        assert len(hashes) == 1


def test_members_equal_single_runs_whatever_the_number_of_jobs(folder: Path) -> None:
    assert main(["run", *QUICK, "seed=1", "out=single"]) == 0
    for jobs in ("1", "3"):
        assert main(["run", "-m", "-j", jobs, *QUICK, "seed=0,1,2", f"out=jobs{jobs}"]) == 0
        for key in ("model_sha256", "events_sha256", "config_sha256", "code_sha256"):
            assert manifest(folder / f"jobs{jobs}/seed1")[key] == manifest(folder / "single")[key]


def test_a_sweep_of_other_settings_in_the_same_place_is_refused(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", "-m", *QUICK, "seed=0,1", "out=sweep"]) == 0
    assert main(["run", "-m", *QUICK, "seed=0,1,2", "local.lr=0.2", "out=sweep"]) == 2
    assert "out=sweep/seed0: has a run with other settings" in capsys.readouterr().err
    assert not (folder / "sweep/seed2").exists()
    assert main(["run", "-m", *QUICK, "seed=0,1,2", "local.lr=0.2", "out=sweep", "overwrite=true"]) == 0
    assert "3 runs in sweep;" in capsys.readouterr().out


# ---- stopped ---------------------------------------------------------------------------------------

HELD = [*QUICK[:3], "strategy=patient", "rounds=60"]
"""Twelve seconds at least as long as there is a file ``hold``, one without it."""


@contextlib.contextmanager
def held(folder: Path, *arguments: str, spawns: bool = False) -> Iterator[subprocess.Popen[str]]:
    """A command whose first two members are at work and cannot end yet."""
    (folder / "hold").touch()
    pipe, words = subprocess.PIPE, command(*arguments, spawns=spawns)
    running = subprocess.Popen(words, stdout=pipe, stderr=pipe, text=True, start_new_session=True)
    try:
        wait_until(lambda: running.poll() is not None or len(list(folder.glob("working*"))) == 2)
        assert running.poll() is None, running.communicate()
        yield running
    finally:
        running.kill()
        running.communicate()
        (folder / "hold").unlink()


def test_an_interrupted_sweep_goes_on_where_it_was(folder: Path) -> None:
    interrupt_and_continue(folder, spawns=False)


def test_an_interrupted_sweep_of_spawned_members_goes_on_where_it_was(folder: Path) -> None:
    interrupt_and_continue(folder, spawns=True)


def interrupt_and_continue(folder: Path, spawns: bool) -> None:
    sweep = ["run", "-m", "-j", "2", *HELD, "seed=0,1,2,3", "out=sweep"]
    member = folder / "sweep/seed0"
    with held(folder, *sweep, spawns=spawns) as running:
        os.killpg(running.pid, signal.SIGINT)  # as the terminal does
        _, said = running.communicate(timeout=300)
    assert running.returncode == 128 + signal.SIGINT
    assert "to continue, run the same command again with out=sweep" in said
    assert "resumed" not in (member / "run.log").read_text()
    assert list((member / "checkpoint").glob("checkpoint-*"))
    assert not (folder / "sweep/seed3").exists()

    assert main(sweep) == 0
    assert "resumed at" in (member / "run.log").read_text()
    assert main(["run", *HELD, "out=whole"]) == 0
    for key in ("model_sha256", "events_sha256"):
        assert manifest(member)[key] == manifest(folder / "whole")[key]
    tables = [pd.read_parquet(path / "metrics.parquet") for path in (member, folder / "whole")]
    pd.testing.assert_frame_equal(*tables, check_exact=True)


def test_a_sweep_that_is_told_to_stop_begins_nothing_more(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    began: list[str] = []
    monkeypatch.setattr(
        SweepProgress, "start", lambda progress, name: (began.append(name), signal.raise_signal(signal.SIGINT))
    )
    monkeypatch.setattr(SweepProgress, "end", lambda *_, **__: None)
    assert main(["run", "-m", "-j", "1", *QUICK, "seed=0,1,2", "out=sweep"]) == 128 + signal.SIGINT
    assert began == ["seed0"]
    assert not (folder / "sweep/seed1").exists()


def test_only_a_second_ctrl_c_kills_members() -> None:
    acted: list[str] = []
    process: Any = SimpleNamespace(terminate=lambda: acted.append("terminate"), kill=lambda: acted.append("kill"))
    launcher = ProcessLauncher()
    launcher._running["seed0"] = Running(None, process, None)  # type: ignore[arg-type]
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGHUP, signal.SIGINT):  # schedulers send theirs twice
        launcher._handle_signal(number, None)
    assert acted == ["terminate", "kill"]


def test_a_sweep_survives_signals_to_all_its_processes_while_it_starts(folder: Path) -> None:
    fork_server().stop()
    server = fork_server()
    for number in SIGNALS:
        os.kill(server._process.pid, number)
    assert main(["run", "-m", *QUICK, "seed=0", "out=sweep"]) == 0
    assert fork_server() is server


def test_a_spawned_member_survives_signals_while_it_imports(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start_and_signal(*arguments: Any) -> Any:
        process = start_process(*arguments)
        for number in (signal.SIGINT, signal.SIGHUP):
            os.kill(process.pid, number)
        return process

    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        assert not can_fork()
    monkeypatch.setattr("fedsim.core.process.processes.can_fork", lambda: False)
    monkeypatch.setattr("fedsim.sweeps.forking.run_process.start_process", start_and_signal)
    for name in ("torch", "pickle"):  # nor may it import the files of its folder
        (folder / f"{name}.py").write_text("raise SystemExit(3)")
    assert main(["run", "-m", *QUICK, "seed=0", "out=sweep"]) == 0


def test_pipes_among_the_runs_of_others_do_not_stop_a_sweep(folder: Path) -> None:
    for name in ("manifest.json", "config.yaml", "checkpoint/identity.json"):
        path = folder / "sweep" / name.replace("/", "-") / name
        path.parent.mkdir(parents=True)
        (folder / "sweep" / name.replace("/", "-") / MARKER).touch()
        os.mkfifo(path)
    assert main(["run", "-m", *QUICK, "seed=0,1", "out=sweep"]) == 0


def test_a_folder_that_cannot_be_written_to_is_one_line(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "-m", *QUICK, "seed=0,1", "out=/dev/null/sweep"]) == 2
    assert capsys.readouterr().err == "fedsim: out=/dev/null/sweep: cannot be written: Not a directory\n"
    Index(Path("/dev/null/sweep"), []).write()  # the disk may have become full since
    assert capsys.readouterr().err == "fedsim: /dev/null/sweep/index.parquet: cannot be written: Not a directory\n"


def test_a_member_whose_code_exits_has_failed(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "-m", *QUICK[:4], "strategy=faulty", "strategy.how=exits", "out=sweep"]) == 1
    assert "0: its process exited before the run ended" in capsys.readouterr().err
    assert pd.read_csv("sweep/index.csv")["status"].tolist() == ["failed"]


def test_lists_and_tables_name_a_failed_run(folder, capsys):
    assert main(["run", "-m", *QUICK[:4], "strategy=faulty", "strategy.how=raises,well", "out=sweep"]) == 1
    capsys.readouterr()
    assert main(["list", "sweep"]) == 0
    _, failed, totals, error, *_ = capsys.readouterr().out.splitlines()
    assert (": failed at " in failed, totals, error[:9]) == (True, "2 runs: 1 done, 1 failed", "1 failed:")
    assert fedsim.load("sweep").table.sort_values("run")["status"].tolist() == ["failed", "complete"]


def test_a_member_that_ends_well_is_complete_however_its_process_dies(folder: Path) -> None:
    (folder / "last.py").write_text(
        "import os\nfrom fedsim import Tracker\n\nclass Last(Tracker):\n"
        "    def end(self, summary):\n        os.kill(os.getpid(), 9)\n"
    )
    (folder / "conf/tracker").mkdir(parents=True)
    (folder / "conf/tracker/last.yaml").write_text("# Kills the process\n_target_: last.Last\n")
    assert main(["run", "-m", *QUICK, "tracker=last", "seed=0", "out=sweep"]) == 0
    assert pd.read_csv("sweep/index.csv")["status"].tolist() == ["complete"]


# ---- shared by several processes -------------------------------------------------------------------


def test_members_of_another_process_are_waited_for_and_taken_over_if_it_stops(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    sweep = ["run", "-m", "-j", "1", *QUICK, "seed=0,1,2", "out=sweep"]
    assert main(["run", *QUICK, "seed=0", "out=whole"]) == 0
    theirs = [RunDirectory.create(f"sweep/seed{seed}") for seed in (0, 1)]

    def end_well_and_stop() -> None:
        wait_until((folder / "sweep/seed2/manifest.json").exists)  # nothing else is left to do
        shutil.copytree("whole", "sweep/seed0", dirs_exist_ok=True, ignore=shutil.ignore_patterns(MARKER))
        for directory in theirs:
            directory.close()

    other = Thread(target=end_well_and_stop)
    other.start()
    assert main(sweep) == 0
    other.join()
    assert capsys.readouterr().out.count(": finished ") == 3  # the single run, seed1 and seed2
    assert (folder / "sweep/seed0/run.log").read_text() == (folder / "whole/run.log").read_text()
    assert pd.read_csv("sweep/index.csv")["status"].tolist() == ["complete"] * 3


def test_a_member_that_another_process_starts_during_its_check_is_waited_for(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_free, others = members.check_free, []

    def overtaken(path: Path, overwrite: bool) -> None:
        others.append(RunDirectory.create(path))
        check_free(path, overwrite)

    monkeypatch.setattr(members, "check_free", overtaken)
    assembly = Assembly(*compose_run(QUICK, folder))
    assert members.next_action(assembly, folder / "member", allow_changes=False) is members.Action.WAIT
    others[0].close()


def test_a_sweep_that_is_started_twice_runs_every_member_once(folder: Path) -> None:
    sweep = command("run", "-m", "-j", "1", *QUICK[:3], "rounds=300", "seed=range(6)", "out=sweep")
    both = [subprocess.Popen(sweep, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    said = [each.communicate()[0] for each in both]
    assert [each.returncode for each in both] == [0, 0]
    assert sum(text.count(": finished ") for text in said) == 6
    logs = [path.read_text() for path in (folder / "sweep").glob("*/run.log")]
    assert [text.count("run begins") for text in logs] == [1] * 6
    assert pd.read_csv("sweep/index.csv")["status"].tolist() == ["complete"] * 6


# ---- killed ----------------------------------------------------------------------------------------


def unlocked(member: Path) -> bool:
    """Whether nobody writes to a run's directory any more."""
    try:
        RunDirectory.reopen(member).close()
    except ConfigError:
        return False
    return True


@pytest.mark.parametrize("spawns", [False, True])
def test_members_save_themselves_when_the_sweep_is_killed_and_the_next_one_goes_on(folder: Path, spawns: bool) -> None:
    sweep = ["run", "-m", "-j", "2", *HELD, "seed=0,1", "out=sweep"]
    members = [folder / f"sweep/seed{seed}" for seed in (0, 1)]
    with held(folder, *sweep, spawns=spawns) as running:
        running.kill()
        wait_until(lambda: all(map(unlocked, members)))
    assert all(list((member / "checkpoint").glob("checkpoint-*")) for member in members)
    assert main(sweep) == 0
    assert all("resumed at" in (member / "run.log").read_text() for member in members)


def test_a_sweep_with_more_values_keeps_what_is_there(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "-m", *QUICK[:4], "seed=0,1", "strategy=fedbuff", "out=sweep"]) == 0
    assert main(["run", "-m", *QUICK[:4], "seed=0,1", "strategy=fedbuff,fedavg", "out=sweep"]) == 0
    assert "4 runs in sweep (2 were complete already)" in capsys.readouterr().out
    found = {path.parent.name for path in (folder / "sweep").glob("*/manifest.json")}
    assert found == {"seed0", "seed1", "seed0_fedavg", "seed1_fedavg"}
