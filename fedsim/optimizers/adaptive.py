"""Optimizers of local steps with a step size for each coordinate."""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_bool, check_number
from fedsim.core.vectors import aligned_stack, widened
from fedsim.optimizers.base import Memory, Optimizer


@dataclass
class AdamW(Optimizer):
    """Adam with decoupled weight decay (Loshchilov, Hutter 2019, arXiv 1711.05101), as ``torch.optim.AdamW``.

    For each parameter, with ``m = v = 0`` before the first step ``t = 1``::

        m <- beta1 m + (1 - beta1) g
        v <- beta2 v + (1 - beta2) g^2
        x <- x - lr (m / (1 - beta1^t) / (sqrt(v / (1 - beta2^t)) + eps) + weight_decay x)

    A step changes each parameter by about ``lr``, so choose ``lr`` near 0.001. Without weight decay this is Adam
    (Kingma, Ba 2015, arXiv 1412.6980).

    Args:
        beta1: share of the old mean gradient m that is kept, in [0, 1).
        beta2: share of the old mean square v that is kept, in [0, 1).
        eps: added to the root of v.
        weight_decay: every step subtracts this share of the parameters, times the learning rate. local.weight_decay
            adds an L2 penalty to the gradient instead, which also changes m and v.
    """

    default_lr, largest_lr = 0.001, 0.02

    beta1: float = 0.9
    beta2: float = 0.999
    eps: float = 1e-8
    weight_decay: float = 0.01

    def __post_init__(self) -> None:
        self.beta1 = check_number("beta1", self.beta1, minimum=0, below=1)
        self.beta2 = check_number("beta2", self.beta2, minimum=0, below=1)
        self.eps = check_number("eps", self.eps, above=0)
        self.weight_decay = check_number("weight_decay", self.weight_decay, minimum=0)

    @override
    def start(self, x: Tensor) -> Memory:
        # m and v start at 0, so they are too small at first. Adam corrects this by 1 - beta1^t and 1 - beta2^t. Running
        # means of the constant 1 have the same values, with smaller rounding errors.
        ones = {name: x.new_zeros(len(x), 1, dtype=torch.float64) for name in ("m_ones", "v_ones")}
        x = widened(x)  # in float16, eps and most squares are 0; in bfloat16, beta2 * v is v
        return {"m": torch.zeros_like(x), "v": torch.zeros_like(x), **ones}

    @override
    def direction(self, gradient: Tensor, x: Tensor, memory: Memory) -> Tensor:
        gradient = widened(gradient)
        m, m_ones = self._mean("m", gradient, self.beta1, memory)
        v, v_ones = self._mean("v", gradient * gradient, self.beta2, memory)
        return self._decayed(m / m_ones.to(m) / ((v / v_ones.to(m)).sqrt() + self.eps), x)

    @override
    def fused_step(self, gradient: Tensor, x: Tensor, memory: Memory, lr: Tensor) -> Tensor | None:
        # The formula as it is written makes 14 new vectors; see the rows with Adam in experiments/benchmarks.
        if type(self) is not AdamW or "direction" in vars(self) or x.device.type != "cpu":
            return None
        m, v = memory["m"], memory["v"]
        if not (x.dtype == gradient.dtype == m.dtype and m[0].is_contiguous() and v[0].is_contiguous()):
            return None
        k, new = len(gradient), aligned_stack(len(x), x).copy_(x)
        m_ones = memory["m_ones"][:k, 0].mul_(self.beta1).add_(1 - self.beta1).tolist()
        v_ones = memory["v_ones"][:k, 0].mul_(self.beta2).add_(1 - self.beta2).tolist()
        # Torch computes its corrections from the number of steps. After infinitely many there are none, so that those
        # of the memory can be put into the rate, eps and the decay.
        steps = [torch.tensor(math.inf)]
        for row, rate in enumerate(lr[:k, 0].tolist()):  # each client alone, to get the same bits in any stack
            root = math.sqrt(v_ones[row])
            torch._fused_adamw_(
                [new[row]], [gradient[row].contiguous()], [m[row]], [v[row]], [], steps, lr=rate * root / m_ones[row],
                beta1=self.beta1, beta2=self.beta2, weight_decay=self.weight_decay * m_ones[row] / root,
                eps=self.eps * root, amsgrad=False, maximize=False,
            )  # fmt: skip
        return new

    def _mean(self, name: str, value: Tensor, beta: float, memory: Memory) -> tuple[Tensor, Tensor]:
        """Update the running means of ``value [n, d]`` and of the constant 1, and return both."""
        memory[name] = beta * memory[name] + (1 - beta) * value
        memory[f"{name}_ones"] = beta * memory[f"{name}_ones"] + (1 - beta)
        return memory[name], memory[f"{name}_ones"]

    def _decayed(self, direction: Tensor, x: Tensor) -> Tensor:
        return (direction + self.weight_decay * x if self.weight_decay else direction).to(x.dtype)


@dataclass
class AdaBelief(AdamW):
    """AdaBelief (Zhuang et al. 2020, arXiv 2010.07468), as in the authors' release 0.2.1.

    It differs from :class:`AdamW` in ``v``, the mean squared distance of the gradient from its mean::

        v <- beta2 v + (1 - beta2) (g - m)^2 + eps

    In the first steps, ``v`` is uncertain. With ``rectify``, the direction of these steps is ``m / (1 - beta1^t)``, and
    later steps are shortened by the factor of RAdam (Liu et al. 2020, arXiv 1908.03265). With the default ``beta2``,
    the first steps are five. If the gradient does not change for a while, ``v`` approaches 0, and the steps grow
    without bound. A larger ``eps`` limits them.

    Args:
        eps: added to v in every step, and to the root of v. The authors recommend 1e-8 for convolutional networks.
        rectify: whether to limit the steps while v is uncertain.
    """

    default_lr = 0.01  # rectified steps are short for all of a short task

    eps: float = 1e-16
    weight_decay: float = 0.0
    rectify: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self.rectify = check_bool("rectify", self.rectify)

    @override
    def start(self, x: Tensor) -> Memory:
        return {**super().start(x), "t": x.new_zeros(len(x), 1, dtype=torch.float64)}

    @override
    def direction(self, gradient: Tensor, x: Tensor, memory: Memory) -> Tensor:
        gradient = widened(gradient)
        m, m_ones = self._mean("m", gradient, self.beta1, memory)
        v, v_ones = self._mean("v", (gradient - m) * (gradient - m), self.beta2, memory)
        v = memory["v"] = v + self.eps
        if not self.rectify:
            return self._decayed(m / m_ones.to(m) / ((v / v_ones.to(m)).sqrt() + self.eps), x)
        t = memory["t"] = memory["t"] + 1
        # RAdam's rho: v is as certain as a simple mean over the last `rho` gradients.
        rho_max = 2 / (1 - self.beta2) - 1
        rho = rho_max - 2 * t * (1 - v_ones) / v_ones
        is_certain = rho >= 5  # as in the authors' code
        rho = rho.clamp_min(5.0)  # smaller values, which have no effect, could make the root below undefined
        # The square of RAdam's factor, times v_ones, which corrects v for its start at 0.
        squared_factor = v_ones * (rho - 4) * (rho - 2) * rho_max / ((rho_max - 4) * (rho_max - 2) * rho)
        scale = torch.where(is_certain, squared_factor.sqrt().to(m) / (v.sqrt() + self.eps), 1.0)
        return self._decayed(m / m_ones.to(m) * scale, x)


@dataclass
class LocalAdagrad(Optimizer):
    """Adagrad (Duchi et al. 2011), as ``torch.optim.Adagrad``. For each parameter, with ``v = 0`` at first::

        v <- v + g^2
        x <- x - lr g / (sqrt(v) + eps)

    Args:
        norm: True for one v for all parameters of a client, the sum of ``||g||^2`` (Adagrad-Norm).
        eps: added to the root of v.
    """

    norm: bool = False
    eps: float = 1e-10

    def __post_init__(self) -> None:
        self.norm = check_bool("norm", self.norm)
        self.eps = check_number("eps", self.eps, above=0)

    @property
    @override
    def default_lr(self) -> float:
        return 0.3 if self.norm else 0.003  # the length of the first step, in all or for each parameter

    @override
    def start(self, x: Tensor) -> Memory:
        return {"v": widened(x).new_zeros(len(x), 1 if self.norm else x.shape[1])}

    @override
    def direction(self, gradient: Tensor, x: Tensor, memory: Memory) -> Tensor:
        square = widened(gradient) * gradient
        memory["v"] = memory["v"] + (square.sum(dim=-1, keepdim=True) if self.norm else square)
        return (gradient / (memory["v"].sqrt() + self.eps)).to(x.dtype)
