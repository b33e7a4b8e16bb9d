"""What a command does about the fates of its tasks. Real runs are executed in this process by a stand-in for Ray."""

from __future__ import annotations

import contextlib
import json
import os
import pickle
import signal
import sys
import threading
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest
from ray import exceptions

import fedsim
from fedsim.cli.main import main
from fedsim.core.disk.files import lock_file
from fedsim.core.errors import PoolLostError
from fedsim.pool import connection
from fedsim.runs.status import statuses_of
from fedsim.studies.folder.result import StudyResult
from fedsim.sweeps.launcher import ProcessLauncher
from fedsim.sweeps.on_ray import cluster, node_run
from fedsim.sweeps.on_ray.shared_folder import offering, trying
from fedsim.sweeps.one_run.members import MemberRunner

METHOD = """
from fedsim.strategies.fedavg import FedAvg
FACTOR = 1

class Fated(FedAvg):
    def aggregate(self, fed, replies):
        _on_round(fed.version)
        return super().aggregate(fed, replies)
"""
SETTINGS = {"problem": "quadratic", "clients": 2, "cohort": 2, "checkpoint.events": 1}
LOST, CRASH, MEMORY = exceptions.NodeDiedError(""), exceptions.WorkerCrashedError(), exceptions.OutOfMemoryError("")
ALL = list(range(6))


class Killed(BaseException):
    pass


def fate(error=None, shares=True, before=lambda: None, **node):
    """The ``error`` ends the task in its second round. ``node`` has entries of ``ray.nodes()``."""
    return SimpleNamespace(error=error, shares=shares, before=before, node=node)


class FakeRay:
    exceptions = exceptions

    def __init__(self):
        self.fates, self.rounds, self.jobs, self.stored, self.fate = [], [], [], [], fate()

    def remote(self, **_):
        return lambda _: SimpleNamespace(options=lambda **_: SimpleNamespace(remote=self.task))

    def task(self, reference, job):
        own = self.fates.pop(0) if self.fates else fate(shares=self.fate.shares)
        command = pickle.loads(self.stored[reference])
        if not own.shares:
            command.lock = Path("elsewhere/lock")
        self.jobs.append(job)
        results = node_run.run_on_node(command, job)
        yield next(results)
        self.fate, self.last_round = own, len(self.rounds) + 1
        own.before()
        try:
            yield next(results)
        except Killed:
            yield own.error

    def on_round(self, version):
        if self.fate.error and len(self.rounds) == self.last_round:
            if self.fate.error != "signal":
                raise Killed
            signal.raise_signal(signal.SIGTERM)
        self.rounds.append(version)

    def put(self, value):
        self.stored.append(pickle.dumps(value))
        return len(self.stored) - 1

    def get(self, value, timeout):
        if isinstance(value, Exception):
            raise value
        return value

    def wait(self, tasks, **_):
        return tasks, []

    def cancel(self, task, force):
        task.close()

    def nodes(self):
        node = {"NodeID": "a", "Alive": True, "Resources": {"CPU": 1}, "NodeManagerAddress": "", "NodeManagerPort": 0}
        return [node | self.fate.node, node | {"NodeID": "b"}]

    def get_runtime_context(self):
        return SimpleNamespace(gcs_address="head:1", get_node_id=lambda: "a")


@pytest.fixture
def ray(tmp_path, monkeypatch, signals):
    fake = FakeRay()
    monkeypatch.chdir(tmp_path)
    Path("fated.py").write_text(METHOD)
    Path("fated.yaml").write_text("_target_: fated.Fated\n")
    monkeypatch.syspath_prepend(tmp_path)
    import_module("fated")._on_round = fake.on_round
    for module in (cluster, node_run):
        monkeypatch.setattr(module, "import_ray", lambda: fake)
    for name in ("sweeps.on_ray.cluster.head_answers", "sweeps.on_ray.cluster.is_reachable", "pool.nodes.is_reachable"):
        monkeypatch.setattr(f"fedsim.{name}", lambda _: True)
    monkeypatch.setattr(cluster, "connect", lambda *_: contextlib.ExitStack())
    monkeypatch.setattr(cluster, "SHUTDOWN_SECONDS", 0)
    monkeypatch.setattr(node_run, "limit_threads", lambda _: None)
    monkeypatch.setattr(StudyResult, "write", lambda *_: None)
    yield fake
    del sys.modules["fated"]


def study(*words, grid=None, **options):
    method = {"strategy": "fated", "grid": grid or {}}
    content = {"settings": SETTINGS, "budget": {"rounds": 6}, "seeds": [0], "methods": {"Ours": method}}
    return fedsim.compare(content, *words, out="out", address="auto", **options)


def folder():
    (path,) = Path("out").rglob(".fedsim-run")
    return path.parent


def stop_in_round_4(ray, command=study):
    ray.fates = [fate(LOST)] * 4
    with contextlib.suppress(fedsim.FedsimError):
        command()
    assert ray.rounds == ALL[:4]
    assert list(statuses_of([folder()]).values()) == ["stopped"]
    ray.rounds.clear()


def began_with(**entries):
    file = folder() / "checkpoint/identity.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | entries))


@pytest.mark.parametrize("error", [CRASH, MEMORY, LOST, "signal"], ids=lambda each: type(each).__name__)
def test_overwrite_applies_once_and_a_retry_goes_on_to_the_same_model(ray, error):
    (whole,) = study().groups["Ours"]
    ray.fates = [fate(error)]
    (again,) = study("overwrite=true").groups["Ours"]
    assert ray.rounds == ALL * 2
    assert again.manifest["model_sha256"] == whole.manifest["model_sha256"]
    assert not list(Path("out").rglob(".cluster-*"))


def test_overwrite_still_applies_if_the_lost_attempt_has_replaced_nothing(ray, capsys):
    study()
    ray.fates = [fate(LOST, shares=False), fate(LOST, shares=False), fate()]
    study("overwrite=true")
    assert ray.rounds == [*ALL, 0, 0, *ALL]
    assert capsys.readouterr().err.count("does not share the folder") == 1


def test_a_checkpoint_travels_only_to_a_node_that_needs_it(ray):
    ray.fates = [fate(LOST), fate(LOST), fate(shares=False)]
    assert not study().failed
    assert ray.rounds == ALL
    assert [bool(job.files) for job in ray.jobs] == [False, False, False, True]
    assert len(ray.stored) == 1


@pytest.mark.parametrize("lost", [fate(LOST), fate(CRASH, Alive=False)])
def test_a_tuning_chooses_nothing_after_lost_nodes(ray, lost):
    ray.fates = [lost] * 4
    with pytest.raises(fedsim.FedsimError, match=r"stopped \(nodes were lost"):
        study(grid={"local.lr": [0.1, 0.01]}, jobs=1)
    assert not Path("out/final").exists()


def test_announced_preemptions_use_up_no_retry(ray, monkeypatch):
    monkeypatch.setenv("RAY_TASK_MAX_RETRIES", "0")
    reason = import_module("ray.core.generated.common_pb2").NodeDeathInfo.AUTOSCALER_DRAIN_PREEMPTED
    ray.fates = [fate(LOST, Alive=False, DeathReason=reason), fate(LOST)]
    with pytest.raises(fedsim.FedsimError, match="stopped"):
        study()
    assert ray.rounds == [0, 1]


def test_a_run_that_also_ends_its_process_alone_has_failed(ray):
    ray.fates = [fate(CRASH)] * 5
    (failed,) = study("seed=0,1").failed
    assert Path("out", failed, "run.log").read_text().endswith("its process was killed or has exited\n")
    assert ray.rounds == [0, 0, 1, 1, 2, *ALL[2:]]


def test_a_locked_run_is_waited_for(ray):
    stop_in_round_4(ray)
    orphan = lock_file(folder() / ".fedsim-run")
    ray.put = lambda value: (threading.Timer(0.2, orphan.close).start(), FakeRay.put(ray, value))[1]
    assert not study().failed
    assert ray.rounds == [4, 5]
    assert len(ray.jobs) == 5


@pytest.mark.parametrize("shares", [True, False])
def test_a_checkpoint_of_another_processor_stays_until_it_is_replaced(ray, shares, monkeypatch, capsys):
    stop_in_round_4(ray)
    began_with(machine="abacus")
    before = node_run.read_files(folder())
    monkeypatch.setenv("RAY_TASK_MAX_RETRIES", "0")
    ray.fates = [fate(LOST, shares)] * 3
    with pytest.raises(fedsim.FedsimError, match="stopped"):
        study()
    assert node_run.read_files(folder()) == before
    assert "cannot continue it (machine abacus" in capsys.readouterr().err
    ray.fates = []
    assert not study().failed
    assert ray.rounds == [0, *ALL]


@pytest.mark.parametrize("shares", [True, False])
def test_runs_that_another_command_completes_are_kept(ray, shares):
    manifests = {}

    def other_command():
        ray.fate = fate()
        manifests.update({run.path: run.manifest for run in study("seed=0,1").groups["Ours"]})

    ray.fates = [fate(shares=shares, before=other_command)]
    assert {run.path: run.manifest for run in study("seed=0,1", jobs=1).groups["Ours"]} == manifests
    assert len(ray.jobs) == 3


def test_nodes_get_allow_changes(ray):
    stop_in_round_4(ray)
    began_with(python="3.0")
    ray.fates = [fate(shares=False)]
    study(allow_changes=True)
    assert ray.rounds == [4, 5]


def test_a_larger_budget_continues_on_a_node(ray):
    ray.fates = [fate(shares=False)]
    study("rounds=3", "checkpoint.keep_final=true")
    study()
    assert ray.rounds == ALL


def test_the_sweep_of_a_job_keeps_a_run_that_its_node_cannot_continue(ray, monkeypatch):
    local, words = [], [f"{key}={value}" for key, value in SETTINGS.items()]
    monkeypatch.setattr("fedsim.sweeps.launcher.job_address", lambda: "auto")
    monkeypatch.setattr(ProcessLauncher, "run_members", lambda self, _: local.extend(self.waiting))

    def sweep():
        return main(["run", "-m", "strategy=fated", "rounds=6", "out=out", *words])

    stop_in_round_4(ray, sweep)
    began_with(machine="abacus")
    sweep()
    assert len(ray.jobs) == 5
    assert [each.name for each in local] == [folder().name]
    assert ray.rounds == []


def test_another_value_on_a_node_stops_until_it_is_allowed_once(ray, monkeypatch):
    execute, factors = node_run.execute, iter([2, 3, 3, 4])

    def on_another_node(*arguments):
        with monkeypatch.context() as patch:
            patch.setattr(sys.modules["fated"], "FACTOR", next(factors))
            patch.setattr("fedsim.runs.provenance.code.module_values._noted", {})
            return execute(*arguments)

    monkeypatch.setattr(node_run, "execute", on_another_node)
    with pytest.raises(fedsim.ConfigError, match=r"\(fated.FACTOR 1 -> 2\); give the nodes .* --allow-changes"):
        study()
    assert ray.rounds == []
    study(allow_changes=True)
    study("seed=0,1")
    assert ray.rounds == ALL * 2


def test_a_node_gets_the_arguments_and_the_order_of_the_import_folders(tmp_path, monkeypatch):
    first, library, last = str(tmp_path / "src"), os.path.dirname(os.__file__), str(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "argv", ["main.py", "--factor", "0.1"])
        patch.setattr(sys, "path", [first, library, last])
        patch.setenv("TOKEN", "a-secret-of-the-shell")
        sent = pickle.dumps(node_run.Command(MemberRunner(), tmp_path))
        sys.argv, sys.path = ["worker.py"], ["library of the node"]
        pickle.loads(sent).adopt()
        assert (sys.argv[1:], sys.path) == (["--factor", "0.1"], [first, "library of the node", last])
    assert b"a-secret-of-the-shell" not in sent


def test_a_folder_is_only_shared_if_the_lock_is_seen(tmp_path):
    with offering(tmp_path) as lock:
        (copy := tmp_path / lock.name).touch()
        for file in (lock, copy, tmp_path / "missing" / lock.name):
            with trying(file, "run") as shares:
                assert shares == (file == lock)


def test_a_run_saves_itself_when_its_command_has_ended(ray, monkeypatch):
    monkeypatch.setattr(node_run, "WATCH_SECONDS", 0)
    monkeypatch.setattr(node_run, "is_held", lambda _: len(ray.rounds) != 3 or len(ray.jobs) > 1)
    study("checkpoint.events=null")
    assert (ray.rounds, len(ray.jobs)) == (ALL, 2)


def test_a_query_of_a_dead_head_ends(monkeypatch):
    monkeypatch.setattr(connection, "QUERY_SECONDS", 0.01)
    answer = threading.Event()
    with pytest.raises(PoolLostError, match="has not answered"):
        cluster.NodeWait(SimpleNamespace(nodes=answer.wait), 0).has_node()
    answer.set()


def test_only_the_output_of_workers_is_printed(capsys):
    for process, is_error in (("12", False), ("13", True), ("raylet", True), ("autoscaler", False)):
        connection._print_output({"pid": process, "is_err": is_error, "lines": [f"loss {process}"]})
    assert tuple(capsys.readouterr()) == ("loss 12\n", "loss 13\n")
