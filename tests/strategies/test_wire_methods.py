"""Methods whose point is what travels: 1-bit Adam, MASHA, private SpiderBoost, SVRS, HyperFL and HideNseek."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from support.every_strategy import SPECIAL, run
from torch import nn

import fedsim
from fedsim import LocalSGD, Quadratic, Stop
from fedsim.communication.privacy import epsilon
from fedsim.core.randomness import Randomness
from fedsim.problems.convex import Bilinear
from fedsim.strategies.hidenseek import HideNseek, prune, synaptic_flow
from fedsim.strategies.masha import Masha1, Masha2
from fedsim.strategies.onebit_adam import OneBitAdam, compress, decompress
from fedsim.strategies.spiderboost import SpiderBoost
from fedsim.strategies.svrs import SVRS, AccSVRS


def simulate(strategy: fedsim.Strategy, problem: fedsim.Problem, rounds: int, clients: int = 10) -> fedsim.Run:
    stop = Stop(rounds=rounds)
    return fedsim.simulate(strategy, problem, stop=stop, clients=clients, cohort=clients, eval_every=rounds)


# ---- 1-bit Adam ----------------------------------------------------------------------------------------


def test_signs_and_their_scale() -> None:
    u = torch.tensor([[3.0, -4.0, 0.0], [1.0, 1.0, 1.0]], dtype=torch.float64)
    got = decompress(compress(u), 3)
    scale = 5 / 3**0.5
    torch.testing.assert_close(got, torch.tensor([[scale, -scale, scale], [1, 1, 1]], dtype=torch.float64))


def test_both_phases_are_those_of_the_paper() -> None:
    """Adam without bias correction for 10 rounds, then momentum as signs, with memories at both ends."""
    problem = Quadratic(dimension=16)
    run = simulate(OneBitAdam(LocalSGD(lr=1.0, steps=1), lr=0.01, warm_up=10), problem, 25, clients=4)

    def signs(u: np.ndarray) -> np.ndarray:
        return np.linalg.norm(u) / 4 * np.where(u < 0, -1, 1)

    x, m, v, server_error, errors = (*np.zeros((4, 16)), np.zeros((4, 16)))
    for t in range(25):
        g = problem.curvature * (x - problem.centres)
        if t < 10:
            m, v = 0.9 * m + 0.1 * g.mean(axis=0), 0.999 * v + 0.001 * g.mean(axis=0) ** 2
        else:
            u = 0.9 * m + 0.1 * g + errors
            sent = np.array([signs(each) for each in u])
            errors, u = u - sent, sent.mean(axis=0) + server_error
            m, server_error = signs(u), u - signs(u)
        x = x - 0.01 * m / (np.sqrt(v) + 1e-8)
    np.testing.assert_allclose(run.model["x"].numpy(), x, rtol=1e-9, atol=1e-12)
    sizes = run.events[run.events.outcome == "applied"].groupby("version")[["down_bytes", "up_bytes"]].max()
    assert sizes.loc[0].tolist() == [16 * 8, 16 * 8]
    assert sizes.loc[10].tolist() == [2 * 16 * 8, 2 + 8]
    assert sizes.loc[11].tolist() == [2 + 8, 2 + 8]


# ---- MASHA ---------------------------------------------------------------------------------------------


def test_without_compression_it_is_the_extragradient_method() -> None:
    problem = Bilinear(dimension=4)
    run = simulate(Masha1(share=1.0, tau=0.0, gamma=0.2), problem, 25)
    matrix, offset, z = problem.matrices.mean(axis=0), problem.offsets.mean(axis=0), np.zeros(8)
    for _ in range(25):
        half = z - 0.2 * (matrix @ z + offset)
        z = z - 0.2 * (matrix @ half + offset)
    np.testing.assert_allclose(torch.cat([run.model["x"], run.model["y"]]).numpy(), z, rtol=1e-9, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("method", [Masha1, Masha2])
def test_it_reaches_the_saddle_point_with_a_fifth_of_the_numbers(method: type[Masha1]) -> None:
    run = simulate(method(gamma=0.15), Bilinear(dimension=10), 500, clients=5)
    assert run.metrics.distance.iloc[-1] < 1e-4
    steps = run.events[(run.events.job == "train") & (run.events.outcome == "applied")]
    assert steps.up_bytes.max() < 20 * 8 / 3


# ---- Private SpiderBoost -------------------------------------------------------------------------------


def test_without_noise_it_is_gradient_descent() -> None:
    problem = Quadratic(dimension=5)
    run = simulate(SpiderBoost(lr=0.3, noise=0, bound=1e9, smoothness=1e9), problem, 25)
    x = np.zeros(5)
    for _ in range(25):
        x = x - 0.3 * (problem.curvature * (x - problem.centres)).mean(axis=0)
    np.testing.assert_allclose(run.model["x"].numpy(), x, rtol=0, atol=1e-12)


def test_its_guarantee_is_that_of_all_its_rounds() -> None:
    run = simulate(SpiderBoost(noise=5.0), Quadratic(dimension=5), 50)
    assert run.metrics.epsilon.iloc[-1] == pytest.approx(epsilon(50, 5.0 / 2, 1e-5))


def test_differences_get_less_noise_as_the_points_come_closer() -> None:
    """All gradients are 0 here, so that only noise moves the model."""
    problem = Quadratic(dimension=2000, spread=0.0)
    moves: list[torch.Tensor] = []
    strategy = SpiderBoost(lr=1e-3, period=100, noise=1.0, bound=1.0, smoothness=10.0)
    fedsim.simulate(
        strategy, problem, stop=Stop(rounds=4), clients=10, cohort=10, eval_every=0,
        observer=lambda sim: moves.append(strategy.v.clone()),
    )  # fmt: skip
    first, second = [each for i, each in enumerate(moves) if each.any() and not torch.equal(each, moves[i - 1])][:2]
    assert float(first.norm()) == pytest.approx(0.1 * 2000**0.5, rel=0.1)
    step = 1e-3 * float(first.norm())
    assert float((second - first).norm()) == pytest.approx(10 * step / 10 * 2000**0.5, rel=0.15)


def test_the_noise_of_differences_is_limited() -> None:
    """Otherwise long steps would lead to more noise, and this to longer steps."""
    run = simulate(SpiderBoost(lr=1.0, noise=1.0, smoothness=100.0), Quadratic(dimension=100, spread=0.0), 9)
    assert float(run.model["x"].norm()) < 100


# ---- SVRS ----------------------------------------------------------------------------------------------


class Similar(Quadratic):
    """The mean curvature is ``mu`` to 1. That of each client differs from it by 1, up or down: delta = 1."""

    def __init__(self, mu: float) -> None:
        super().__init__(dimension=6)
        self.mu = mu

    def prepare(self, clients: int, randomness: Randomness) -> None:
        super().prepare(clients, randomness)
        even = np.add.outer(np.arange(clients), np.arange(6)) % 2 == 0
        self.curvature = np.geomspace(self.mu, 1, 6) + np.where(even, 1.0, -1.0)


@pytest.mark.parametrize("method", [SVRS, AccSVRS])
def test_every_exchange_of_svrs_is_that_of_the_paper(method: type[SVRS]) -> None:
    """Its server steps in closed form, its vectors counted; the clients come from the records of the run."""
    problem = Similar(mu=0.1)
    run = simulate(method(solver_steps=40, solver_lr=1.0), problem, 60, clients=4)
    a, b, theta = problem.curvature, problem.centres, 1 / 4
    tau = min(0.5, 0.5 * (0.1 * 4 * theta) ** 0.5)
    alpha = 4 * theta / (2 * tau)
    w = x = z = np.zeros(6)
    epochs = vectors = 0
    done = run.events[run.events.outcome == "applied"].sort_values("task")
    for client, job in zip(done.client, done.job, strict=True):
        if job == "anchor" and client == 0:  # one of four tasks, of which this one is free
            if epochs and method is AccSVRS:
                z = (z / alpha + 0.05 * x - (w - x) / (4 * theta)) / (1 / alpha + 0.05)
                x = tau * z + (1 - tau) * x
            w, epochs, vectors = x, epochs + 1, vectors + 2 * 3
        elif job == "train":
            g = a[client] * (x - w) + (a * (w - b)).mean(axis=0)
            x = (x / theta - g + a[0] * x) / (a[0] + 1 / theta)
            vectors += 2 * (client != 0)
    np.testing.assert_allclose(run.model["x"].numpy(), x, rtol=1e-10, atol=1e-10)
    assert done.down_bytes.sum() == done.up_bytes.sum() == vectors / 2 * 6 * 8
    assert 8 <= epochs <= 22  # of four steps on average
    assert run.metrics.distance.iloc[-1] < run.metrics.distance.iloc[0] / 10


@pytest.mark.slow
def test_exchanges_of_svrs_grow_with_the_condition_and_of_accsvrs_with_its_root() -> None:
    """Until the squared distance is 1e-5 of the first."""

    def exchanged(method: type[SVRS], mu: float) -> int:
        problem = Similar(mu)
        problem.prepare(4, Randomness(0))
        stop = Stop(rounds=3000, target=1e-5 * float((problem.optimum**2).sum()))
        strategy = method(solver_steps=6, solver_lr=1.0, **({"strong_convexity": mu} if method is AccSVRS else {}))
        run = fedsim.simulate(strategy, problem, stop=stop, clients=4, eval_every=10)
        assert run.summary["stopped"] == "target"
        return int(run.summary["down_bytes"])

    plain, accelerated = ([exchanged(method, mu) for mu in (0.1, 0.025)] for method in (SVRS, AccSVRS))
    assert 3 < plain[1] / plain[0] < 5
    assert 1.5 < accelerated[1] / accelerated[0] < 2.7
    assert accelerated[1] < plain[1] / 2


def test_svrs_waits_for_clients_that_are_offline_or_drop_out(tmp_path: Path) -> None:
    devices = ["availability=markov", "faults=dropout", "faults.dropout=0.2"]
    done = run("svrs", "problem=quadratic", "clients=5", "rounds=25", *devices, out=tmp_path / "run")
    assert (done.events.outcome != "applied").sum() > 5
    assert done.metrics.distance.iloc[-1] < done.metrics.distance.iloc[0] / 100


def test_svrs_ends_with_an_error_if_it_diverges() -> None:
    with pytest.raises(fedsim.SimulationError, match=r"^SVRS has diverged: .*; take a smaller strategy\.solver_lr"):
        simulate(SVRS(solver_lr=1e9, dissimilarity=1e-9), Quadratic(), 500, clients=3)


# ---- HideNseek -----------------------------------------------------------------------------------------


def classes(*widths: int, bias: bool = True) -> fedsim.Classification:
    """Random examples of two classes, for an MLP with layers of these widths in double precision."""
    layers = [each for pair in pairwise(widths) for each in (nn.ReLU(), nn.Linear(*pair, bias=bias))]
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(60, widths[0])), np.arange(60) % widths[-1]
    torch.manual_seed(0)
    return fedsim.Classification((x, y), nn.Sequential(*layers[1:]).double(), fedsim.data.Iid(), validation=0.0)


def test_scores_are_conserved_from_layer_to_layer_and_iterations_empty_none() -> None:
    problem = classes(4, 100, 100, 2, bias=False)
    problem.prepare(1, Randomness(0))
    fed: Any = SimpleNamespace(model=problem.initial(), layout=problem.layout, network=problem.network)
    first, second, third = (each.abs().numpy() for each in problem.layout.split(fed.model).values())
    scores = [each.numpy() for each in problem.layout.split(synaptic_flow(fed, fed.model)).values()]
    after = [np.ones(2) @ third @ second, np.ones(2) @ third, np.ones(2)]  # derivatives by the outputs of the layers
    before = [np.ones(4), first.sum(axis=1), second @ first.sum(axis=1)]
    for w, d, x, score in zip((first, second, third), after, before, scores, strict=True):
        np.testing.assert_allclose(score, w * np.outer(d, x), rtol=1e-12)
        assert score.sum() == pytest.approx(scores[0].sum(), rel=1e-12)

    positions = prune(fed, 0.01, iterations=100)
    assert len(positions) == 106  # of 400 + 10,000 + 200 weights
    mask = torch.zeros(problem.layout.size).index_fill(0, positions, 1)
    assert all(each.any() for each in problem.layout.split(mask).values())
    with pytest.raises(fedsim.ConfigError, match=r"^strategy\.density=0\.01: keeps no path from the inputs"):
        simulate(HideNseek(density=0.01, iterations=1), classes(4, 100, 100, 2, bias=False), 1)


def test_rounds_of_hidenseek_are_those_of_its_file() -> None:
    """Two rounds with all examples in each step, computed with numpy."""
    problem, strategy = classes(6, 5, 3), HideNseek(LocalSGD(lr=0.5, steps=4, batch_size=None), 0.4, 7)
    run = simulate(strategy, problem, 2, clients=4)
    w1, b1, w2, b2 = (each.numpy() for each in problem.layout.split(problem.initial()).values())
    m1, m2 = np.ones_like(w1), np.ones_like(w2)
    for j in range(1, 8):
        p1, p2 = abs(w1 * m1), abs(w2 * m2)
        s1, s2 = p1 * p2.sum(axis=0)[:, None], p2 * (p1.sum(axis=1) + abs(b1))
        limit = np.sort(np.append(s1, s2))[-round(0.4 ** (j / 7) * 45)]
        m1, m2 = m1 * (s1 >= limit), m2 * (s2 >= limit)
    sizes = [mask * np.sqrt(2 * len(mask) / mask.sum()) for mask in (m1, m2)]
    means = [np.where(w < 0, -1.0, 1.0) for w in (w1, w2)]
    for _ in range(2):
        votes: list[Any] = []
        for client in range(4):
            x, y = (each.numpy() for each in problem.examples(client))
            v = [size * mean for size, mean in zip(sizes, means, strict=True)]
            for _ in range(4):
                u1, u2 = (size * np.where(each < 0, -1, 1) for size, each in zip(sizes, v, strict=True))
                hidden = np.maximum(x @ u1.T + b1, 0)
                outputs = np.exp(hidden @ u2.T + b2)
                error = (outputs / outputs.sum(axis=1, keepdims=True) - np.eye(3)[y]) / len(y)
                g1, g2 = ((error @ u2) * (hidden > 0)).T @ x, error.T @ hidden
                v = [v[0] - 0.5 * g1 * m1, v[1] - 0.5 * g2 * m2]
            votes.append([np.where(each < 0, -1, 1) for each in v])
        means = [np.average(each, axis=0, weights=problem.samples) for each in zip(*votes, strict=True)]
    expected = sizes[0] * means[0], b1, sizes[1] * means[1], b2  # biases keep their values
    for got, each in zip(run.model.values(), expected, strict=True):
        np.testing.assert_allclose(got.numpy(), each, rtol=0, atol=1e-12)
    assert any((abs(mean) < 1)[mask > 0].any() for mean, mask in zip(means, (m1, m2), strict=True))
    sizes = run.events[run.events.outcome == "applied"].groupby("version")[["down_bytes", "up_bytes"]].max()
    assert sizes.to_numpy().tolist() == [[18 * 8 + 6, 3], [18 * 8, 3]]  # M has 45 bits, the signs 18


def test_signs_teach_a_pruned_network_and_each_client_its_own(tmp_path: Path) -> None:
    untrained: list[float] = []

    def observe(sim: Any) -> None:
        if not untrained:
            untrained.append(sim.problem.evaluate(sim.strategy.start_model)["accuracy"])

    small = ["model.hidden=32", "clients=6", "cohort=6", "rounds=6", "eval_every=6", "strategy.iterations=10"]
    own = ["local.steps=20", "local.keep_model=true", "problem.client_test=0.2", "client_eval_every=6"]
    last = run("hidenseek", *small, *own, out=tmp_path / "run", observer=observe).metrics.iloc[-1]
    assert last.accuracy > untrained[0] + 0.3
    assert last.own_client_accuracy > last.client_accuracy + 0.05


# ---- all of them ---------------------------------------------------------------------------------------

SETTINGS = {
    "onebit_adam": ["strategy.lr=0.003", "strategy.warm_up=30"],
    "spiderboost": ["strategy.lr=0.15", "strategy.noise=0.001", "strategy.bound=5"],
    "hyperfl": ["model.hidden=16", "model.units=16", "model.embedding=8", "clients=4"],
    "hidenseek": ["strategy.iterations=10"],
    "m_sgc": ["strategy.lr=1", "compute=bursty"],
    "sr_sgc": ["strategy.lr=1", "compute=bursty"],
    "gc": ["strategy.lr=1", "compute=bursty"],
}
ROUNDS = {"hidenseek": 15, "hyperfl": 6, "m_sgc": 20, "sr_sgc": 20, "gc": 20}
SLOW = {"m_sgc", "sr_sgc", "gc", "hidenseek", "hyperfl"}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.slow) if name in SLOW else name for name in SETTINGS]
)
def test_it_learns_pictures_and_resumes_to_the_same_bits(name: str, tmp_path: Path) -> None:
    model = [] if name == "hyperfl" else ["model=logistic"]
    rounds = ROUNDS.get(name, 50)
    small = [*model, "clients=8", "cohort=8", f"rounds={rounds}", f"eval_every={rounds}", *SETTINGS[name]]

    def once(out: Path, **more: Any) -> fedsim.Run:
        return run(name, *small, out=out, **more)

    whole = once(tmp_path / "whole")
    assert whole.metrics.accuracy.iloc[0] < 0.3
    assert whole.metrics.accuracy.iloc[-1] > 0.6
    resumed = interrupted(once, tmp_path / "parts", lambda sim: sim.round == rounds // 2)
    assert hashes(resumed) == hashes(whole)


@pytest.mark.parametrize("method", [Masha1, Masha2, AccSVRS])
def test_methods_of_many_steps_resume_to_the_same_bits(method: type[fedsim.Strategy], tmp_path: Path) -> None:
    def solve(**more: Any) -> fedsim.Run:
        problem, stop = Bilinear(dimension=5), Stop(rounds=30)
        return fedsim.simulate(method(), problem, stop=stop, clients=4, cohort=4, **more)

    assert hashes(interrupted(solve, tmp_path, lambda sim: sim.round == 20)) == hashes(solve())


def test_every_special_method_is_here() -> None:
    in_other_files = {
        "dadao",
        "fedpe",
        "fedpg",
        "sapo",
        "fedit",
        "ffa_lora",
        "flora",
        "fedex_lora",
        "one_byte",
        "slim_kl",
    } | {
        "fedzo",
        "fzoos",
        "moon",
        "fedlc",
    }
    assert {"masha1", "masha2", "svrs", "accsvrs", *SETTINGS} | in_other_files == SPECIAL


@pytest.mark.parametrize("name", ["masha1", "masha2", "onebit_adam", "one_byte"])
def test_clients_that_follow_the_model_must_be_there(name: str, tmp_path: Path) -> None:
    for devices, line in (
        ("availability=markov", "availability=Markov: must be always"),
        ("faults=dropout", "faults.dropout=0.1: must be 0"),
    ):
        with pytest.raises(fedsim.ConfigError, match=f"^{line}, the clients of"):
            run(name, "problem=quadratic", devices, out=tmp_path / "run")
        assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_hyperfl_is_stable_with_its_defaults(tmp_path: Path) -> None:
    done = run("hyperfl", "clients=10", "cohort=10", "rounds=1", "local.steps=20", out=tmp_path / "run")
    assert (done.events.outcome == "rejected").sum() == 0
    assert done.metrics.accuracy.iloc[-1] > 0.5


def test_only_the_network_of_hyperfl_travels(tmp_path: Path) -> None:
    done = run("hyperfl", "clients=4", "cohort=4", "rounds=1", *SETTINGS["hyperfl"], out=tmp_path / "run")
    made = 16 * (28 * 28 + 1)
    network = (8 + 1) * 16 + (16 + 1) * made
    assert set(done.events[done.events.outcome == "applied"].up_bytes) == {4 * network}
