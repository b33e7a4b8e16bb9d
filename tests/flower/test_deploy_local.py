"""``fedsim deploy --local`` around stand-ins for Flower's programs: what it says, its exit status, what it leaves."""

from __future__ import annotations

import ast
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
from support.grids import grid_of, killed

from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.flower.launch import local
from fedsim.flower.messages import DeploymentConfig

QUICK = ["data=digits", "model=logistic", "rounds=2"]

SUPERLINK = """
import os, pathlib, socket, sys, time
server = socket.create_server(("127.0.0.1", int(sys.argv[sys.argv.index("--port") + 1])))
while not pathlib.Path("begun").exists():
    time.sleep(0.02)
"""
"""Serves until the run begins; what it does then follows, and is each test's own."""

SUPERNODE = """
import os, pathlib, sys, time
print(sys.argv[1:], flush=True)
pathlib.Path(f"{sys.argv[sys.argv.index('--node-config') + 1].split()[0]}.{os.getpid()}").touch()
while not pathlib.Path("begun").exists():
    time.sleep(0.02)
"""
"""Leaves a file ``partition-id=NUMBER.PROCESS``, and is there until the run begins."""

GO_ON = "import time; time.sleep(600)"

UNTIL_STARTED = "while not pathlib.Path('started').exists(): time.sleep(0.02)\n"

FLWR = """
import json, os, pathlib, signal, sys, time, tomllib
words = sys.argv[1:]
if words[0] == "run":
    print("Successfully started run 7", flush=True)
    pathlib.Path("begun").touch()
    held = json.loads(tomllib.loads(pathlib.Path(words[words.index("--run-config") + 1]).read_text())["fedsim"])
    out = pathlib.Path(held["config"]["out"])
    def node(number):
        while not (found := list(pathlib.Path().glob(f"partition-id={number}.*"))):
            time.sleep(0.02)
        return int(found[0].suffix[1:])
    def until_noticed(process):  # a process that has ended exists until its parent has read its status
        try:
            while True:
                os.kill(process, 0)
                time.sleep(0.02)
        except ProcessLookupError:
            pass
    def start():
        out.mkdir(parents=True)
        (out / ".fedsim-run").touch()
        (out / "run.log").write_text("the run starts with all 2 clients")
        pathlib.Path("started").touch()
    def record():
        if out.exists() and any(out.iterdir()) and not pathlib.Path("started").exists():
            out.rename(out.with_name("before"))
        out.mkdir(exist_ok=True)
        (out / ".fedsim-run").touch()
        print("INFO :      begins\\nfedsim: client 1 has disconnected", flush=True)
        (out / "config.yaml").write_text("seed: 0")
        outcomes, metrics = {"applied": 4}, {"accuracy": 0.5}
        summary = {"stopped": "rounds", "round": 2, "time": 30, "updates": 4, "down_bytes": 2e6, "up_bytes": 1e6}
        (out / "summary.json").write_text(json.dumps({**summary, "outcomes": outcomes, "metrics": metrics}))
        manifest = {"clock": "wall", "tasks_per_second": 0.1, "peak_memory_bytes": 5e8, "wall_seconds": 31}
        manifest["model_sha256"] = ""
        (out / "manifest.json").write_text(json.dumps(manifest))
"""
"""Flower's command line; what it does in a run follows, and is each test's own."""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty working folder, and a place for temporary ones that shows what is left there."""
    (tmp_path / "work").mkdir()
    (tmp_path / "temporary").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    monkeypatch.setattr(local, "CHECK_SECONDS", 0.05)
    return tmp_path / "work"


@pytest.fixture(autouse=True)
def nothing_is_left(folder: Path, capsys: pytest.CaptureFixture[str]) -> object:
    before = {process.pid for process in psutil.Process().children(recursive=True)}
    yield
    after = [process for process in psutil.Process().children(recursive=True) if process.pid not in before]
    assert [process for process in after if process.status() != psutil.STATUS_ZOMBIE] == []
    assert list((folder.parent / "temporary").iterdir()) == []


def deploy(
    monkeypatch: pytest.MonkeyPatch, run: str, *arguments: str, superlink: str = GO_ON, supernode: str = GO_ON
) -> int:
    """``fedsim deploy --local 2`` with stand-ins; what each does once the run has begun is given."""
    install_programs(monkeypatch, run, superlink, supernode)
    return main(["deploy", *QUICK, "--local", "2", *arguments])


def install_programs(monkeypatch: pytest.MonkeyPatch, run: str, superlink: str, supernode: str) -> None:
    servers = {"superlink": f"{SUPERLINK}{superlink}", "supernode": f"{SUPERNODE}{supernode}"}
    codes = {"fedsim": f"import sys\nexec({servers}[sys.argv.pop(1)])", "flwr": f"{FLWR}    {run}"}

    programs = Path.cwd().parent / "programs"
    programs.mkdir(exist_ok=True)
    for name, code in codes.items():
        (programs / f"{name}.py").write_text(code)
        starter = shlex.join([sys.executable, "-S", "-I", str(programs / f"{name}.py")])
        (programs / name).write_text(f'#!/bin/sh\nexec {starter} "$@"\n')
        (programs / name).chmod(0o755)
    monkeypatch.setattr(local, "PROGRAMS", str(programs))


def test_a_run_ends_with_its_summary_and_what_it_warned_of(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], folder: Path
) -> None:
    assert deploy(monkeypatch, "record()", "out=here") == 0
    shown = capsys.readouterr()
    assert shown.out.startswith(
        "here: finished 2 rounds in 30.0 s of wall time, 4 updates, 3.0 MB of traffic, accuracy 0.5"
    )
    *said, last = shown.err.splitlines()
    assert last == "Next: fedsim plot timeline here"
    processes = ["superlink", "supernode 0", "supernode 1"]
    assert [line.partition(" (")[0] for line in said] == [*processes, "fedsim: client 1 has disconnected"]
    logs = {path.name for path in (folder / "here/logs").iterdir()}
    of_nodes = {f"{name}-{node}.log" for name in ("register-node", "supernode") for node in range(2)}
    assert logs == {"superlink.log", "run.log", *of_nodes}


def test_each_node_has_a_part_of_the_data_and_a_port_of_its_own(monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
    assert deploy(monkeypatch, "node(0); node(1); record()", "out=here") == 0
    logs = [(folder / f"here/logs/supernode-{node}.log").read_text() for node in range(2)]
    given = [ast.literal_eval(log[: log.index("]") + 1]) for log in logs]
    options = [dict(zip(each[:-1:2], each[1::2], strict=True)) for each in given]
    assert [each["--node-config"] for each in options] == [f"partition-id={n} num-partitions=2" for n in range(2)]
    assert len({each["--port"] for each in options} | {each["--superlink"].partition(":")[2] for each in options}) == 3
    assert [Path(each["--auth-supernode-private-key"]).name for each in options] == ["node-0.key", "node-1.key"]
    assert not any("--insecure" in each for each in given)


def test_what_the_server_refuses_is_bad_input(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], folder: Path
) -> None:
    (last_line,) = traceback.format_exception_only(ConfigError("seed=5: is no good"))
    run = f"print('Traceback', {last_line.strip()!r}, 'Exit Code: 201', sep='\\n')"
    assert deploy(monkeypatch, run) == 2
    assert capsys.readouterr().err.splitlines()[-1] == "fedsim: seed=5: is no good"
    assert not (folder / "runs").exists()


def test_a_run_that_fails_says_why_and_shows_its_log(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], folder: Path
) -> None:
    assert deploy(monkeypatch, "print('ZeroDivisionError: oh')", "out=here") == 1
    said = capsys.readouterr().err
    assert "fedsim: the run has failed; its log ends:" in said.splitlines()
    assert said.endswith("ZeroDivisionError: oh\n")
    assert not (folder / "here").exists()


def test_a_superlink_that_dies_at_once_shows_its_log(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], folder: Path
) -> None:
    monkeypatch.setitem(globals(), "SUPERLINK", "")  # if it listened for a moment, the supernodes might start
    assert deploy(monkeypatch, "record()", superlink="print('address in use'); raise SystemExit(3)") == 1
    said = capsys.readouterr().err
    assert said == "fedsim: superlink exited with status 3; its log ends:\naddress in use\n"
    assert deploy(monkeypatch, "record()", superlink="raise SystemExit('fedsim: flwr lacks x')") == 1
    assert capsys.readouterr().err == "fedsim: superlink exited with status 1: flwr lacks x\n"


def test_a_superlink_that_never_serves_is_waited_for_in_vain(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], folder: Path
) -> None:
    monkeypatch.setattr(local, "START_SECONDS", 0.3)
    monkeypatch.setitem(globals(), "SUPERLINK", "")
    assert deploy(monkeypatch, "record()") == 1
    assert "fedsim: the superlink does not answer after 0.3 s" in capsys.readouterr().err


def test_a_superlink_that_dies_in_mid_run_ends_the_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert deploy(monkeypatch, "time.sleep(600)", superlink="os._exit(9)") == 1
    assert "fedsim: superlink exited with status 9" in capsys.readouterr().err


def test_a_supernode_that_is_killed_is_told_of_and_the_run_goes_on(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fragile = "os.kill(os.getpid(), 9 if 'partition-id=1 num-partitions=2' in sys.argv else 0)\n" + GO_ON
    run = "start(); until_noticed(node(1)); record()"
    assert deploy(monkeypatch, run, "out=here", supernode=UNTIL_STARTED + fragile) == 0
    said = capsys.readouterr().err.splitlines()
    assert [line for line in said if "without it" in line] == [
        "supernode 1 was killed by SIGKILL; the run continues without it"
    ]


def test_no_supernode_left_ends_the_run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert deploy(monkeypatch, "start(); time.sleep(600)", supernode=UNTIL_STARTED + "raise SystemExit(4)") == 1
    said = capsys.readouterr().err
    assert "supernode 0 exited with status 4" in said
    assert "fedsim: all supernodes have exited; its log ends:" in said


def test_a_supernode_that_exits_before_the_run_starts_ends_the_deployment(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fails = "import sys\nif 'partition-id=1 num-partitions=2' in sys.argv: print('not registered'); sys.exit(5)\n"
    monkeypatch.setitem(globals(), "SUPERNODE", fails)
    assert deploy(monkeypatch, "time.sleep(600)") == 1
    expected = "fedsim: supernode 1 exited with status 5 before the run started; its log ends:\nnot registered\n"
    assert capsys.readouterr().err.endswith(expected)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_in_mid_run_stops_everything(
    number: signal.Signals,
    status: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert deploy(monkeypatch, f"os.kill({os.getpid()}, {int(number)}); time.sleep(600)") == status
    assert capsys.readouterr().err.endswith(": superlink and supernodes have been stopped\n")


KILLED = """
import sys
from fedsim.cli.main import main
from fedsim.flower.launch import local
local.PROGRAMS = sys.argv[1]
main(sys.argv[2:])
"""


def test_after_a_kill_of_the_whole_process_group_the_programs_exit_and_the_keys_are_deleted(
    monkeypatch: pytest.MonkeyPatch, folder: Path
) -> None:
    install_programs(monkeypatch, "node(0); node(1); start(); time.sleep(600)", GO_ON, GO_ON)
    temporary = folder.parent / "temporary"
    monkeypatch.setenv("TMPDIR", str(temporary))
    words = [sys.executable, "-c", KILLED, local.PROGRAMS, "deploy", "problem=quadratic", "--local", "2"]
    with subprocess.Popen(words, start_new_session=True) as command:
        while not (folder / "started").exists():
            assert command.poll() is None
            time.sleep(0.05)
        started = psutil.Process(command.pid).children(recursive=True)
        assert len(list(temporary.rglob("*.key"))) == 3
        os.killpg(command.pid, signal.SIGKILL)

    def running() -> list[psutil.Process]:
        found = psutil.process_iter(["status"])
        return [each for each in found if each in started and each.info["status"] != psutil.STATUS_ZOMBIE]

    end = time.monotonic() + 60
    while running() and time.monotonic() < end:
        time.sleep(0.05)
    left = running()
    for process in left:
        process.kill()
    assert len(started) >= 4
    assert left == []
    assert list(temporary.glob("fedsim-*")) == []


def test_a_deployment_may_be_replaced_with_its_logs_and_not_by_accident(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert deploy(monkeypatch, "record()", "out=here") == 0
    os.unlink("begun")
    assert deploy(monkeypatch, "record()", "out=here") == 2
    assert "out=here: exists already" in capsys.readouterr().err
    assert deploy(monkeypatch, "record()", "out=here", "overwrite=true") == 0


def test_a_run_that_fails_before_it_begins_is_not_taken_for_the_one_it_was_to_replace(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], folder: Path
) -> None:
    assert deploy(monkeypatch, "record()", "out=here") == 0
    log = (folder / "here/logs/run.log").read_text()
    capsys.readouterr()
    (folder / "begun").unlink()
    assert deploy(monkeypatch, "time.sleep(0.2); print('ImportError: oh')", "out=here", "overwrite=true") == 1
    shown = capsys.readouterr()
    assert "the run has failed" in shown.err
    assert "client 1 has disconnected" not in shown.err  # that is what the other run had to say
    assert shown.out == ""
    assert (folder / "here/logs/run.log").read_text() == log


def test_a_killed_deployment_is_resumed_with_new_processes_and_keeps_its_logs(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], folder: Path
) -> None:
    grid = grid_of(folder, "rounds=3")
    launch = {"nodes": 2, "tls": False, "app": None, "reply_bytes": 1, "files": []}
    grid.run_config = replace(DeploymentConfig.parse(grid.run_config), launch=launch).run_config()
    killed(grid, lambda deployment: deployment.version == 1)
    (folder / "out/logs").mkdir()
    (folder / "out/logs/run.log").write_text("before")
    run = "assert held['resume'] and os.environ['FEDSIM_NODE_STATE'] == str(out / 'checkpoint'); "
    install_programs(monkeypatch, run + "pathlib.Path('started').touch(); record()", GO_ON, GO_ON)
    assert main(["resume", "out"]) == 0
    assert "out: finished " in capsys.readouterr().out
    assert (folder / "out/logs/run.log").read_text() == "before"
    assert "Successfully started" in (folder / "out/logs/run.2.log").read_text()
