"""SAPO: its gradient against the paper's formulas, whole rounds against a loop in numpy, and what travels."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from support.every_strategy import run

import fedsim
from fedsim import ConfigError, LocalSGD, Stop
from fedsim.problems.convex import Questions
from fedsim.strategies.sapo import SAPO, PolicySteps, advantages
from fedsim.topology import Full

PEERS, QUESTIONS, TOKENS = 4, 6, 12


def test_the_gradient_is_that_of_the_clipped_objective() -> None:
    groups = torch.tensor([[[0, 0, 0, 1, 1, 2]]])  # a question, its right answer, and four answers
    assert advantages(groups).flatten().tolist() == pytest.approx([1.5, -0.5, -0.5, -0.5], abs=1e-7)
    assert not advantages(torch.tensor([[5, 3, 3, 3, 3], [5, 3, 2, 2, 1]])).any()
    rule, start = PolicySteps(), torch.tensor([[0.3, -1.0, 0.5]], dtype=torch.float64)
    rule.right_answers, rule.groups, rule.advantage = (
        torch.tensor([0]),
        groups,
        torch.tensor([[[1.5, -0.5, -0.5, -0.5]]]),
    )
    rule.log_start = rule.log_probability(start)
    found = rule.direction(None, start, None)  # type: ignore[arg-type]
    np.testing.assert_allclose(-found[0], [0.375, -0.25, -0.125], atol=1e-15)
    # Now the right answer is 1.28 times as probable as at the start, or more, and the last less than 0.8 times.
    x = start + torch.tensor([[1.0, 0.0, -0.2]])
    policy, ratio = x[0].softmax(0), x[0].softmax(0) / start[0].softmax(0)
    assert ratio[0] > 1.28
    assert ratio[2] < 0.8
    kept = torch.zeros(3, dtype=torch.float64) if ratio[1] < 0.8 else 2 * -0.5 * ratio[1] * (torch.eye(3)[1] - policy)
    found = rule.direction(None, x, None)  # type: ignore[arg-type]
    np.testing.assert_allclose(-found[0], kept / 4, atol=1e-15)


class Recorded(SAPO):
    """Stores the groups on which each task trains."""

    def start(self, fed: fedsim.Federation) -> None:
        super().start(fed)
        self.first, self.trained = self.models.clone().numpy(), []
        self.sent: dict[int, np.ndarray] = {}

    def message(self, fed: fedsim.Federation, task: fedsim.Task) -> Mapping[str, torch.Tensor]:
        message = super().message(fed, task)
        self.sent[task.id] = message["groups"].numpy().copy()
        return message

    def on_reply(self, fed: fedsim.Federation, reply: fedsim.Reply) -> None:
        super().on_reply(fed, reply)
        own = reply["groups"].numpy().copy()
        self.trained.append((reply.client, own, self.sent[reply.task.id]))


def test_rounds_are_those_of_the_paper() -> None:
    strategy, problem, rounds = Recorded(LocalSGD(lr=1.0), Full(), own=3, foreign=2, handicap=1.0), Questions(), 8
    done = fedsim.simulate(strategy, problem, stop=Stop(rounds=rounds), clients=PEERS, eval_every=rounds)
    right = problem.right_answers.numpy()
    x = np.zeros((PEERS, QUESTIONS, TOKENS))
    for peer in range(PEERS):
        for question in range(QUESTIONS):
            x[peer, question, right[question]] = 0 if question % PEERS == peer else -1
    np.testing.assert_array_equal(strategy.first, x.reshape(PEERS, -1))
    answered: list[list[Any]] = [[] for _ in range(PEERS)]
    foreign_groups = 0
    for peer, own, foreign in strategy.trained:
        gradient = np.zeros((QUESTIONS, TOKENS))
        for question, checked, *answers in (*own[:3], *foreign):
            reward = (np.array(answers) == checked).astype(float)
            policy = np.exp(x[peer, question]) / np.exp(x[peer, question]).sum()
            for answer, r in zip(answers, reward, strict=True):
                a = (r - reward.mean()) / (reward.std(ddof=1) + 1e-8)
                gradient[question] += a * (np.eye(TOKENS)[answer] - policy) / (5 * 8)
        assert (own[:, 1] == right[own[:, 0]]).all()
        for group in foreign[foreign.any(axis=1)]:
            assert any((group == each).all() for other in range(PEERS) if other != peer for each in answered[other])
            foreign_groups += 1
        x[peer] += gradient
        answered[peer].extend(own)
    assert len(strategy.trained) == PEERS * rounds
    assert foreign_groups > 20
    np.testing.assert_allclose(strategy.models.numpy(), x.reshape(PEERS, -1), atol=1e-13)
    probability = np.exp(x) / np.exp(x).sum(axis=-1, keepdims=True)
    reward = probability[:, np.arange(QUESTIONS), right].mean()
    assert done.metrics.nodes_reward.iloc[-1] == pytest.approx(reward, abs=1e-12)
    # Every peer sends 5 groups of 8 answers with the question and the right answer to 3 others, 4 bytes each.
    assert set(done.links.bytes[done.links.arrived.notna()]) == {5 * (8 + 2) * 4}
    assert len(done.links) == rounds * PEERS * (PEERS - 1)
    assert not done.events[["down_bytes", "up_bytes"]].any(axis=None)


def test_answers_come_from_the_policy() -> None:
    strategy = Recorded(LocalSGD(lr=0.0), own=2, foreign=0, answers=20_000, handicap=2.0)
    fedsim.simulate(strategy, Questions(tokens=3), stop=Stop(rounds=1), clients=2, eval_every=0)
    for peer, groups, _ in strategy.trained[:2]:
        for question, _, *answers in groups:
            policy = np.exp(strategy.first[peer].reshape(-1, 3)[question])
            frequency = np.bincount(answers, minlength=3) / len(answers)
            np.testing.assert_allclose(frequency, policy / policy.sum(), atol=0.015)


def test_the_gradient_of_the_questions_is_that_of_their_losses() -> None:
    problem = Questions(questions=4, tokens=3)
    problem.prepare(2, fedsim.core.randomness.Randomness(0))
    x = torch.from_numpy(np.random.default_rng(0).normal(size=12)).requires_grad_()
    for batch in (None, torch.tensor([2, 0])):
        (expected,) = torch.autograd.grad(problem.example_losses(x, 1, batch).mean(), x)
        torch.testing.assert_close(problem.gradient(x.detach(), 1, batch, 0), expected, rtol=1e-12, atol=1e-15)


SMALL = ["problem=questions", "clients=4", "rounds=6", "eval_every=6", "local.lr=1", "strategy.handicap=0"]


def test_it_resumes_to_the_same_bits_while_peers_come_and_go(tmp_path: Path) -> None:
    lively = ["availability=markov", "availability.online_time=2", "availability.offline_time=1", "faults=dropout"]

    def once(out: Path, **more: Any) -> fedsim.Run:
        return run("sapo", *SMALL, *lively, "network=mobile", "topology=random", out=out, **more)

    whole = once(tmp_path / "whole")
    assert whole.metrics.nodes_reward.iloc[-1] > whole.metrics.nodes_reward.iloc[0]
    assert hashes(interrupted(once, tmp_path / "parts", lambda sim: sim.round == 3)) == hashes(whole)


@pytest.mark.parametrize(
    ("setting", "line"),
    [
        (
            "problem=quadratic",
            "problem: SAPO needs questions with right answers; take problem=questions clients=4 local.lr=10",
        ),
        ("compression=topk", "compression=topk: has no effect because peers send answers, not models; leave it out"),
        ("local.batch_size=3", "local.batch_size=3: has no effect because a step uses all answers; leave it out"),
        ("server=adam", "server=adam: SAPO has no server; leave it plain"),
        (
            "local=curriculum",
            "local._target_=fedsim.local_rules.curriculum.Curriculum: overrides make_steps, which this strategy "
            "replaces; take local=sgd",
        ),
        ("strategy.answers=1", "strategy.answers=1: must be a whole number from 2 to 100000"),
        ("strategy.own=1000000000000", "strategy.own=1000000000000: must be a whole number from 1 to 1000"),
        ("strategy.foreign=1000000000000", "strategy.foreign=1000000000000: must be a whole number from 0 to 1000"),
    ],
)
def test_what_would_have_no_effect_is_rejected(setting: str, line: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        run("sapo", *SMALL, setting, out=tmp_path / "run")
    assert str(caught.value) == line


def test_peers_need_the_answers_of_others() -> None:
    """Alone, they only learn the quarter of the questions that they are good at."""
    rewards = []
    for foreign, rounds in ((0, 100), (3, 200)):
        strategy = SAPO(LocalSGD(lr=1.0), Full(), own=4 - foreign, foreign=foreign)
        done = fedsim.simulate(strategy, Questions(), stop=Stop(rounds=rounds), clients=PEERS, eval_every=rounds)
        rewards.append(done.metrics.nodes_reward.iloc[-1])
    assert rewards[0] < 0.26
    assert rewards[1] > 0.6
