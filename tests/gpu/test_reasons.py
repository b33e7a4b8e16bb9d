"""``run.log`` says why a GPU trains clients one by one."""

from __future__ import annotations

import pytest
import torch
from support.graph_problems import TOKENS, Recurrent, cnn, pool_on, problem_of, trained
from torch import Tensor, nn


class Centring(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x - x.mean(0) if self.training else x


class Reading(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x / x.abs().max().item() if self.training else x


NOT_STACKED = {
    "the model has a recurrent layer": lambda: problem_of(Recurrent(), TOKENS),
    "it cannot run the model or the loss": lambda: problem_of(cnn(Reading())),
    "the examples of a batch affect each other": lambda: problem_of(cnn(Centring())),
    "the model draws random numbers, as dropout does": lambda: problem_of(cnn(nn.Dropout())),
    "the model changes its buffers, as BatchNorm does": lambda: problem_of(cnn(nn.BatchNorm2d(4))),
    "of data.augment": lambda: problem_of(cnn(), augment=["flip"]),
    "of problem.micro_batch": lambda: problem_of(cnn(), micro_batch=2),
    "the loss does not return one number for each example": lambda: problem_of(cnn(), loss=nn.CrossEntropyLoss()),
}


@pytest.mark.parametrize("reason", NOT_STACKED)
def test_the_log_has_the_reason_against_vmap_and_not_that_against_the_kernel(reason: str, device: torch.device) -> None:
    pool = pool_on(device, graphs=False)
    trained(NOT_STACKED[reason], pool, steps=3)
    assert pool.how_trained.split("; ")[:2] == ["one by one, by torch", f"without vmap, because {reason}"]
