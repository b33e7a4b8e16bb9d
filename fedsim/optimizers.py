"""Optimizers and learning-rate schedules of local steps: ``optimizer`` and ``schedule`` of a local rule.

An :class:`Optimizer` computes the direction of a local step ``x <- x - lr * direction`` from the gradient ``g``. Before
that, ``g`` is clipped, and weight decay, a proximal term or a strategy's correction is added. So these settings work
with every optimizer.

A :class:`Schedule` returns the factor of the learning rate for each round of the run. All clients of a round have the
same factor, also those that train for the first time.

The optimizers of the server's steps are in :mod:`fedsim.aggregation`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import ConfigError, check_bool, check_choice, check_int, check_number
from fedsim.core.vectors import widened

Memory = dict[str, Tensor]
"""The tensors ``[n, ...]`` that an optimizer keeps from one step to the next, by name. Each client has a row."""


class LayerInputs(NamedTuple):
    """The position of a linear layer ``W x + b`` in the parameter vector, and the layer's mean input over a batch."""

    weight: int
    """The index at which ``W [outputs, inputs]`` begins."""
    bias: int
    """The index at which ``b [outputs]`` begins."""
    outputs: int
    """The number of outputs."""
    mean: Tensor
    """The mean input of each client, ``[n, inputs]``."""


@dataclass
class Optimizer:
    """SGD: the direction is the gradient itself. Base class of the other optimizers."""

    largest_lr: ClassVar[float] = math.inf
    """A run with a larger learning rate starts with a warning."""
    trains_alone: ClassVar[bool] = False
    """True if clients are trained one by one, because the memory of several would be too large."""
    reads_layers: ClassVar[bool] = False
    """True if :meth:`direction` takes a fourth argument, the :class:`LayerInputs` of all layers."""

    def start(self, x: Tensor) -> Memory:
        """Return the memory before the first step, given the parameters ``x [n, d]``."""
        return {}

    def direction(self, gradient: Tensor, x: Tensor, memory: Memory) -> Tensor:
        """Return the direction ``[n, d]`` of one step.

        Args:
            gradient: ``[n, d]``; must not be changed in place.
            x: the parameters before the step, ``[n, d]``; must not be changed in place.
            memory: the memory of these ``n`` clients. Assign to an entry to change it.
        """
        return gradient


@dataclass
class Nesterov(Optimizer):
    """Nesterov's momentum in the form of ``torch.optim.SGD``, with ``v = 0`` at first::

        v <- momentum v + g
        x <- x - lr (g + momentum v)

    Args:
        momentum: share of the velocity that remains after a step, in [0, 1).
    """

    momentum: float = 0.9

    def __post_init__(self) -> None:
        self.momentum = check_number("momentum", self.momentum, minimum=0, below=1)

    @override
    def start(self, x: Tensor) -> Memory:
        return {"v": torch.zeros_like(x)}

    @override
    def direction(self, gradient: Tensor, x: Tensor, memory: Memory) -> Tensor:
        memory["v"] = self.momentum * memory["v"] + gradient
        return gradient + self.momentum * memory["v"]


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

    largest_lr = 0.02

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

    @override
    def start(self, x: Tensor) -> Memory:
        return {"v": widened(x).new_zeros(len(x), 1 if self.norm else x.shape[1])}

    @override
    def direction(self, gradient: Tensor, x: Tensor, memory: Memory) -> Tensor:
        square = widened(gradient) * gradient
        memory["v"] = memory["v"] + (square.sum(dim=-1, keepdim=True) if self.norm else square)
        return (gradient / (memory["v"].sqrt() + self.eps)).to(x.dtype)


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

    window: int = 32
    damping: float = 1e-5

    def __post_init__(self) -> None:
        self.window = check_int("window", self.window, minimum=1, maximum=1024)
        self.damping = check_number("damping", self.damping, above=0)

    @override
    def start(self, x: Tensor) -> Memory:
        n, m = len(x), self.window
        products, steps = x.new_zeros(n, m, m, dtype=torch.float64), x.new_zeros(n, 1, dtype=torch.float64)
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
        m = steps.clamp_max(self.window)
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
            g_norm, product_norm = (each.flatten(1).norm(dim=-1).view(n, 1, 1) for each in (g, product))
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


# ---- schedules of the learning rate --------------------------------------------------------------------


@dataclass
class Schedule:
    """Keeps the learning rate constant. Base class of the other schedules."""

    def __call__(self, round: int) -> float:
        """Return the factor of the learning rate for tasks that start after ``round`` completed rounds."""
        return 1.0


@dataclass
class ExponentialDecay(Schedule):
    """Multiplies the learning rate by a factor in every round: ``factor^round``.

    Args:
        factor: factor of the learning rate in each round, in (0, 1].
    """

    factor: float = 0.99

    def __post_init__(self) -> None:
        self.factor = check_number("factor", self.factor, above=0, maximum=1)

    @override
    def __call__(self, round: int) -> float:
        return self.factor**round


@dataclass
class StepDecay(Schedule):
    """Multiplies the learning rate by a factor after every ``every`` rounds: ``factor^floor(round / every)``.

    Args:
        every: rounds between two changes.
        factor: factor of the learning rate at each change, in (0, 1].
    """

    every: int = 30
    factor: float = 0.1

    def __post_init__(self) -> None:
        self.every = check_int("every", self.every, minimum=1)
        self.factor = check_number("factor", self.factor, above=0, maximum=1)

    @override
    def __call__(self, round: int) -> float:
        return self.factor ** (round // self.every)


@dataclass
class LinearDecay(Schedule):
    """Decreases the learning rate to 0 in ``rounds`` rounds: the factor is ``1 - z`` with ``z = round / rounds``.

    Args:
        rounds: number of rounds after which the rate is 0.
    """

    rounds: int

    def __post_init__(self) -> None:
        self.rounds = check_int("rounds", self.rounds, minimum=1)

    @override
    def __call__(self, round: int) -> float:
        return self.at(min(round / self.rounds, 1.0))

    def at(self, z: float) -> float:
        """Return the factor after the share ``z`` of the rounds, in [0, 1]."""
        return 1 - z


@dataclass
class CosineDecay(LinearDecay):
    """Cosine decay: as :class:`LinearDecay`, but the factor is ``(1 + cos(pi z)) / 2`` (arXiv 1608.03983)."""

    @override
    def at(self, z: float) -> float:
        return 0.5 * (1 + math.cos(math.pi * z))


@dataclass
class RexDecay(LinearDecay):
    """REX (Chen et al. 2021, arXiv 2107.04197): as :class:`LinearDecay`, but slower at first.

    The factor is ``(1 - z) / (bend + (1 - bend) (1 - z))``.

    Args:
        bend: the smaller, the longer the rate stays high; 1 is linear decay. The paper has 0.5, much public code 0.1.
    """

    bend: float = 0.5

    def __post_init__(self) -> None:
        super().__post_init__()
        self.bend = check_number("bend", self.bend, above=0, maximum=1)

    @override
    def at(self, z: float) -> float:
        return (1 - z) / (self.bend + (1 - self.bend) * (1 - z))


class UpdateNorms:
    """Measures how far the model moves in each round of a run, for :class:`RefinedDecay`.

    Pass an object of this class as ``fedsim.simulate(..., observer=...)`` to a run with a constant learning rate.

    Attributes:
        norms: ``||x^{t+1} - x^t||`` of each round ``t`` so far.
    """

    def __init__(self) -> None:
        self.norms: list[float] = []
        self._last: Tensor | None = None

    def __call__(self, sim: Any) -> None:
        """Add the norms of the rounds that have ended; ``sim`` is the simulation, which calls this in every instant."""
        if self._last is None:
            self._last = sim.model
        if sim.round > len(self.norms):
            model = sim.model
            rounds = sim.round - len(self.norms)  # several may end in one instant
            self.norms += [float((model - self._last).norm()) / rounds] * rounds
            self._last = model


@dataclass
class RefinedDecay(Schedule):
    """Linear decay, adapted to an earlier run: smaller rates where the model moved far (Defazio et al. 2023).

    Let ``G_t`` be the norm of the model's change in round ``t`` of the earlier run, after a median filter, and
    ``w_t = G_t^-2``. The factor of round ``t`` is ``w_t sum_{s > t} w_s``, divided by the largest such number. Equal
    norms give linear decay. When you compare methods, include the cost of the earlier run.

    Source: arXiv 2310.07831, where ``G_t`` is the norm of a gradient.

    Args:
        norms: the norms of all rounds of the earlier run, above 0, from :class:`UpdateNorms`.
        smoothing: width of the median filter as a share of the rounds, 0 to 1.
    """

    norms: list[float]
    smoothing: float = 0.1

    def __post_init__(self) -> None:
        if not isinstance(self.norms, list) or len(self.norms) < 2:
            raise ConfigError(f"norms={self.norms}: must be a list of two numbers or more, one per round")
        self.norms = [check_number("norms", each, above=0) for each in self.norms]
        self.smoothing = check_number("smoothing", self.smoothing, minimum=0, maximum=1)
        rounds = len(self.norms)
        half = int(self.smoothing * rounds) // 2  # the filter takes so many norms on each side
        padded = self.norms + self.norms[rounds - half :][::-1]  # after the last round, the norms are mirrored
        smooth = [float(np.median(padded[max(0, t - half) : t + half + 1])) for t in range(rounds)]
        weights = (np.array(smooth) / max(smooth)) ** -2.0
        later_weights = weights.sum() - np.cumsum(weights)  # 0 after the last round, or by rounding slightly below
        factors = weights * later_weights
        self._factors: list[float] = (factors / factors.max()).clip(0).tolist()

    @override
    def __call__(self, round: int) -> float:
        return self._factors[round] if round < len(self._factors) else 0.0
