"""Just One Byte: its bytes, and the copies of the model that they keep equal."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from support.every_strategy import run as run_strategy

import fedsim
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.strategies.one_byte import OneByte, directions, from_bytes, to_bytes


def test_a_byte_has_a_sign_and_seven_bits_of_a_logarithm() -> None:
    codes = torch.tensor([code for code in range(256) if code % 128 or not code], dtype=torch.uint8)
    assert torch.equal(to_bytes(from_bytes(codes)), codes)
    slopes = torch.from_numpy(np.geomspace(0.02, 50, 999))
    for sign in (1, -1):
        assert (from_bytes(to_bytes(sign * slopes)) / (sign * slopes) - 1).abs().max() <= 0.032
    assert from_bytes(to_bytes(torch.tensor([1e-9, -1e9]))).tolist() == pytest.approx(
        [np.exp(-63 / 16), -np.exp(63 / 16)]
    )


class Copies(OneByte):
    """Every machine computes its own copy of the model, from its own bytes and those that have arrived."""

    def start(self, fed: fedsim.Federation) -> None:
        self.copies = [fed.model for _ in range(fed.clients)]
        self.known: list[dict[int, torch.Tensor]] = [{} for _ in self.copies]

    def on_reply(self, fed: fedsim.Federation, reply: fedsim.Reply) -> None:
        super().on_reply(fed, reply)
        self.known[reply.client][reply.client] = reply["bytes"]

    def on_message(self, fed: fedsim.Federation, src: int, dst: int, payload: Any, tag: Any) -> None:
        super().on_message(fed, src, dst, payload, tag)
        self.known[dst][src] = payload["bytes"]

    def gradient(self, fed: fedsim.Federation, sent: Any) -> torch.Tensor:
        for machine, known in enumerate(self.known):
            self.copies[machine] = self.copies[machine] - self.lr * super().gradient(fed, known)
        return super().gradient(fed, sent)


def test_copies_of_the_model_stay_equal_with_a_byte_per_direction(tmp_path: Path) -> None:
    clients, tried, rounds, problem = 3, 5, 8, fedsim.Quadratic(dimension=6)
    strategies: list[Copies] = []

    def solve(**more: Any) -> fedsim.Run:
        strategies.append(Copies(lr=0.1, directions=tried))
        return fedsim.simulate(
            strategies[-1], problem, stop=fedsim.Stop(rounds=rounds), clients=clients, eval_every=0, **more
        )

    run = solve()
    x = np.zeros(6)
    for t in range(rounds):
        step = np.zeros(6)
        for i in range(clients):
            stream = directions(Randomness(0)("strategy: directions", i, t).torch_seed(), torch.zeros(6).double())
            for z in [next(stream).numpy() for _ in range(tried)]:
                slope = z @ (problem.curvature[i] * (x - problem.centres[i]))  # what differences give on a quadratic
                p = np.clip(np.round(16 * np.log(abs(slope))), -63, 63)
                step += np.sign(slope) * np.exp(p / 16) * z
        x = x - 0.1 * step / (clients * tried)
    np.testing.assert_allclose(run.model["x"].numpy(), x, rtol=0, atol=1e-12)
    assert all(torch.equal(copy, run.model["x"]) for copy in strategies[0].copies)
    assert len(run.links) == rounds * clients * (clients - 1)
    assert set(run.links.bytes) == {tried}
    assert run.summary["up_bytes"] == run.links.bytes.sum()
    assert hashes(interrupted(solve, tmp_path, lambda sim: sim.round == 5)) == hashes(run)


def test_one_byte_rejects_a_batch_size_without_effect(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"^strategy\.batch_size=3: has no effect because this problem has no mini-"):
        run_strategy("one_byte", "problem=quadratic", "clients=2", "strategy.batch_size=3", out=tmp_path / "run")


def test_one_byte_learns_pictures(tmp_path: Path) -> None:
    small = ["model=logistic", "clients=5", "rounds=20", "eval_every=20", "strategy.lr=0.03"]
    assert run_strategy("one_byte", *small, out=tmp_path / "run").metrics.accuracy.iloc[-1] > 0.5
