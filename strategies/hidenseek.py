"""HideNseek: clients train only the signs of a pruned network (Vallapuram et al. 2022, arXiv 2206.04385).

Symbols     w0: the model's initial weights, without biases; d: number of weights; kappa: ``density``, the share of them
            that is kept; M: 1 for kept weights, 0 for others; sigma_l: size of the kept weights of layer l;
            n_i: examples of client i; g_i: gradient of its loss over a mini-batch; eta_l: ``local.lr``
Objective   min_m F(sigma M m) over signs m in {-1, 1}^d, F the mean loss over all examples
Pruning     by SynFlow, without data: R(w) is the sum of the outputs of the network |w| for an example of ones, and
            |w dR/dw| the score of each weight. In the j-th of J iterations, all but the best kappa^(j/J) d weights
            become 0. Without biases, the scores have the same sum in each layer, so that no layer loses all weights.
Client i    K steps v <- v - eta_l g_i(sigma M sign(v)) from v = sigma M s, with sign(0) = 1;  sends m_i = sign(v)
Server      s = sum_{i in S} n_i m_i / sum_{i in S} n_i over the clients in S, whose updates have arrived in this round;
            s = sign(w0) at first. The model is sigma M s, the mean of the clients' networks.
State       none on clients but M, d on the server
Traffic     k = density * d numbers down, k bits up per client and round (s, m_i); once d bits down for each client (M)
Defaults    kappa = 0.5, J = 100 as in SynFlow's code, and sample weights
Departures  There is no official code, and the sources leave these points open. Clients get the mean s, because they
            learn less from its signs. sigma_l = sqrt(2 / f), with f the mean number of kept inputs of a unit; the sizes
            of w0 only matter for the scores. The usual gradient of scores s has a factor |w0|. Steps on v = sigma s
            need no such factor, so ``local.lr`` has its usual range. Biases and normalisation layers keep their initial
            values, which clients have from the start. The latter count as the identity in R.

A client's own network is its personal model with ``local.keep_model=true``. SynFlow: Tanaka et al. 2020, arXiv
2006.05467.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from typing_extensions import override

from fedsim import (
    ConfigError,
    Context,
    Federation,
    Layout,
    LocalSGD,
    Reply,
    Round,
    Synchronous,
    Task,
    TensorSpec,
    check_choice,
    check_int,
    check_number,
    reply_weights,
    weighted_sum,
)
from fedsim.strategies.onebit_adam import pack_signs, unpack_signs


def is_weight(layout: Layout) -> Tensor:
    """Return which parameters are weights, ``[d]``: those in tensors of two or more dimensions."""
    found = torch.zeros(layout.size, dtype=torch.bool)
    for part in layout.split(found).values():
        part.fill_(part.ndim > 1)
    return found


def kept_count(layout: Layout, density: float) -> int:
    """Return how many weights are kept."""
    return max(1, round(density * int(is_weight(layout).sum())))


def absolute_network(fed: Federation, x: Tensor) -> tuple[nn.Module, Tensor]:
    """Return the network |x| of R, and an example of ones, in double precision."""
    network, example = fed.network(x.abs())
    for layer in network.double().modules():
        if "norm" in type(layer).__name__.lower():
            layer.register_forward_hook(lambda layer, inputs, output: inputs[0])  # replaces the output by the input
    return network, torch.ones_like(example, dtype=torch.float64)


def synaptic_flow(fed: Federation, x: Tensor) -> Tensor:
    """Return the scores |x dR/dx| of all parameters ``x [d]``, in double precision."""
    network, ones = absolute_network(fed, x)
    named = dict(network.named_parameters())
    parameters = [named[name] for name in fed.layout.names]
    gradients = torch.autograd.grad(network(ones).sum(), parameters, materialize_grads=True)
    return torch.cat([(w * g).detach().flatten() for w, g in zip(parameters, gradients, strict=True)])


def prune(fed: Federation, density: float, iterations: int) -> Tensor:
    """Return the positions of the kept weights in the model, in ascending order.

    Raises:
        ConfigError: if no path of kept weights leads from the inputs to the outputs.
    """
    x = fed.model
    weights = is_weight(fed.layout)
    kept = weights.nonzero()[:, 0]
    for j in range(1, iterations + 1):
        count = kept_count(fed.layout, density ** (j / iterations))
        kept = kept[synaptic_flow(fed, x)[kept].topk(count, sorted=False).indices]
        pruned = weights.index_fill(0, kept, False)
        x[pruned] = 0
    network, ones = absolute_network(fed, x)
    if torch.equal(network(ones), network(0 * ones)):
        raise ConfigError(
            f"strategy.density={density:g}: keeps no path from the inputs to the outputs; take a larger one, or more "
            f"strategy.iterations than {iterations}"
        )
    return kept.sort().values


@dataclass
class SignSteps(LocalSGD):
    """Local steps on v. The clients' models ``x`` are the networks sigma M sign(v).

    Args:
        density: kappa.
    """

    density: float = 0.5
    replaced_methods = ("run", "finish", "payload_spec")  # a user's rule must not override these

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        self.is_weight = is_weight(problem.layout)

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"signs": TensorSpec((-(-kept_count(layout, self.density) // 8),), torch.uint8)}

    def begin(self, ctx: Context) -> None:
        """Set v = sigma M s."""
        super().begin(ctx)
        self.sizes = torch.where(self.is_weight.to(ctx.lr.device), ctx.start.abs(), 0)  # sigma M
        self.kept = self.sizes > 0
        self.v = torch.zeros_like(self.sizes)
        self.v[self.kept] = self.sizes[self.kept] * ctx.message["mean"].flatten()

    def apply_gradient(self, ctx: Context, x: Tensor, g: Tensor, memory: dict[str, Tensor]) -> Tensor:
        """Make a step on v, and return sigma M sign(v); biases keep their values."""
        self.v = super().apply_gradient(ctx, self.v, g * self.kept, memory)
        return torch.where(self.kept, torch.where(self.v < 0, -self.sizes, self.sizes), x)

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Return m_i, one bit for each kept weight."""
        return {"signs": pack_signs(x[self.kept].view(len(x), -1))}


class HideNseek(Synchronous):
    """Rounds in which clients train the signs of a pruned network, whose weights have fixed sizes.

    Args:
        density: kappa, the share of the weights that is kept, in (0, 1].
        iterations: J, number of steps in which the server prunes the model; with 1, layers may lose all weights.
        weighting: weights of updates: samples or uniform.
    """

    sends_model = False  # clients compute it from M and s

    def __init__(
        self,
        local: LocalSGD | None = None,
        density: float = 0.5,
        iterations: int = 100,
        weighting: str = "samples",
        round: Round | None = None,
    ) -> None:
        self.density = check_number("density", density, above=0, maximum=1)
        self.iterations = check_int("iterations", iterations, minimum=1, maximum=10**6)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        rule = SignSteps.wrapping(local, density=self.density)
        rule.require_zero("prox", because="clients train signs, which cannot stay near the server's")
        if rule.optimizer.reads_layers or rule.optimizer.needs_model_parameters:
            raise ConfigError(f"local.optimizer={type(rule.optimizer).__name__}: cannot train signs; use another one")
        super().__init__(rule, round)

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        network, _ = fed.network(fed.model)
        layers = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)
        known = {f"{name}.weight".lstrip(".") for name, layer in network.named_modules() if isinstance(layer, layers)}
        for name, shape in zip(fed.layout.names, fed.layout.shapes, strict=True):
            if len(shape) > 1 and name not in known:
                raise ConfigError(f"model: HideNseek needs linear and convolutional layers, '{name}' is in another one")
        self.kept = prune(fed, self.density, self.iterations)
        """Positions of the kept weights in the model, ``[kappa d]``."""

    def start(self, fed: Federation) -> None:
        """Set s = sign(w0) and the sizes sigma M."""
        self.x = fed.model
        self.mean = torch.where(self.x[self.kept] < 0, -1.0, 1.0).to(self.x.dtype)
        """s, ``[kappa d]``."""
        mask = torch.zeros_like(self.x).index_fill(0, self.kept, 1)
        self.has_mask = np.zeros(fed.clients, dtype=np.bool_)
        """Which clients have M."""
        self.mask = pack_signs(-mask[is_weight(fed.layout)])
        for part in fed.layout.split(mask).values():
            if part.ndim > 1:
                part *= (2 * len(part) / part.sum().clamp_min(1)) ** 0.5
        self.sizes = mask[self.kept]
        """sigma of each kept weight, ``[kappa d]``."""
        self.x[is_weight(fed.layout)] = 0
        self.start_model = self.network(self.mean)

    def network(self, signs: Tensor) -> Tensor:
        """Return the model ``[d]`` whose kept weights are sigma times ``signs``."""
        return self.x.index_copy(0, self.kept, self.sizes * signs)

    def message(self, fed: Federation, task: Task) -> dict[str, Tensor]:
        """Send s, and M to a client that does not have it."""
        return {"mean": self.mean} if self.has_mask[task.client] else {"mean": self.mean, "mask": self.mask}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set s = sum_i n_i m_i / sum_i n_i, and return sigma M s."""
        one = torch.ones(1, dtype=self.x.dtype)
        signs = [unpack_signs(reply["signs"], one, len(self.kept)) for reply in replies]
        self.mean = weighted_sum(signs, reply_weights(replies, self.weighting))
        self.start_model = self.network(torch.where(self.mean < 0, -one, one))
        self.has_mask[[reply.client for reply in replies]] = True
        return self.network(self.mean)
