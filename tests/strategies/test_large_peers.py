"""Peers with a large model keep two vectors each, and get the bits of a run that copies everything."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from support import hashes, interrupted
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

import fedsim
from fedsim import topology
from fedsim.communication.compression import TopK
from fedsim.devices import Faults
from fedsim.devices.availability import Bernoulli
from fedsim.devices.network import LognormalNetwork
from fedsim.problems.convex.questions import Questions
from fedsim.runs.preparation.memory import _kept, _of_clients
from fedsim.simulation.evaluating.evaluation import consensus
from fedsim.simulation.tasks import large_models
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.sapo import SAPO

LOCAL = fedsim.LocalSGD(steps=1, batch_size=4)
UNRELIABLE = fedsim.System(availability=Bernoulli(0.7, slot=0.1), faults=Faults(dropout=0.3))


@pytest.fixture
def enlarge(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """A function after whose call every model counts as large."""

    def patch() -> None:
        monkeypatch.setattr(large_models, "LARGE_MODEL", 1)
        for module in ("inline", "ray"):
            monkeypatch.setattr(f"fedsim.pool.{module}.BYTES_AT_ONCE", 1)

    return patch


def simulate(strategy: fedsim.Strategy, buffers: str = "average", **more: Any) -> fedsim.Run:
    """Run six peers with BatchNorm and three blocks of columns. The last evaluation is during a gossip step."""
    torch.manual_seed(0)
    data = torch.randn(120, 4), torch.arange(120) % 3
    model = nn.Sequential(nn.Linear(4, 250), nn.BatchNorm1d(250), nn.Linear(250, 3))
    problem = fedsim.Classification(data, model, buffers=buffers, client_test=0.2)
    more = {"system": fedsim.System(network=LognormalNetwork()), "stop": fedsim.Stop(updates=18)} | more
    return fedsim.simulate(strategy, problem, clients=6, **more)


def outcome(run: fedsim.Run) -> tuple[Any, ...]:
    return *hashes(run), run.metrics.to_json(double_precision=15), run.links.to_json()


RUNS: dict[str, Callable[..., fedsim.Run]] = {
    "ring": lambda **more: simulate(DFedAvg(LOCAL, gossip=3), **more),
    "pull": lambda **more: simulate(DFedAvg(LOCAL, topology.Pull(2)), **more),
    "merge": lambda **more: simulate(DFedAvg(LOCAL, merge_from=2), "local", **more),
    "variance": lambda **more: simulate(DFedAvg(LOCAL, gossip=2, keep_variance=True, own_start=True), **more),
    "unreliable": lambda **more: simulate(DFedAvg(LOCAL, topology.Random(3), gossip=2), system=UNRELIABLE, **more),
    "compressed": lambda **more: simulate(DFedAvg(LOCAL, gossip=2), "local", compression=TopK(share=0.3), **more),
    "dpsgd": lambda **more: simulate(DPSGD(LOCAL), "local", **more),
    "sapo": lambda **more: fedsim.simulate(SAPO(), Questions(), stop=fedsim.Stop(rounds=3), clients=4, **more),
}


@pytest.mark.parametrize("name", RUNS)
def test_saving_memory_changes_no_bit(name: str, enlarge: Callable[[], None]) -> None:
    expected = outcome(RUNS[name]())
    enlarge()
    assert outcome(RUNS[name]()) == expected


@pytest.mark.parametrize("name", ["ring", "unreliable", "compressed", "dpsgd"])
@pytest.mark.parametrize("mixing", [False, True])
def test_a_resume_within_a_round_changes_no_bit(
    name: str, mixing: bool, enlarge: Callable[[], None], tmp_path: Path
) -> None:
    def is_due(sim: Any) -> bool:
        peers = sim.strategy
        return peers.finished == 1 and (peers.mixing if mixing else bool(peers.replies and sim.in_flight))

    expected = outcome(RUNS[name]())
    enlarge()
    assert outcome(interrupted(RUNS[name], tmp_path / "run", is_due)) == expected


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_ray_changes_no_bit(enlarge: Callable[[], None]) -> None:
    from fedsim.pool.ray import RayPool

    expected = outcome(RUNS["unreliable"]())
    enlarge()
    assert outcome(RUNS["unreliable"](pool=RayPool(1))) == expected


class PeakBytes(TorchDispatchMode):
    """Finds the most bytes that the results of torch's operations have had at the same time."""

    def __init__(self) -> None:
        super().__init__()
        self.peak, self.alive = 0, dict[StorageWeakRef, int]()

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and result.layout is torch.strided:
            self.alive = {storage: size for storage, size in self.alive.items() if not storage.expired()}
            self.alive[StorageWeakRef(result.untyped_storage())] = result.untyped_storage().nbytes()
            self.peak = max(self.peak, sum(self.alive.values()))
        return result


class Flat(fedsim.Problem):
    """A problem without tensors of its own."""

    def prepare(self, clients: int, randomness: Any) -> None:
        self.clients, self.layout = clients, fedsim.Layout.flat(16_000, torch.float32)
        self.samples = torch.ones(clients, dtype=torch.int64).numpy()

    def initial(self) -> Tensor:
        return self.layout.zeros()

    def gradient(self, x: Tensor, client: int, batch: Any, seed: int) -> Tensor:
        return x - client

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {"loss": float(x[0])}


class OwnMetrics(DFedAvg):
    def metrics(self, fed: Any) -> dict[str, float]:
        return {"norms": sum(float(reply["model"].norm()) for reply in self.replies)}


@pytest.mark.parametrize(
    ("make", "more", "vectors"),
    [
        (lambda: DFedAvg(LOCAL, gossip=3), {}, 2),
        (lambda: DFedAvg(LOCAL, gossip=2), {"system": UNRELIABLE}, 2),
        (lambda: DFedAvg(LOCAL, gossip=2), {"compression": TopK(share=0.1)}, 4),
        (lambda: DPSGD(LOCAL), {}, 3),
        (lambda: OwnMetrics(LOCAL, gossip=3), {}, 4),
    ],
)
def test_vectors_per_peer(
    make: Any, more: dict[str, Any], vectors: int, enlarge: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    enlarge()
    monkeypatch.setattr(topology, "rounds_all_columns_alike", lambda *_: True)  # it depends on the processor
    with PeakBytes() as memory:
        fedsim.simulate(make(), Flat(), stop=fedsim.Stop(rounds=2), clients=30, **more)
    assert vectors <= memory.peak / (30 * 16_000 * 4) < vectors + 0.5


@pytest.mark.parametrize("overwrites", [False, True])
@pytest.mark.parametrize("compression", [None, TopK(share=0.1)])
@pytest.mark.parametrize("method", [DFedAvg, DPSGD, OwnMetrics])
def test_the_estimate_counts_the_vectors_that_peers_have(
    method: Any, compression: Any, overwrites: bool, enlarge: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    enlarge()
    for module in ("topology", "simulation.exchanges.gossip"):
        monkeypatch.setattr(f"fedsim.{module}.rounds_all_columns_alike", lambda *_: overwrites)
    estimates = []
    with PeakBytes() as memory:
        fedsim.simulate(
            method(LOCAL), Flat(), stop=fedsim.Stop(rounds=2), clients=30, compression=compression,
            observer=lambda sim: estimates or estimates.append(_of_clients(sim, _kept(sim, None)).bytes),
        )  # fmt: skip
    assert estimates[0] == pytest.approx(memory.peak, abs=0.5 * 30 * 16_000 * 4)


def test_the_updates_of_the_first_round_are_freed() -> None:
    updates: list[weakref.ref[Tensor]] = []

    def observe(sim: Any) -> None:
        if sim.round == 0:
            updates.extend(weakref.ref(reply["model"]) for reply in sim.strategy.replies)
        else:
            assert {each() for each in updates} == {None}

    fedsim.simulate(DFedAvg(LOCAL), Flat(), stop=fedsim.Stop(rounds=2), clients=3, observer=observe)


class KeepsTrained(fedsim.Peers):
    def mix(self, fed: Any, models: Tensor) -> None:
        self.trained = models
        super().mix(fed, models)

    def complete(self, fed: Any, models: Tensor) -> None:
        assert all(self.trained[reply.client].equal(reply["model"]) for reply in self.replies)
        super().complete(fed, (models + self.trained) / 2)


class ClearsWhatWasSent(fedsim.Peers):
    def mix(self, fed: Any, models: Tensor) -> None:
        super().mix(fed, models)
        models.zero_()


class Behind(DFedAvg, ClearsWhatWasSent):
    """Only ``super().mix`` of DFedAvg is the user's."""


class ChangesModelsInTraining(DFedAvg):
    def train(self, fed: Any) -> None:
        super().train(fed)
        self.models.mul_(0.5)


def assigned() -> DFedAvg:
    strategy: Any = DFedAvg(LOCAL)
    strategy.metrics = lambda fed: OwnMetrics.metrics(strategy, fed)
    return strategy


@pytest.mark.parametrize("make", [KeepsTrained, Behind, ChangesModelsInTraining, OwnMetrics, lambda _: assigned()])
def test_a_subclass_may_keep_and_change_its_tensors(make: Any, enlarge: Callable[[], None]) -> None:
    expected = outcome(simulate(make(LOCAL)))
    enlarge()
    assert outcome(simulate(make(LOCAL))) == expected


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize(("peers", "size"), [(1, 0), (3, 769), (11, 7_850), (20, 40_001)])
def test_blocks_of_columns_have_the_bits_of_the_whole_stack(peers: int, size: int, dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    models, weights = torch.randn(peers, size, dtype=dtype), torch.rand(peers, peers)
    for matrix in (weights, weights.tril().to_sparse()):
        assert topology.mix(matrix, models.clone(), in_place=True).equal(topology.mix(matrix, models))
    mean = models.double().mean(dim=0)
    assert consensus(models) == float(sum((each - mean).square().sum() for each in models) / peers)


# ---- rounds that skip offline peers --------------------------------------------------------------------

PARTIAL = {
    "full": lambda **own: (DFedAvg(LOCAL, topology.Full(), gossip=3, **own), {}),
    "pull": lambda **own: (DFedAvg(LOCAL, topology.Pull(2), **own), {}),
    "merge": lambda **own: (DFedAvg(LOCAL, merge_from=2, **own), {"buffers": "local"}),
    "variance": lambda **own: (DFedAvg(LOCAL, gossip=2, keep_variance=True, own_start=True, **own), {}),
    "dpsgd": lambda **own: (DPSGD(LOCAL, **own), {"buffers": "local"}),
    "subclass": lambda **own: (KeepsTrained(LOCAL, **own), {}),
}


def partial_run(name, mix_online_only=True, **more):
    """Peers come and go between the gossip steps of a round, and evaluations fall into rounds."""
    strategy, own = PARTIAL[name](mix_online_only=mix_online_only)
    system = fedsim.System(availability=Bernoulli(0.6, slot=0.1), network=LognormalNetwork())
    return simulate(strategy, system=system, eval_seconds=0.3, stop=fedsim.Stop(rounds=5), **own, **more)


@pytest.mark.parametrize("name", PARTIAL)
def test_skipping_offline_peers_changes_only_the_rounding(name, enlarge):
    whole, skipping = partial_run(name, False), partial_run(name)
    assert skipping.links.equals(whole.links)
    assert skipping.metrics["consensus"].max() > 0
    for metric in ("loss", "nodes_loss", "consensus"):
        assert list(skipping.metrics[metric]) == pytest.approx(list(whole.metrics[metric]), rel=1e-4)
    enlarge()
    assert outcome(partial_run(name)) == outcome(skipping)


def test_skipping_changes_no_bit_if_all_peers_are_online(enlarge):
    enlarge()
    assert outcome(simulate(DFedAvg(LOCAL, gossip=3, mix_online_only=True))) == outcome(RUNS["ring"]())
    compressed = simulate(DFedAvg(LOCAL, gossip=2, mix_online_only=True), "local", compression=TopK(share=0.3))
    assert outcome(compressed) == outcome(RUNS["compressed"]())


@pytest.mark.parametrize("mixing", [False, True])
def test_a_round_that_skips_offline_peers_resumes(mixing, enlarge, tmp_path):
    def is_due(sim):
        return sim.round >= 1 and (sim.strategy.mixing if mixing else bool(sim.strategy.replies and sim.in_flight))

    expected = outcome(partial_run("full"))
    enlarge()
    assert outcome(interrupted(lambda **more: partial_run("full", **more), tmp_path / "run", is_due)) == expected


def test_offline_peers_are_not_copied(enlarge):
    enlarge()
    system, estimates = fedsim.System(availability=Bernoulli(0.1, slot="round")), []
    with PeakBytes() as memory:
        fedsim.simulate(
            DFedAvg(LOCAL, topology.Full(), mix_online_only=True), Flat(), system=system, stop=fedsim.Stop(rounds=2),
            clients=100, eval_every=0, observer=lambda sim: estimates.append(sim.strategy.vectors_per_client(sim)),
        )  # fmt: skip
    assert estimates[0] == pytest.approx(memory.peak / (100 * 16_000 * 4), rel=0.25)
    assert estimates[0] < 1.4
