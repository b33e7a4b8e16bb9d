"""Optimizers of local steps that estimate the curvature of the loss."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_choice, check_int, check_number
from fedsim.core.tensors.device_copies import moved
from fedsim.core.vectors import Layout, row_norms
from fedsim.optimizers.base import LayerInputs, Memory, Optimizer


@dataclass
class MFAC(Optimizer):
    """M-FAC: divides by the Fisher matrix of the last gradients (Frantar et al. 2021, arXiv 2107.03356).

    With the last ``m`` gradients ``g_1 .. g_m``, where ``g_m = g`` is the newest::

        x <- x - lr (damping I + 1 / m sum_i g_i g_i^T)^-1 g

    Let the ``g_i`` be the rows of ``G``. Because ``g`` is one of them, the direction is ``m G^T a`` with
    ``(m damping I + G G^T) a = (0, .., 0, 1)``, so that only an ``m x m`` matrix must be factorised.

    In the first steps, before there are ``window`` gradients, ``m`` is their number. The authors' code always divides
    by ``window``, which makes the first steps up to 1000 times as long.

    Args:
        window: number of gradients that a client keeps, at most 1024. Each needs as much memory as the model.
        damping: factor of the identity matrix, above 0 (lambda in the paper).
    """

    trains_alone = True
    default_lr = 0.02  # the steps grow as the gradients shrink, and with 0.03 the default problem diverges late

    window: int = 32
    damping: float = 1e-5

    def __post_init__(self) -> None:
        self.window = check_int("window", self.window, minimum=1, maximum=1024)
        self.damping = check_number("damping", self.damping, above=0)

    @override
    def flops_per_step(self, layout: Layout) -> float:
        return 4 * self.window * layout.size  # G g and G^T a

    @override
    def start(self, x: Tensor) -> Memory:
        n, m = len(x), self.window
        products = x.new_zeros(n, m, m, dtype=torch.float64)
        steps = torch.zeros(n, 1, dtype=torch.float64)  # in main memory, because each step reads it
        return {"window": x.new_zeros(n, m, x.shape[1]), "products": products, "steps": steps}  # G, G G^T, and t

    @override
    def direction(self, gradient: Tensor, x: Tensor, memory: Memory) -> Tensor:
        window, products, steps = memory["window"], memory["products"], memory["steps"]
        # The newest gradient replaces the oldest one. Rows without a gradient are zero, which has no effect.
        newest = int(steps[0]) % self.window
        steps += 1
        window[:, newest] = gradient  # in place, because a copy of the window would take longer than the rest
        products[:, newest] = (window * gradient.unsqueeze(1)).sum(dim=-1, dtype=torch.float64)
        products[:, :, newest] = products[:, newest]
        m = moved(steps.clamp_max(self.window), x.device)
        identity = torch.eye(self.window, dtype=torch.float64, device=x.device)
        factor, _ = torch.linalg.cholesky_ex(products + self.damping * m.unsqueeze(2) * identity)
        a = torch.cholesky_solve(identity[:, newest].expand(len(x), -1).unsqueeze(2), factor)
        return (m.unsqueeze(2) * a.mT).to(x).bmm(window).squeeze(1)


@dataclass
class MKOR(Optimizer):
    """MKOR: multiplies the gradient of each linear layer by two matrices (Mozaffari et al. 2023, arXiv 2306.01685).

    The model must consist of linear layers with biases. For a layer, ``G [outputs, inputs + 1]`` is the gradient, with
    the bias as the last column. ``a [inputs + 1]`` is the mean input, followed by 1. ``b [outputs]`` is the gradient of
    the bias. The matrices ``P`` and ``Q`` are ``I`` at first, and change in every step::

        P <- update(P, b)    Q <- update(Q, a)
        D = P G Q, scaled to the norm of G;  v <- momentum v + D;  x <- x - lr v

        release: update(P, u) = J - J u u^T J / (1 + u^T J u), J = decay P + (1 - decay) I
        exact:   update(P, u) = (decay P^-1 + (1 - decay) u u^T)^-1, so that P^-1 is a running mean of u u^T

    Differences: the paper writes ``L^-1`` for ``P`` and ``R^-1`` for ``Q``. ``release`` is the formula in the authors'
    code, which differs from the one in the paper. The authors update the matrices in every tenth step and in half
    precision; here this happens in every step, in the precision of the model. Because ``D`` is as long as ``G``, the
    usual learning rates of SGD fit if ``momentum`` is 0.

    Args:
        rule: how the matrices are updated, ``release`` or ``exact``. With ``exact``, they grow without bound in
            directions without gradients.
        decay: share of a matrix that remains after an update, in (0, 1).
        momentum: share of the velocity that remains after a step, in [0, 1).
    """

    trains_alone = True
    reads_layers = True

    rule: str = "release"
    decay: float = 0.95
    momentum: float = 0.0

    def __post_init__(self) -> None:
        self.rule = check_choice("rule", self.rule, ("release", "exact"))
        self.decay = check_number("decay", self.decay, above=0, below=1)
        self.momentum = check_number("momentum", self.momentum, minimum=0, below=1)

    @override
    def flops_per_step(self, layout: Layout) -> float:
        sides = [(shape[0], shape[1] + 1) for shape in layout.shapes if len(shape) == 2]
        return sum(2 * m * n * (m + n) + 4 * (m * m + n * n) for m, n in sides)  # P G Q, and both updates

    @override
    def direction(self, gradient: Tensor, x: Tensor, memory: Memory, layers: Sequence[LayerInputs] = ()) -> Tensor:
        direction = torch.empty_like(gradient, memory_format=torch.contiguous_format)
        for i, layer in enumerate(layers):
            n, inputs = layer.mean.shape
            weight = slice(layer.weight, layer.weight + layer.outputs * inputs)
            bias = slice(layer.bias, layer.bias + layer.outputs)
            b = gradient[:, bias].unsqueeze(2)
            g = torch.cat([gradient[:, weight].reshape(n, layer.outputs, inputs), b], dim=2)
            a = torch.cat([layer.mean, torch.ones_like(layer.mean[:, :1])], dim=1).unsqueeze(2)
            left = memory[f"left{i}"] = self.updated(memory.get(f"left{i}"), b)
            right = memory[f"right{i}"] = self.updated(memory.get(f"right{i}"), a)
            product = left @ g @ right
            g_norm, product_norm = (row_norms(each.flatten(1)).view(n, 1, 1) for each in (g, product))
            scaled = product * (g_norm / product_norm.clamp_min(torch.finfo(product.dtype).tiny))
            direction[:, weight] = scaled[:, :, :-1].reshape(n, -1)
            direction[:, bias] = scaled[:, :, -1]
        if self.momentum:
            direction = memory["v"] = self.momentum * memory["v"] + direction if "v" in memory else direction
        return direction

    def updated(self, matrix: Tensor | None, u: Tensor) -> Tensor:
        """Return ``update(matrix, u)``, ``[n, k, k]``, by the formula of Sherman and Morrison.

        Args:
            matrix: ``P`` or ``Q`` of each client, ``[n, k, k]``; None before the first step.
            u: the vector of each client, ``[n, k, 1]``.
        """
        identity = torch.eye(u.shape[1], dtype=u.dtype, device=u.device)
        if matrix is None:
            matrix = identity.expand(len(u), -1, -1)
        if self.rule == "release":
            base, weight = self.decay * matrix + (1 - self.decay) * identity, 1.0
        else:
            base, weight = matrix / self.decay, 1 - self.decay
        product = base @ u
        return base - weight * product @ product.mT / (1 + weight * u.mT @ product)
