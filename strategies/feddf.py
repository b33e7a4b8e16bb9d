"""FedDF: ensemble distillation at the server (Lin, Kong, Stich, Jaggi 2020, arXiv 2006.07242).

Symbols     x_a: the global model of architecture a; S: the clients whose updates have arrived in this round, S_a those
            with architecture a; n_k: examples of client k; f(x, d): the logits of the model x for the examples d;
            d_a: number of parameters of architecture a
Objective   none in common: the server fits each x_a to the ensemble of the clients' models
Client k    as in FedAvg, from the global model of its architecture; sends its model x_k
Server      x_a <- sum_{k in S_a} w_k x_k, w_k = n_k / sum_{j in S_a} n_j (``samples``) or 1 / |S_a| (``uniform``); x_a
            stays if S_a is empty. Then for each a, ``steps`` steps of Adam on batches d of the server's examples on
            KL( softmax(mean_{k in S} f(x_k, d)) || softmax(f(x_a, d)) ). No label is read.
State       none on clients, sum_a d_a on the server
Traffic     d_a down, d_a up per client and round
Defaults    Adam with the learning rate 0.001, annealed by a cosine in each round, as in the authors' code
            (github.com/epfml/federated-learning-public-code). Sample weights, as in FedAvg; their code weights clients
            equally, which is ``weighting=uniform``. Batches of 128; their code takes the clients' batch size.
Departures  The authors make up to 10,000 steps, and stop early by a validation set. Here the server never sees
            validation examples, so the number of steps is fixed. Their code clips gradients to the norm 5. Here x_a is
            in evaluation mode, so its BatchNorm statistics stay the mean of its clients'; their code begins with
            those of the last client, and trains x_a in training mode.

With steps = 0 this is FedAvg within each architecture.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import kl_div
from typing_extensions import override

from fedsim import (
    ConfigError,
    Federation,
    LocalSGD,
    Reply,
    Round,
    Synchronous,
    check_choice,
    check_int,
    check_number,
    reply_weights,
    weighted_sum,
)


class FedDF(Synchronous):
    """FedAvg whose server trains each global model further on the mean logits of all clients' models.

    Args:
        steps: steps of distillation in each round, on the examples of ``problem.server_examples``; 0 only averages.
        lr: learning rate of Adam at the server.
        server_batch_size: examples of the server in a step.
        weighting: weights of the clients' models in their average: samples or uniform.
    """

    takes_architectures = True
    no_server_reason = "trains the global model by its own steps of Adam"
    no_aggregator_reason = "learns from the model of each client"
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        steps: int = 100,
        lr: float = 0.001,
        server_batch_size: int = 128,
        weighting: str = "samples",
        round: Round | None = None,
    ) -> None:
        super().__init__(local, round)
        self.jobs["train"] = self.jobs["train"].replace(uploads="model")  # a teacher needs its running statistics
        self.steps = check_int("steps", steps, maximum=10**6)
        self.lr = check_number("lr", lr, above=0)
        self.server_batch_size = check_int("server_batch_size", server_batch_size, minimum=1)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        return {"problem.server_examples": 0.1}

    @override
    def unused_settings(self) -> dict[str, str]:
        unused = () if self.steps else ("strategy.lr", "strategy.server_batch_size")
        return super().unused_settings() | dict.fromkeys(unused, "with strategy.steps=0")

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        if self.steps and not fed.server_examples.has_class_scores:
            raise ConfigError("problem: FedDF needs a logit for each class; take classification with cross_entropy")

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return the x_a of all architectures in one vector."""
        x = fed.model
        for a, part in enumerate(fed.architectures):
            if own := [reply for reply in replies if fed.architecture_of[reply.client] == a]:
                changes = [reply["model"][part] - x[part] for reply in own]
                x[part] += weighted_sum(changes, reply_weights(own, self.weighting))
        if self.steps:
            rows, batches = self.draw_batches(fed)
            teacher = self.mean_logits(fed, replies, rows).log_softmax(-1)
            for a, part in enumerate(fed.architectures):
                x[part] = self.distil(fed, a, x[part], rows[batches], teacher[batches])
        return x

    def draw_batches(self, fed: Federation) -> tuple[Tensor, Tensor]:
        """Return the server's examples of this round, and the batches ``[steps, size]`` as positions among them."""
        count = len(fed.server_examples)
        size = min(self.server_batch_size, count)
        passes = range(math.ceil(self.steps * size / count))
        order = torch.cat([torch.from_numpy(fed.rng("batches", fed.version, n).permutation(count)) for n in passes])
        rows, positions = torch.unique(order[: self.steps * size], return_inverse=True)
        return rows, positions.view(self.steps, size)

    def mean_logits(self, fed: Federation, replies: Sequence[Reply], rows: Tensor) -> Tensor:
        """Return mean_k f(x_k, d) for the examples ``rows``."""
        models = ((reply["model"], fed.architecture_of.item(reply.client)) for reply in replies)
        logits = [fed.server_examples.outputs(x_k[fed.architectures[a]], rows, a) for x_k, a in models]
        return torch.stack(logits).float().mean(dim=0)

    def distil(self, fed: Federation, a: int, x_a: Tensor, batches: Tensor, teacher: Tensor) -> Tensor:
        """Return x_a after a step for each batch, given the teacher's log-probabilities for these batches."""
        teacher = teacher.to(fed.server_examples.device)
        x_a = x_a.to(teacher.device, torch.promote_types(x_a.dtype, torch.float32), copy=True).requires_grad_()
        adam = torch.optim.Adam([x_a], self.lr)
        for step, (rows, target) in enumerate(zip(batches, teacher, strict=True)):
            adam.param_groups[0]["lr"] = self.lr * (1 + math.cos(math.pi * step / self.steps)) / 2
            student = fed.server_examples.outputs(x_a, rows, a).float().log_softmax(-1)
            adam.zero_grad()
            torch.autograd.backward(kl_div(student, target, reduction="batchmean", log_target=True))
            adam.step()
        return x_a.detach().to(fed.layout.device, fed.layout.dtype)
