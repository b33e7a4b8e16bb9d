"""Unlike LoRA ranks: merges against dense matrices, rounds against adapters in a module, and what travels."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from support.every_strategy import run
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim.core.randomness import Draw, Randomness
from fedsim.data import Iid
from fedsim.strategies.lora import LoRA

RANKS, ALPHA, SAMPLES = [1, 2, 4], 3.0, [2, 3, 5]
SHAPES = [(5, 6), (3, 5)]  # out, in; the second layer is narrower than the largest rank
MERGES = ["naive", "stacked", "exact", "svd"]


def problem() -> Any:
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3)).double()
    x, y = torch.randn(24, 6, dtype=torch.float64), torch.arange(24) % 3
    return fedsim.Classification(fedsim.Dataset(x, y, x, y, 3), module, Iid(), validation=0)


def simulated(merge: str, rounds: int, clients: int = 3, cohort: int = 3, **settings: Any) -> tuple[Any, Any, Any]:
    strategy, made = LoRA(fedsim.LocalSGD(lr=0.02, batch_size=None, steps=3), merge, alpha=ALPHA, **settings), problem()
    done = fedsim.simulate(strategy, made, stop=fedsim.Stop(rounds=rounds), clients=clients, cohort=cohort)
    return done, strategy, made


@pytest.mark.parametrize(("given", "ranks"), [(4, [4]), (range(3, 1, -1), [2, 3]), (np.array([2, 4]), [2, 4])])
def test_ranks_may_be_a_number_a_range_or_an_array(given: Any, ranks: list[int]) -> None:
    assert LoRA(ranks=given).ranks == ranks


def test_other_local_settings_keep_the_stable_rate_of_small_ranks() -> None:
    given = {"strategy.merge": "svd", "strategy.ranks": [2, 8]}
    assert LoRA.own_defaults(given | {"local.steps": 3})["local.lr"] == LoRA.own_defaults(given)["local.lr"]


class Server:
    """A strategy without clients, whose replies are given."""

    def __init__(self, merge: str) -> None:
        self.strategy, made = LoRA(merge=merge, alpha=ALPHA, ranks=RANKS), problem()
        made.prepare(3, Randomness(0))
        for rule in self.strategy.jobs.values():
            rule.prepare(made)
        self.jobs = {rule.rank: job for job, rule in self.strategy.jobs.items()}
        self.fed = SimpleNamespace(model=made.initial(), clients=3, layout=made.layout, samples=np.array(SAMPLES))
        self.fed.rng, self.fed.expected_seconds = Randomness(0), lambda clients, _: 1.0 + clients
        self.strategy.start(self.fed)
        self.initial = self.weights()

    def weights(self) -> list[np.ndarray]:
        return [each.numpy() for each in self.fed.layout.split(self.fed.model).values() if each.ndim == 2]

    def task(self, rank: int) -> fedsim.Task:
        return fedsim.Task(rank, RANKS.index(rank), self.jobs[rank], None, 0, 1, 0.0)

    def merge(self, updates: list[Tensor]) -> list[np.ndarray]:
        """Return the change of each W since the start."""
        replies = [
            fedsim.Reply(self.task(r), 1.0, n, {"adapters": each})
            for r, n, each in zip(RANKS, SAMPLES, updates, strict=True)
        ]
        self.fed.model = self.strategy.aggregate(self.fed, replies)
        return [now - first for now, first in zip(self.weights(), self.initial, strict=True)]

    def download(self, rank: int) -> Tensor:
        return self.strategy.message(self.fed, self.task(rank))["adapters"]


def unpacked(adapters: Tensor, r: int) -> list[tuple[np.ndarray, np.ndarray]]:
    b0, b1, a0, a1 = np.split(adapters.numpy(), np.cumsum([5 * r, 3 * r, 6 * r]))
    return [(b0.reshape(5, r), a0.reshape(r, 6)), (b1.reshape(3, r), a1.reshape(r, 5))]


def random_updates() -> tuple[list[Tensor], list[np.ndarray]]:
    """Return an update of each rank, and the mean change of each layer."""
    generator = torch.Generator().manual_seed(0)
    updates = [torch.randn(19 * r, dtype=torch.float64, generator=generator) for r in RANKS]
    changes = [
        [n / 10 * ALPHA / r * b @ a for b, a in unpacked(each, r)]
        for r, n, each in zip(RANKS, SAMPLES, updates, strict=True)
    ]
    return updates, [sum(each) for each in zip(*changes, strict=True)]


@pytest.mark.parametrize("merge", ["stacked", "exact"])
def test_stacking_gives_the_mean_change(merge: str) -> None:
    updates, means = random_updates()
    for found, mean in zip(Server(merge).merge(updates), means, strict=True):
        assert np.abs(found - mean).max() < 1e-14


def test_svd_keeps_the_largest_singular_values_and_each_client_gets_its_first() -> None:
    server, (updates, means) = Server("svd"), random_updates()
    for layer, (found, mean) in enumerate(zip(server.merge(updates), means, strict=True)):
        u, sigma, vt = np.linalg.svd(mean, full_matrices=False)
        assert np.linalg.norm(found - mean) == pytest.approx(np.linalg.norm(sigma[4:]), abs=1e-13)
        for r in RANKS:
            b, a = unpacked(server.download(r), r)[layer]
            assert np.abs(ALPHA / r * b @ a - u[:, :r] * sigma[:r] @ vt[:r]).max() < 1e-13
            columns = b[:, : len(sigma)].T
            assert all(each.max() == np.abs(each).max() for each in columns)


def test_a_direction_without_a_singular_value_can_still_be_trained() -> None:
    server = Server("svd")
    assert not any(each.any() for each in server.merge([server.download(r) for r in RANKS]))  # B is 0 at the start
    b, _ = unpacked(server.download(4), 4)[0]
    assert np.abs(b.T @ b - np.eye(4)).max() < 1e-14  # the gradient of A is B^T G


def test_zero_padding_shrinks_a_direction_by_the_square_of_the_weight_that_holds_it() -> None:
    server = Server("naive")
    server.strategy.adapters = random_updates()[0][-1]
    before = unpacked(server.download(4), 4)
    server.merge([server.download(r) for r in RANKS])
    for (b, a), (old_b, old_a) in zip(unpacked(server.download(4), 4), before, strict=True):
        assert np.abs(b @ a - old_b * np.array([1, 0.8, 0.5, 0.5]) ** 2 @ old_a).max() < 1e-14


def trained(made: Any, client: int, base: list[Tensor], factors: list[Any], s: float) -> list[Any]:
    """Return B and A of each layer after the steps of a client, by autograd."""
    factors = [(b.clone().requires_grad_(), a.clone().requires_grad_()) for b, a in factors]
    parameters, (x, y) = [each for pair in factors for each in pair], made.examples(client)
    for _ in range(3):
        first, second = (w + s * b @ a for w, (b, a) in zip(base, factors, strict=True))
        hidden = torch.tanh(x @ first.T + made.model[0].bias)
        loss = functional.cross_entropy(hidden @ second.T + made.model[2].bias, y)
        for each, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
            each.data -= 0.02 * gradient
    return [(b.detach(), a.detach()) for b, a in factors]


@pytest.mark.parametrize("merge", ["naive", "exact", "svd"])
def test_rounds_are_those_of_a_plain_loop(merge: str) -> None:
    done, strategy, made = simulated(merge, 3, ranks=[1, 2, 3])
    base = [made.model[at].weight.detach() for at in (0, 2)]
    # The server's A includes s.
    server = [(b, ALPHA / 3 * a) for b, a in strategy.rule.factors(strategy.rule.new_adapters(Draw(0)))]
    for _ in range(3):
        means, all_b, all_a = ([torch.zeros_like(each) for each in like] for like in (base, *zip(*server, strict=True)))
        for client, r in enumerate(strategy.client_ranks.tolist()):
            s = ALPHA / r
            for at, (b, a) in enumerate(trained(made, client, base, [(b[:, :r], a[:r] / s) for b, a in server], s)):
                means[at] += s * b @ a / 3
                all_b[at][:, :r] += b / 3
                all_a[at][:r] += s * a / 3
        server = list(zip(all_b, all_a, strict=True))
        if merge == "exact":
            base = [w + mean - b @ a for w, mean, (b, a) in zip(base, means, server, strict=True)]
        elif merge == "svd":
            server = [(u[:, :3], sigma[:3, None] * vt[:3]) for u, sigma, vt in map(torch.linalg.svd, means)]
    for at, w, (b, a) in zip((0, 2), base, server, strict=True):
        assert (done.model[f"{at}.weight"] - w - b @ a).abs().max() < 1e-10
        assert (done.model[f"{at}.weight"] - made.model[at].weight).abs().max() > 1e-3


@pytest.mark.parametrize("merge", MERGES)
def test_equal_ranks_are_one_rank(merge: str) -> None:
    assert hashes(simulated(merge, 2, ranks=[2, 2])[0]) == hashes(simulated(merge, 2, rank=2)[0])


@pytest.mark.parametrize("merge", MERGES)
def test_bytes_follow_the_rank_of_the_client(merge: str) -> None:
    done, strategy, _ = simulated(merge, 5, clients=6, cohort=2, ranks=[1, 2])
    tasks, sides = done.events[done.events.outcome == "applied"], np.sum(SHAPES, axis=1)
    tasks = tasks.assign(r=strategy.client_ranks[tasks.client])
    assert set(tasks.r) == {1, 2}
    ranks = tasks.groupby("version").r
    factors = {"stacked": ranks.sum(), "exact": ranks.sum() - ranks.min()}.get(merge, 0 * ranks.sum())
    knows: dict[int, int] = {}
    for task in tasks.itertuples():
        missed = factors.iloc[knows.get(task.client, 0) : task.version].sum()
        knows[task.client] = task.version
        assert task.up_bytes == 8 * task.r * sides.sum()
        own = 0 if merge == "stacked" else task.up_bytes
        assert task.down_bytes == own + 8 * np.minimum(missed * sides, np.prod(SHAPES, axis=1)).sum()


SMALL = ["data=digits", "model.hidden=16", "partition=iid", "clients=6", "local.steps=5"]


def test_faster_devices_get_larger_ranks(tmp_path: Path) -> None:
    done = run("hlora", *SMALL, "strategy.ranks=[8,2,4]", "cohort=6", "rounds=1", "compute=lognormal", out=tmp_path)
    tasks = done.events[done.events.outcome == "applied"].set_index("client")
    by_speed = done.clients.sort_values("seconds_per_step").client
    assert tasks.job[by_speed].tolist() == ["train", "train", "rank 4", "rank 4", "rank 2", "rank 2"]


@pytest.mark.parametrize(("alpha", "warns"), [(4, False), (16, True)])
def test_long_steps_of_small_ranks_get_a_warning(alpha: int, warns: bool, caplog: pytest.LogCaptureFixture) -> None:
    strategy = LoRA(fedsim.LocalSGD(lr=0.1), merge="svd", alpha=alpha, ranks=[4, 8])
    fedsim.simulate(strategy, problem(), stop=fedsim.Stop(rounds=1), clients=2, cohort=2)
    assert ("clients of rank 4 train as with the rate" in caplog.text) == warns


def lively(name: str, *more: str, **arguments: Any) -> fedsim.Run:
    settings = ["strategy.ranks=[2,4,8]", "cohort=4", "rounds=6", "optimizer=adamw", "local.lr=0.01"]
    return run(name, *SMALL, *settings, "round.partial_work=0.2", "faults=dropout", *more, **arguments)


@pytest.mark.parametrize("name", ["hlora", "flora", "fedit", "fedex_lora"])
def test_unlike_ranks_learn_and_resume_to_the_same_bits(name: str, tmp_path: Path) -> None:
    done = lively(name, out=tmp_path / "whole")
    assert done.metrics.loss.iloc[-1] < 0.9 * done.metrics.loss.iloc[0]
    assert hashes(interrupted(partial(lively, name), tmp_path / "parts", lambda sim: sim.round == 3)) == hashes(done)


def test_unlike_ranks_have_the_same_bits_on_ray(tmp_path: Path) -> None:
    on_ray = lively("hlora", "pool=ray", "pool.workers=2", out=tmp_path / "ray")
    assert hashes(on_ray) == hashes(lively("hlora", out=tmp_path / "inline"))


@pytest.mark.parametrize(
    ("name", "settings", "line"),
    [
        ("flora", "strategy.ranks=[]", "strategy.ranks=[]: must be a list of ranks"),
        ("flora", "strategy.ranks=[4,0]", "strategy.ranks=0: must be a whole number from 1"),
        ("hlora", "strategy.rank=4", "strategy.rank=4: has no effect with ranks=[4, 8, 16]"),
        ("ffa_lora", "strategy.ranks=[4,8]", "strategy.ranks=[4, 8]: all clients of FFA-LoRA have one frozen A"),
        ("hlora", "optimizer=adam local.keep_optimizer=true", "local.keep_optimizer=true: must be false"),
        ("hlora", "compression=topk", "compression: must be none"),
    ],
)
def test_what_does_not_fit_ranks_is_rejected(name: str, settings: str, line: str, tmp_path: Path) -> None:
    with pytest.raises(fedsim.ConfigError) as error:
        run(name, *settings.split(), "clients=4", "cohort=2", "rounds=1", out=tmp_path / "run")
    assert str(error.value).startswith(line), error.value
    assert not (tmp_path / "run").exists()
