"""A Ray pool shares large downloads and reuses the memory of large results, and no bit changes."""

import gc
import os
import signal

import numpy as np
import pytest
import torch
from support import checked, task_input
from support.clusters import kill_workers

import fedsim
from fedsim.core.errors import Interrupted
from fedsim.core.process.memory import LARGE_MODEL
from fedsim.devices.compute import LognormalCompute
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.pool.ray_downloads import MAXIMUM_DOWNLOADS, SharedDownloads
from fedsim.pool.ray_evaluation import SharedEvaluation
from fedsim.pool.recycling import RecycledMemory
from fedsim.pool.transport import Region, pack, unpack
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold_m import ScaffoldMomentum

pytestmark = pytest.mark.xdist_group("ray")

SIZE = LARGE_MODEL // 4 + 3


# ---- the memory of results ---------------------------------------------------------------------------

USES = {
    "tensor": lambda x: x,
    "view": lambda x: x[5:8],
    "array of a view": lambda x: x[5:8].numpy()[1:],
    "asarray": lambda x: np.asarray(x).T[:2],
    "memoryview": lambda x: memoryview(x.numpy()),
    "storage": lambda x: x.untyped_storage(),
    "dlpack": lambda x: np.from_dlpack(x)[:2],
    "parameter": torch.nn.Parameter,
}


@pytest.mark.parametrize("use", USES)
def test_memory_is_reused_after_its_last_use_and_not_before(use):
    memory = RecycledMemory()

    def receive():
        return unpack(pack(torch.ones(SIZE)), allocate=memory.take)

    first = receive()
    address, kept = first.data_ptr(), USES[use](first)
    del first
    gc.collect()
    second = receive()
    assert second.data_ptr() != address
    del kept
    assert receive().data_ptr() == address
    assert address % 64 == 0


def test_a_view_of_a_received_array_keeps_its_memory():
    memory = RecycledMemory()
    view = unpack(pack(np.ones((SIZE, 2))), allocate=memory.take)[3:][1:, 0]
    unpack(pack(np.zeros((SIZE, 2))), allocate=memory.take)
    assert view.all()


def test_free_blocks_of_other_sizes_do_not_pile_up():
    memory, kept = RecycledMemory(), []
    for extra in range(10):
        kept = memory.take(LARGE_MODEL + extra)
    assert len(memory._blocks) == 2
    memory.release()
    assert [block.array() is kept for block in memory._blocks] == [True]


def test_memory_is_freed_before_an_evaluation_unless_the_last_one_was_short(monkeypatch):
    class NoActors:
        started = ()

    freed = []
    evaluation = SharedEvaluation(NoActors(), lambda: freed.append(limit))
    for limit in (1e9, 2e9, 0.0):
        monkeypatch.setattr("fedsim.pool.ray_evaluation.SHORT_EVALUATION_SECONDS", limit)
        evaluation.shares(torch.ones(1), lambda: sum(range(1000)), None)
    assert freed == [1e9, 0.0]


# ---- shared downloads --------------------------------------------------------------------------------


def sending(tensor):
    return [task_input(0, message={"large": tensor})]


def read(download):
    return unpack(Region(download.region.address, only_reads=True).read(download.places))


def test_a_tensor_is_written_once_and_stays_while_a_worker_may_read_it():
    downloads, tensors = SharedDownloads(), [torch.full([SIZE], float(n)) for n in range(MAXIMUM_DOWNLOADS + 1)]
    in_use = [downloads.share(sending(each), [])[1][0] for each in tensors[:-1]]
    assert downloads.share(sending(tensors[0]), in_use)[1] == in_use[:1]
    assert downloads.share(sending(tensors[-1]), in_use) == ([], [])
    _, (last,) = downloads.share(sending(tensors[-1]), in_use[1:])
    assert last.region is in_use[0].region
    assert [read(each).unique().item() for each in (*in_use[1:], last)] == [1, 2, 3]


def test_the_region_of_a_deleted_tensor_is_used_again():
    downloads = SharedDownloads()
    regions = {downloads.share(sending(torch.ones(SIZE)), [])[1][0].region for _ in range(3)}
    assert len(regions) == 1


def test_a_reader_cannot_write_to_a_region():
    writer = Region()
    places = writer.write([np.arange(5, dtype=np.uint8)])
    reader = Region(writer.address, only_reads=True)
    with pytest.raises(ValueError, match="cannot set WRITEABLE"):
        reader.read(places)[0].setflags(write=True)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.write(reader._file, b"1")


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_a_rule_that_changes_its_message_does_not_change_that_of_other_tasks(opened):
    class Changing(fedsim.LocalSGD):
        def run(self, ctx):
            return {"sum": ctx.message["large"].add_(1).sum(dim=-1, keepdim=True).reshape(1, 1)}

    pool, message = opened(Changing(), workers=1, group=1), {"large": torch.zeros(SIZE)}
    for number in range(3):
        pool.submit([task_input(number, message=message)])
        assert checked(pool.result(number)).payload["sum"].item() == SIZE


def test_a_sparse_message_travels_with_its_group():
    assert SharedDownloads().share(sending(torch.ones(3).to_sparse()), []) == ([], [])


# ---- whole runs --------------------------------------------------------------------------------------


class Distances(fedsim.Problem):
    def prepare(self, clients, randomness):
        self.clients, self.samples = clients, np.full(clients, 10)
        self.layout = fedsim.Layout.flat(SIZE, torch.float32)

    def initial(self):
        return torch.linspace(0, 1, SIZE)

    def gradient(self, x, client, batch, seed):
        return x * x - (client + 1) / 7

    def evaluate(self, x):
        return {"loss": x[0].item()}


class Hoarding(FedAvg):
    """Keeps some replies, and views and arrays of others. All of them change each later model."""

    def start(self, fed):
        self.replies, self.slices, self.arrays = [], [], []

    def aggregate(self, fed, replies):
        self.replies = [*self.replies[-1:], replies[0]]
        self.slices = [*self.slices[-3:], replies[1]["delta"][10:20]]
        self.arrays = [*self.arrays[-2:], replies[2]["delta"].numpy()[30:40]]
        model = super().aggregate(fed, replies)
        model[:10] += sum(each["delta"][:10] for each in self.replies) / 4
        model[10:20] += sum(self.slices) / 4
        model[30:40] += torch.from_numpy(sum(self.arrays)) / 4
        return model


def hashes(method, pool, **more):
    run = fedsim.simulate(
        method(fedsim.LocalSGD(lr=0.1, steps=1)), Distances(), fedsim.System(LognormalCompute()), pool,
        fedsim.Stop(rounds=10), clients=6, cohort=4, progress=False, **more,
    )  # fmt: skip
    return run.manifest["model_sha256"], run.manifest["events_sha256"]


@pytest.mark.usefixtures("cluster", "no_task_is_short")
@pytest.mark.parametrize("method", [Hoarding, FedBuff, ScaffoldMomentum, FedADMM])
def test_a_run_with_a_killed_worker_and_a_resume_has_the_inline_bits(method, tmp_path):
    pool, killed = RayPool(2, group=1), []

    def disturb(fed):
        if fed.round == 3 and not killed:
            killed.extend(kill_workers(pool))
        if fed.round == 6:
            os.kill(os.getpid(), signal.SIGINT)

    with pytest.raises(Interrupted, match="and saved"):
        hashes(method, pool, out=tmp_path / "run", observer=disturb)
    assert pool.restarts
    assert hashes(method, RayPool(1), out=tmp_path / "run", resume=True) == hashes(method, InlinePool())
