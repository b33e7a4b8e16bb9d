"""Federated methods in plain PyTorch, as an experienced user writes them for a GPU.

Clients train one after another with ``torch.optim``. Data, models and states stay on the device, all tensors of a model
are changed by one call, and no step waits for the device. A loop is told the tasks of each round, so that it does the
same work as fedsim. All updates have equal weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from typing_extensions import override

from experiments.benchmarks.gpu.batches import Batches, Inputs
from experiments.benchmarks.plain import add_to


class Task(NamedTuple):
    """The local training of one client in one round."""

    client: int
    steps: int
    lr: float


@dataclass(frozen=True)
class Rule:
    """The settings of a local step.

    Attributes:
        weight_decay: factor of the weights that is added to the gradient.
        clip: largest norm of the gradient; None for no limit.
        ascent: length of SAM's step uphill; 0 for plain SGD.
    """

    weight_decay: float = 0.0
    clip: float | None = None
    ascent: float = 0.0


def trained_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the tensors that a server averages: the parameters that are not frozen, and the running statistics."""
    parameters = {name: each.detach() for name, each in module.named_parameters() if each.requires_grad}
    return parameters | {name: each for name, each in module.named_buffers() if ".running_" in name}


class FedAvgLoop:
    """FedAvg, and with ``rule.ascent`` FedSAM.

    Attributes:
        weights: the :func:`trained_tensors` of the module, which each task overwrites.
        model: the global model, in the same shapes.
    """

    def __init__(self, module: nn.Module, batches: Batches, rule: Rule) -> None:
        self.module, self.batches, self.rule = module.to(batches.device).train(), batches, rule
        self.clients = len(batches.rows)
        self.parameters = [each for each in module.parameters() if each.requires_grad]
        self.optimizer = torch.optim.SGD(self.parameters, weight_decay=rule.weight_decay)
        self.weights = list(trained_tensors(module).values())
        self.model = [each.clone() for each in self.weights]

    def round(self, tasks: Sequence[Task]) -> None:
        """Train the tasks, and make the server's step."""
        self.model = self.mean_of_trained(tasks)

    def mean_of_trained(self, tasks: Sequence[Task]) -> list[Tensor]:
        """Train each task from the global model, and return the mean of the results."""
        mean = self.zeros()
        for task in tasks:
            self.train(task, self.model)
            add_to(mean, self.weights, 1 / len(tasks))
        return mean

    def train(self, task: Task, start: list[Tensor]) -> None:
        """Make the steps of a task from ``start``. The result is in ``weights``."""
        torch._foreach_copy_(self.weights, start)
        self.optimizer.param_groups[0]["lr"] = task.lr
        for inputs, labels in self.batches.of(task.client, task.steps):
            gradients = self._backward(inputs, labels)
            if self.rule.ascent:
                gradients = self._backward_uphill(gradients, inputs, labels)
            self.correct(task, gradients)
            self.optimizer.step()

    def correct(self, task: Task, gradients: list[Tensor]) -> None:
        """Change the gradients of a step in place."""
        if self.rule.clip is not None:
            nn.utils.clip_grad_norm_(self.parameters, self.rule.clip)

    def zeros(self) -> list[Tensor]:
        """Return zeros in the shapes of the model."""
        return [torch.zeros_like(each) for each in self.weights]

    def views(self, vector: Tensor) -> list[Tensor]:
        """Return the parts of a vector ``[d]`` in the shapes of the model."""
        parts = vector.split([each.numel() for each in self.weights])
        return [part.view_as(each) for part, each in zip(parts, self.weights, strict=True)]

    def for_each_client(self, tensors: list[Tensor]) -> Tensor:
        """Return a matrix ``[clients, d]`` with a copy of these tensors in each row."""
        return nn.utils.parameters_to_vector(tensors).repeat(self.clients, 1)

    def _backward(self, inputs: Inputs, labels: Tensor) -> list[Tensor]:
        self.optimizer.zero_grad()
        if isinstance(inputs, Tensor):
            logits = self.module(inputs)
        else:
            logits = self.module(**inputs).logits
        functional.cross_entropy(logits, labels).backward()
        return [each.grad for each in self.parameters if each.grad is not None]

    def _backward_uphill(self, gradients: list[Tensor], inputs: Inputs, labels: Tensor) -> list[Tensor]:
        torch._foreach_div_(gradients, nn.utils.get_total_norm(gradients) + 1e-12)
        add_to(self.weights, gradients, self.rule.ascent)
        uphill = self._backward(inputs, labels)
        add_to(self.weights, gradients, -self.rule.ascent)
        return uphill


class ScaffoldMomentumLoop(FedAvgLoop):
    """SCAFFOLD-M, with steps along ``beta (g - c_i + c) + (1 - beta) momentum``. Weight decay is part of ``g``."""

    def __init__(self, module: nn.Module, batches: Batches, rule: Rule, beta: float) -> None:
        super().__init__(module, batches, rule)
        self.optimizer.param_groups[0]["weight_decay"] = 0
        self.beta = beta
        self.controls = [self.views(row) for row in self.for_each_client(self.zeros())]
        self.control, self.message, self.gradient_sum = self.zeros(), self.zeros(), self.zeros()
        self.shift: list[Tensor] = []

    @override
    def round(self, tasks: Sequence[Task]) -> None:
        before = self.model
        super().round(tasks)
        distance = tasks[0].lr * sum(task.steps for task in tasks) / len(tasks)
        self.message = list(torch._foreach_mul(self.control, self.beta))
        add_to(self.message, list(torch._foreach_sub(before, self.model)), (1 - self.beta) / distance)

    @override
    def train(self, task: Task, start: list[Tensor]) -> None:
        own = self.controls[task.client]
        self.shift = list(torch._foreach_sub(self.message, own, alpha=self.beta))
        torch._foreach_zero_(self.gradient_sum)
        super().train(task, start)
        torch._foreach_div_(self.gradient_sum, task.steps)
        add_to(self.control, list(torch._foreach_sub(self.gradient_sum, own)), 1 / self.clients)
        torch._foreach_copy_(own, self.gradient_sum)

    @override
    def correct(self, task: Task, gradients: list[Tensor]) -> None:
        add_to(gradients, self.weights, self.rule.weight_decay)
        add_to(self.gradient_sum, gradients)
        torch._foreach_mul_(gradients, self.beta)
        add_to(gradients, self.shift)
        super().correct(task, gradients)


class FedAdmmLoop(FedAvgLoop):
    """FedADMM, with steps along ``g + y_i + rho (w - theta)``. ``theta`` is the mean of all ``w_i + y_i / rho``."""

    def __init__(self, module: nn.Module, batches: Batches, rule: Rule, rho: float) -> None:
        super().__init__(module, batches, rule)
        self.rho = rho
        self.duals = [self.views(row) for row in self.for_each_client(self.zeros())]
        self.terms = [self.views(row) for row in self.for_each_client(self.model)]
        """``w_i + y_i / rho`` of each client."""

    @override
    def round(self, tasks: Sequence[Task]) -> None:
        change = self.zeros()
        for task in tasks:
            dual, term = self.duals[task.client], self.terms[task.client]
            self.train(task, self.model)
            add_to(dual, list(torch._foreach_sub(self.weights, self.model)), self.rho)
            add_to(self.weights, dual, 1 / self.rho)
            add_to(change, list(torch._foreach_sub(self.weights, term)))
            torch._foreach_copy_(term, self.weights)
        add_to(self.model, change, 1 / self.clients)

    @override
    def correct(self, task: Task, gradients: list[Tensor]) -> None:
        add_to(gradients, self.duals[task.client])
        super().correct(task, gradients)
        add_to(gradients, self.weights, self.rho)
        add_to(gradients, self.model, -self.rho)


class GossipLoop(FedAvgLoop):
    """DFedSAM-MGS on the full graph: the drawn peers train their own models, and mix them ``gossip`` times.

    All gossip steps are one product with a power of the mixing matrix. ``model`` is the mean of all peers.
    """

    def __init__(self, module: nn.Module, batches: Batches, rule: Rule, gossip: int) -> None:
        super().__init__(module, batches, rule)
        self.gossip = gossip
        self.stack = self.for_each_client(self.model)
        self.peers = [self.views(row) for row in self.stack]

    @override
    def round(self, tasks: Sequence[Task]) -> None:
        for task in tasks:
            self.train(task, self.peers[task.client])
            torch._foreach_copy_(self.peers[task.client], self.weights)
        # Each edge has the weight 1 / clients, and a peer keeps the weights of the neighbours that were not drawn.
        mixing = (1 - len(tasks) / self.clients) * torch.eye(len(tasks)) + 1 / self.clients
        drawn = torch.tensor([task.client for task in tasks], device=self.stack.device)
        self.stack[drawn] = mixing.matrix_power(self.gossip).to(self.stack) @ self.stack[drawn]
        self.model = self.views(self.stack.mean(0))


class FedCompassLoop(FedAvgLoop):
    """The tasks that FedCompass has scheduled in a round, as one group whose updates are not stale.

    The loop needs neither the scheduler nor old versions of the model, so it does a little less than the method.
    """

    def __init__(self, module: nn.Module, batches: Batches, rule: Rule, server_lr: float) -> None:
        super().__init__(module, batches, rule)
        self.server_lr = server_lr

    @override
    def round(self, tasks: Sequence[Task]) -> None:
        mean = self.mean_of_trained(tasks)
        torch._foreach_lerp_(self.model, mean, self.server_lr * len(tasks) / self.clients)
