"""Questions with right answers, for methods that learn from rewards."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from typing_extensions import override

from fedsim.core.checks import check_int
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.problems.base import Problem


class Questions(Problem):
    """A policy answers questions by one token each. Its reward is 1 for the right answer, and 0 for all others.

    The answer to question ``q`` is the token ``a`` with probability ``softmax(x_q)_a``, for a table ``x [questions,
    tokens]``. Every client has all questions as its examples, and ``f_i(x)`` is the mean probability of a wrong answer.

    Attributes:
        right_answers: the right answer to each question, ``[questions]``.

    Args:
        questions: number of questions.
        tokens: number of different answers.
    """

    target_metric = ("reward", "above")

    def __init__(self, questions: int = 6, tokens: int = 12) -> None:
        self.questions = check_int("questions", questions, minimum=1, maximum=10**6)
        self.tokens = check_int("tokens", tokens, minimum=2, maximum=10**6)
        self.layout = Layout(("logits",), ((self.questions, self.tokens),), torch.float64)

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self.clients, self.samples = clients, np.full(clients, self.questions, dtype=np.int64)
        self.right_answers = torch.from_numpy(randomness("right answers").integers(self.tokens, self.questions))

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        question = torch.arange(self.questions) if batch is None else batch
        policy = x.view(self.questions, self.tokens)[question].softmax(1)
        right = functional.one_hot(self.right_answers[question], self.tokens)
        change = (policy - right) * (policy * right).sum(1, keepdim=True) / len(question)
        return x.new_zeros(self.questions, self.tokens).index_add_(0, question, change).flatten()

    @override
    def example_losses(self, x: Tensor, client: int, batch: Tensor | None = None) -> Tensor:
        question = torch.arange(self.questions) if batch is None else batch
        policy = x.view(self.questions, self.tokens)[question].softmax(1)
        return 1 - policy.gather(1, self.right_answers[question, None])[:, 0]

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        """``reward``, the mean probability of the right answer."""
        return {"reward": 1 - float(self.example_losses(x, 0).mean())}
