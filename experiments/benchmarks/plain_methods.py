"""The naive loops of methods that keep more than the server's model. All clients take part in every round."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from typing_extensions import override

from experiments.benchmarks.plain import NaiveLoop, Tensors, add_to
from experiments.benchmarks.workloads import BETA, GOSSIP_STEPS, PENALTY, Workload


class ScaffoldLoop(NaiveLoop):
    """SCAFFOLD-M, with steps along ``beta (g - c_i + c) + (1 - beta) momentum``. For SCAFFOLD, ``beta`` is 1."""

    def __init__(self, workload: Workload, tensors: Tensors, module: nn.Module) -> None:
        super().__init__(workload, tensors, module)
        self.beta = BETA if workload.method == "scaffold_m" else 1.0
        self.controls = [self.zeros() for _ in range(workload.clients)]
        self.message = self.zeros()
        """``beta c + (1 - beta) momentum``."""

    @override
    def round(self) -> None:
        before, workload = self.current, self.workload
        super().round()
        self.message = self.zeros()
        for control in self.controls:
            add_to(self.message, control, self.beta / workload.clients)
        change = [old - new for old, new in zip(before, self.current, strict=True)]
        add_to(self.message, change, (1 - self.beta) / (workload.lr * workload.local_steps))

    @override
    def task(self, client: int) -> list[Tensor]:
        shift = list(torch._foreach_sub(self.message, self.controls[client], alpha=self.beta))
        mean_gradient = self.controls[client] = self.zeros()

        def correct(gradients: list[Tensor]) -> None:
            add_to(mean_gradient, gradients, 1 / self.workload.local_steps)
            if self.beta != 1:
                torch._foreach_mul_(gradients, self.beta)
            add_to(gradients, shift)

        return self.trained(client, self.current, correct)


class AdmmLoop(NaiveLoop):
    """FedADMM, with steps along ``g + y_i + rho (w - theta)``. The next ``theta`` is the mean of ``w + y_i / rho``."""

    def __init__(self, workload: Workload, tensors: Tensors, module: nn.Module) -> None:
        super().__init__(workload, tensors, module)
        self.duals = [self.zeros() for _ in range(workload.clients)]

    @override
    def task(self, client: int) -> list[Tensor]:
        dual = self.duals[client]
        shift = list(torch._foreach_sub(dual, self.current, alpha=PENALTY))

        def correct(gradients: list[Tensor]) -> None:
            add_to(gradients, shift)
            add_to(gradients, self.parameters, PENALTY)

        model = self.trained(client, self.current, correct)
        add_to(dual, list(torch._foreach_sub(model, self.current)), PENALTY)
        add_to(model, dual, 1 / PENALTY)
        return model


class GossipLoop(NaiveLoop):
    """Peers on a ring, which train their own models and then average them with both neighbours several times."""

    def __init__(self, workload: Workload, tensors: Tensors, module: nn.Module) -> None:
        super().__init__(workload, tensors, module)
        self.stacks = [each.expand(workload.clients, *each.shape).clone() for each in self.current]
        own = torch.eye(workload.clients)
        self.mixing = ((own + own.roll(1, 0) + own.roll(-1, 0)) / 3).matrix_power(GOSSIP_STEPS)

    @override
    def round(self) -> None:
        for peer in range(self.workload.clients):
            model = [stack[peer] for stack in self.stacks]
            torch._foreach_copy_(model, self.trained(peer, model))
        self.stacks = [torch.tensordot(self.mixing, stack, 1) for stack in self.stacks]
        self.current = [stack.mean(0) for stack in self.stacks]


def loop_for(workload: Workload, tensors: Tensors, module: nn.Module) -> NaiveLoop:
    """Return the naive loop of a workload's method. The arguments are those of :class:`NaiveLoop`."""
    loops = {"scaffold": ScaffoldLoop, "scaffold_m": ScaffoldLoop, "fedadmm": AdmmLoop, "dfedsam_mgs": GossipLoop}
    return loops.get(workload.method, NaiveLoop)(workload, tensors, module)
