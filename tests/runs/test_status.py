"""The statuses that `fedsim list` reads from the folders of runs."""

import contextlib
import fcntl
from unittest.mock import Mock

from fedsim.cli.main import main
from fedsim.runs.loading import MARKER
from fedsim.runs.status import statuses_of
from fedsim.runs.storage.directory import RunDirectory, in_use
from fedsim.strategies.fedavg import FedAvg
from fedsim.sweeps.one_run.failures import Failure, report_failure


def test_a_run_that_has_just_begun_is_running_and_then_stopped(tmp_path, capsys, monkeypatch):
    with contextlib.closing(RunDirectory.create(path := tmp_path / "run")) as directory:
        directory.start({"config.yaml": "seed: 0"})
        assert main(["list", str(tmp_path)]) == 0
    assert capsys.readouterr() == (f"{path}: running\n1 run: 1 running\n", "")
    assert statuses_of([path]) == {path: "stopped"}
    monkeypatch.setattr(fcntl, "flock", Mock(side_effect=OSError("No locks available")))
    assert statuses_of([path]) == {path: "unfinished"}


def test_a_run_waits_for_a_reader_of_its_lock(tmp_path, monkeypatch):
    RunDirectory.create(path := tmp_path / "run").close()
    with (path / MARKER).open() as reader:
        fcntl.flock(reader, fcntl.LOCK_SH)
        assert not in_use(path)
        locks = iter([fcntl.LOCK_SH] * 5 + [fcntl.LOCK_UN])
        monkeypatch.setattr("time.sleep", lambda _: fcntl.flock(reader, next(locks)))
        with contextlib.closing(RunDirectory.reopen(path)):
            assert in_use(path)


def test_each_distinct_error_is_listed_once(tmp_path, capsys):
    for name, message in (("a", "client 3: bad"), ("b", "client 7: bad"), ("c", "killed\x1b")):
        report_failure(tmp_path / name, Failure(message), [], "inline")
    assert main(["list", str(tmp_path)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[-3:] == ["3 runs: 3 failed", "2 failed: client 3: bad", r"1 failed: killed\x1b"]


def test_a_run_has_failed_until_it_starts_again(tmp_path, monkeypatch):
    path, marked = tmp_path / "run", []

    def fail(*_):
        marked.append((path / "checkpoint/failed").exists())
        raise ValueError("bad")

    monkeypatch.setattr(FedAvg, "aggregate", fail)
    for words in (["run", "strategy=fedavg", "problem=quadratic", f"out={path}"], ["resume", str(path)]):
        with contextlib.suppress(ValueError):
            main(words)
        assert statuses_of([path]) == {path: "failed"}
    assert marked == [False, False]
