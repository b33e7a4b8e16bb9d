"""The state of clients beyond a budget is on the disk, and runs that will not fit get a warning."""

from __future__ import annotations

import errno
import hashlib
import io
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from support import StoppedError, hashes, interrupted
from torch import nn

import fedsim
from fedsim.aggregation.robust import Median
from fedsim.cli.main import main
from fedsim.communication.compression import TopK
from fedsim.communication.privacy import GaussianNoise
from fedsim.core.disk import files
from fedsim.core.process import resources
from fedsim.core.tensors import budget
from fedsim.data.partitions import Iid
from fedsim.devices.compute import LognormalCompute
from fedsim.devices.network import NoNetwork
from fedsim.optimizers import AdamW
from fedsim.runs.preparation import memory
from fedsim.runs.storage.checkpoint import CheckpointFolder
from fedsim.runs.storage.serialization import KIND, CheckpointError
from fedsim.simulation.tasks import large_models
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.fedasync import FedAsync
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.scaffold import Scaffold

VECTOR = 8000
"""Bytes of the model of :func:`quadratic`."""


def quadratic(strategy: Any, gigabytes: float | None = None, events: int | None = None, **more: Any) -> fedsim.Run:
    checkpoint = fedsim.CheckpointSchedule(None, events, client_gigabytes=gigabytes)
    more = {"clients": 8, "cohort": 4, "stop": fedsim.Stop(rounds=5), "eval_every": 0, **more}
    return fedsim.simulate(strategy, fedsim.Quadratic(VECTOR // 8), checkpoint=checkpoint, **more)


def personal(gigabytes: float | None = None, **more: Any) -> fedsim.Run:
    torch.manual_seed(0)
    data = torch.randn(120, 4), torch.arange(120) % 3
    model = nn.Sequential(nn.Linear(4, 400), nn.BatchNorm1d(400), nn.Linear(400, 3))
    return fedsim.simulate(
        FedAvg(fedsim.LocalSGD(steps=1, keep_model=True)),
        fedsim.Classification(data, model, Iid(), private="head", client_test=0.2),
        stop=fedsim.Stop(rounds=4), clients=6, cohort=3, client_eval_every=2,
        checkpoint=fedsim.CheckpointSchedule(client_gigabytes=gigabytes), **more,
    )  # fmt: skip


ADAM = fedsim.LocalSGD(0.01, optimizer=AdamW(), keep_optimizer=True)
RUNS: dict[str, Callable[..., fedsim.Run]] = {
    "scaffold": lambda **more: quadratic(Scaffold(), **more),
    "optimizer": lambda **more: quadratic(FedBuff(ADAM, max_staleness=0, aggregator=Median()), **more),
    "feedback": lambda **more: quadratic(FedAvg(), compression=TopK(), **more),
    "difference": lambda **more: quadratic(FedBuff(), compression=TopK(feedback="difference"), **more),
    "noise": lambda **more: quadratic(Scaffold(), privacy=GaussianNoise("client"), **more),
    "personal": personal,
}


def state_files(out: Path) -> set[Path]:
    return set(out.glob("checkpoint/state-*"))


@pytest.mark.parametrize("name", RUNS)
def test_the_budget_and_a_resume_change_no_result(name: str, tmp_path: Path) -> None:
    expected, out, files = RUNS[name](), tmp_path / "run", set()

    def stops(sim: Any) -> bool:
        files.update(state_files(out))
        assert sim.channel.budget.used <= 2.5 * VECTOR
        return sim.updates == 8

    resumed = interrupted(lambda **more: RUNS[name](gigabytes=2.5 * VECTOR / 1e9, **more), out, stops)
    assert files
    assert hashes(resumed) == hashes(expected)
    assert resumed.metrics.equals(expected.metrics)
    assert not (out / "checkpoint").exists()


@pytest.mark.parametrize(("before", "after"), [(0, None), (None, 0)])
def test_a_resumed_run_may_have_another_budget(
    before: float | None, after: float | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_models, "LARGE_MODEL", 1)

    def run(**more: Any) -> fedsim.Run:
        return RUNS["scaffold"](gigabytes=after if more.get("resume") else before, **more)

    assert hashes(interrupted(run, tmp_path / "run", lambda sim: sim.updates == 10)) == hashes(RUNS["scaffold"]())


def test_a_run_without_a_directory_cleans_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    counts: list[int] = []
    run = RUNS["scaffold"](gigabytes=0, observer=lambda sim: counts.append(len(list(tmp_path.glob("*/state-*")))))
    assert hashes(run) == hashes(RUNS["scaffold"]())
    assert 4 <= max(counts) <= 8 + 4  # the files of replaced states are deleted
    assert not list(tmp_path.glob("fedsim-state-*"))


def crash(out: Path) -> None:
    """Stop a run without saving it, some updates after its last checkpoint."""

    def observe(sim: Any) -> None:
        if sim.updates == 17:
            raise StoppedError

    with pytest.raises(StoppedError):
        RUNS["scaffold"](gigabytes=0, events=5, out=out, observer=observe)


def test_checkpoints_neither_load_nor_contain_the_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limit = budget.MemoryBudget(2 * VECTOR, tmp_path)
    folder, sizes = CheckpointFolder(tmp_path, {}, []), []
    with monkeypatch.context() as patch:
        patch.delattr(budget.KeptTensor, "load")
        for value in range(4):
            folder.write(limit.keep({str(i): torch.full((VECTOR // 4,), float(value + i)) for i in range(5)}))
            sizes.append(len(list(tmp_path.glob("state-*"))))
    assert sizes == [5, 10, 10, 10]
    assert all(each.stat().st_size < VECTOR for each in tmp_path.glob("checkpoint-*"))
    assert [each[-1].item() for each in budget.loaded(folder.newest()).values()] == [3, 4, 5, 6, 7]


def test_the_older_checkpoint_is_used_if_a_state_is_damaged(tmp_path: Path) -> None:
    out = tmp_path / "run"
    crash(out)
    older, newest = (each.read_bytes() for each in sorted(out.glob("checkpoint/checkpoint-*")))
    file = next(each for each in state_files(out) if each.name.encode() in newest and each.name.encode() not in older)
    file.write_bytes(b"\1\2\3" + file.read_bytes()[3:])
    assert hashes(RUNS["scaffold"](gigabytes=0, out=out, resume=True)) == hashes(RUNS["scaffold"]())
    assert f"{file.name}: is damaged" in (out / "run.log").read_text()


def test_a_stopped_run_can_be_overwritten(tmp_path: Path) -> None:
    crash(tmp_path / "run")
    RUNS["scaffold"](out=tmp_path / "run", overwrite=True)
    assert not state_files(tmp_path / "run")


def test_a_checkpoint_cannot_name_other_files(tmp_path: Path) -> None:
    folder = tmp_path / "checkpoint"
    folder.mkdir()
    kept = budget.MemoryBudget(0, tmp_path).keep({"x": torch.ones(2000)})["x"]
    file = {KIND: "file", "shape": kept.shape, "dtype": kept.dtype}
    for packed, message in (
        ({**file, "name": f"../{kept.name}"}, "is not the name of a client's state"),
        ({**file, "name": str(kept.path)}, "is not the name of a client's state"),
        ({**file, "name": kept.name, "folder": str(tmp_path)}, "cannot be read"),
        ({KIND: "object", "class": "fedsim.core.tensors.budget:KeptTensor", "state": {}}, "cannot contain"),
        ({KIND: "object", "class": "fedsim.core.tensors.budget:MemoryBudget", "state": {}}, "cannot contain"),
    ):
        content = io.BytesIO()
        torch.save({"format": 2, "state": packed}, content)
        (folder / "checkpoint-000001").write_bytes(hashlib.sha256(content.getvalue()).digest() + content.getvalue())
        with pytest.raises(CheckpointError, match=message):
            CheckpointFolder(folder, {}, []).newest()


def test_a_full_disk_gets_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(budget, "write_new", full)
    with pytest.raises(fedsim.SimulationError, match=r"\(No space left on device\); .* checkpoint.client_gigabytes$"):
        RUNS["scaffold"](gigabytes=0)


def test_the_command_line_checks_the_budget(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "problem=quadratic", "checkpoint.client_gigabytes=-1", f"out={tmp_path / 'run'}"]) == 2
    assert "checkpoint.client_gigabytes=-1: must be" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("make", "more", "is_large", "remedy"),
    [
        (FedAvg, {"cohort": 60}, True, None),
        (FedAvg, {"cohort": 60}, False, "60 updates; lower cohort"),
        (lambda: FedAvg(aggregator=Median()), {"cohort": 20}, True, "lower cohort, or set aggregator=mean"),
        (lambda: FedBuff(concurrency=60), {}, False, "lower strategy.concurrency"),
        (lambda: FedBuff(concurrency=40), {"stop": fedsim.Stop(updates=200)}, True, None),
        (lambda: FedAsync(concurrency=60), {"stop": fedsim.Stop(updates=60)}, True, "versions of the model; lower"),
        (FedCompass, {"stop": fedsim.Stop(updates=60)}, True, "versions of the model; lower clients"),
        (AfaCd, {}, False, "60 updates; lower clients"),
        (Scaffold, {"cohort": 60}, True, "set checkpoint.client_gigabytes="),
        (Scaffold, {"cohort": 60, "gigabytes": 0}, True, None),
        (FedAvg, {"cohort": 60, "compression": TopK()}, True, "set checkpoint.client_gigabytes="),
        (lambda: FedAvg(ADAM), {"cohort": 20}, True, "set checkpoint.client_gigabytes="),
    ],
)
def test_a_run_that_will_not_fit_is_warned_with_the_setting(
    make: Any, more: dict[str, Any], is_large: bool, remedy: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    warnings: list[str] = []
    monkeypatch.setattr(memory, "warn_once", warnings.append)
    monkeypatch.setattr(memory, "usable_memory", lambda: 50 * VECTOR)
    monkeypatch.setattr(memory, "BYTES_AT_ONCE", VECTOR)
    monkeypatch.setattr(memory, "GAP_BYTES", 0)
    monkeypatch.setattr(large_models, "LARGE_MODEL", VECTOR if is_large else VECTOR + 1)
    quadratic(make(), clients=60, **{"stop": fedsim.Stop(updates=1), **more})
    wanted = [] if remedy is None else [True]
    assert ["not fit" in each and str(remedy) in each for each in warnings] == wanted


@pytest.mark.parametrize("concurrency", [40, 100])
@pytest.mark.parametrize("sigma", [0.2, 1.0])
def test_the_estimate_of_versions_follows_the_devices(sigma, concurrency, monkeypatch):
    monkeypatch.setattr(large_models, "LARGE_MODEL", 1)
    counted, estimates = [], []

    def count(sim):
        counted.append(len({task.version for task in sim.tasks.of_client.values()}))
        if not estimates:
            estimates.append(memory._versions(sim).bytes / (sim.layout.size * sim.layout.dtype.itemsize))

    strategy = FedBuff(fedsim.LocalSGD(lr=0.001, steps=2), buffer_size=5, concurrency=concurrency)
    system = fedsim.System(LognormalCompute(sigma=sigma), NoNetwork())
    stop = fedsim.Stop(rounds=None, updates=600)
    fedsim.simulate(strategy, fedsim.Quadratic(), system, stop=stop, clients=100, observer=count)
    assert estimates[0] == pytest.approx(max(counted), rel=0.25)


def test_the_memory_of_a_container_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "job/step").mkdir(parents=True)
    (tmp_path / "cgroup").write_text("0::/job/step\n")
    (tmp_path / "job/memory.max").write_text("1000\n")
    (tmp_path / "job/step/memory.max").write_text("max\n")
    monkeypatch.setattr(resources, "PROCESS_GROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(resources, "GROUPS", tmp_path)
    assert resources.usable_memory() == 1000


@pytest.mark.parametrize("in_memory", [0, 3, 40])
def test_a_disk_that_client_state_fills_still_takes_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_memory: int
) -> None:
    """The disk is full from the moment at which a tenth file of state is on it, except for what the run deletes."""
    capacity, write_new = [], files.write_new

    def used() -> int:
        return sum(each.stat().st_size for each in tmp_path.rglob("*") if each.is_file())

    def limited(path: Path, *arguments: Any) -> None:
        write_new(path, *arguments)
        if not capacity and len(list(tmp_path.rglob("state-*"))) == 10:
            capacity.append(used())
        if capacity and used() > capacity[0]:
            path.unlink()
            raise OSError(errno.ENOSPC, "No space left on device")

    def run(**more: Any) -> fedsim.Run:
        return quadratic(Scaffold(), in_memory * VECTOR / 1e9, clients=100, stop=fedsim.Stop(rounds=25), **more)

    with monkeypatch.context() as patch:
        for module in (budget, files):
            patch.setattr(module, "write_new", limited)
        with pytest.raises(fedsim.SimulationError, match=r"a checkpoint was saved nevertheless; .* continue with"):
            run(out=tmp_path / "run")
    assert hashes(run(out=tmp_path / "run", resume=True)) == hashes(run())
    assert "run resumed at" in (tmp_path / "run/run.log").read_text()
