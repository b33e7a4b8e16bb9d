"""SLIM-KL: learns the kernel of a Gaussian process by quantised ADMM (Suwandi et al. 2023, arXiv 2309.08201).

Symbols     N: clients that have examples; l_i: n_i times the mean loss of client i (``problem=gaussian_process``: the
            negative log-likelihood of its targets); zeta_i: its weights of the kernels; lambda_i: its dual variable;
            theta: the server's weights; d: number of weights; Q: rounds at random to multiples of ``grid``, without
            bias
Objective   min sum_i l_i(zeta_i)  subject to  zeta_i = theta, zeta_i >= 0
Client i    receives theta, and sets lambda_i <- lambda_i + rho (zeta_i - theta). Then it makes K steps towards the
            minimum of L_i(zeta) = l_i(zeta) + lambda_i^T zeta + rho / 2 ||zeta - theta||^2 from its last zeta_i, and
            sends zeta_i <- Q(zeta).
Step        distributed successive convex approximation: replace l_i by a convex bound that equals l_i at zeta. For a
            Gaussian process, this is the tangent of the log-determinant. Divide the weights into S blocks. For each
            block, minimise the bound of L_i over this block >= 0, with all others as in zeta. The new blocks form
            zeta'. Set zeta <- zeta + t (zeta' - zeta) with the first t = 1, 1/2, 1/4, ... for which L_i is at most the
            mean of these S minima. Because the bound is convex, this holds for every t <= 1 / S.
Server      theta <- Q(mean_i (zeta_i + lambda_i / rho)). It computes each lambda_i as the client does.
State       2 d on a client (zeta_i, lambda_i), 2 d for each client on the server
Traffic     1 d down, 1 d up per client and round; with ``grid`` d numbers of ``bits`` each
Defaults    S = 4, as in the authors' code; no rounding, as there
Departures  The authors' code has t = 1 always. It makes steps until l_i changes by less than 0.1 %, here K is given.
            It doubles or halves rho while the residuals of the constraint differ much, from 1e-10 on; here rho is
            constant.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim import Context, Federation, Layout, Problem, Reply, Round, TensorSpec, check_int
from fedsim.strategies.fedadmm import AugmentedSGD, FedADMM

Bound = Callable[[Tensor], tuple[Tensor, Tensor, Tensor]]
"""A convex function of the weights, which returns its value, its gradient and its Hessian."""


def block_minimum(bound: Bound, zeta: Tensor, block: Tensor) -> Tensor:
    """Return the weights at which ``bound`` is smallest, if only those of a block change, and these are >= 0.

    This is Newton's method. Each step minimises a quadratic function of the weights >= 0 exactly.
    """
    from scipy.optimize import nnls  # imported here because it takes half a second

    zeta = zeta.clone()
    found = bound(zeta)
    for _ in range(100):
        value, gradient, hessian = found
        old, g, h = zeta[block], gradient[block], hessian[block][:, block]
        h.diagonal().add_(1e-13 * h.trace())  # similar kernels make h nearly singular
        factor = torch.linalg.cholesky(h)
        # Apart from a constant, the quadratic function of z is 1/2 ||factor^T z - target||^2.
        target = torch.linalg.solve_triangular(factor, (h @ old - g)[:, None], upper=False)[:, 0]
        step = torch.from_numpy(nnls(factor.T.numpy(), target.numpy(), maxiter=100 * len(h))[0]) - old
        zeta[block], decrease, length = old + step, -float(g @ step), 1.0
        if decrease <= 1e-12 * (1 + abs(value)):
            break
        while (found := bound(zeta))[0] > value - 0.25 * length * decrease and length > 1e-6:
            length /= 2
            zeta[block] = old + length * step
    return zeta


@dataclass
class ConvexSteps(AugmentedSGD):
    """Steps of successive convex approximation. The client state has zeta as ``model``, and lambda as ``dual``.

    Args:
        blocks: S.
    """

    blocks: int = 4

    def prepare(self, problem: Problem) -> None:
        """Check that the problem has convex bounds of its loss."""
        super().prepare(problem)
        problem.convex_bound(problem.initial(), int(problem.samples.argmax()))

    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        """Return the size of zeta, or of its codes."""
        (spec,) = super().payload_spec(layout).values()
        return {"model": spec}

    def origin(self, ctx: Context) -> Tensor:
        """Set lambda <- lambda + rho (zeta - theta), and return zeta; for a new client return theta."""
        x, dual = super().origin(ctx), ctx.state["dual"]
        new_dual = dual + self.penalty * (ctx.state["model"] - ctx.start)
        ctx.state["dual"] = torch.where(ctx.state["joined"] > 0, new_dual, dual)
        return x.clamp_min_(0.0)

    def bound(self, ctx: Context, row: int, zeta: Tensor) -> Bound:
        """Return a convex bound of L that equals L at ``zeta``."""
        loss, n, rho = ctx.convex_bound(zeta, row), int(ctx.samples[row]), self.penalty
        theta, dual = ctx.start[row], ctx.state["dual"][row]

        def bound(z: Tensor) -> tuple[Tensor, Tensor, Tensor]:
            value, gradient, hessian = loss(z)
            return (
                n * value + dual @ z + rho / 2 * (z - theta).square().sum(),
                n * gradient + dual + rho * (z - theta),
                n * hessian + rho * torch.eye(len(z)).to(z),
            )

        return bound

    def one_step(self, ctx: Context, x: Tensor, batch: Any, memory: Any) -> Tensor:
        """Return zeta + t (zeta' - zeta) of each client."""
        for row in range(ctx.running):
            zeta = x[row].clone()
            bound = self.bound(ctx, row, zeta)
            blocks = torch.arange(len(zeta)).tensor_split(self.blocks)
            minima = [block_minimum(bound, zeta, block) for block in blocks]
            change, t = torch.stack(minima).sub(zeta).sum(dim=0), 1.0
            mean_bound = sum(float(bound(each)[0]) for each in minima) / len(minima)
            x[row] = zeta + change
            while t > 1 / self.blocks and self.bound(ctx, row, x[row])(x[row])[0] > mean_bound:
                t /= 2
                x[row] = zeta + t * change
        return x

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Store Q(zeta), and return it."""
        sent = x
        if self.quantiser is not None:
            sent = self.quantiser.codes(x, ctx.rng("quantisation").uniform(x.shape[-1]))
            x = self.quantiser.values(sent, x.dtype)
        ctx.state["model"], ctx.state["joined"] = x, torch.ones_like(ctx.state["joined"])
        return {"model": sent}


class SlimKL(FedADMM):
    """Quantised ADMM in rounds of all clients.

    Args:
        rho: penalty of the constraint zeta_i = theta.
        steps: K, the steps of a client in a round; each takes the time of one local step.
        blocks: S, the number of blocks of weights, which a client optimises in parallel.
        grid: weights are rounded at random to multiples of this before they are sent; None does not round.
        bits: size of each rounded number: 8, 16 or 32.
    """

    default_sampling = "online"

    def __init__(
        self,
        rho: float = 1.0,
        steps: int = 5,
        blocks: int = 4,
        grid: float | None = None,
        bits: int = 16,
        round: Round | None = None,
    ) -> None:
        super().__init__(None, rho, grid=grid, bits=bits, round=round)
        self.rho, self.blocks = float(rho), check_int("blocks", blocks, minimum=1)
        rule = ConvexSteps(batch_size=None, steps=check_int("steps", steps, minimum=1), warm_start=True)
        self.jobs = {"train": rule.replace(penalty=self.rho, blocks=self.blocks, quantiser=self.quantiser)}

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        return {"problem": "gaussian_process", "data": "temperatures", "clients": 4}

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        check_int("strategy.blocks", self.blocks, minimum=1, maximum=fed.layout.size)

    def start(self, fed: Federation) -> None:
        """Set theta^0. No client has zeta_i and lambda_i before its first round."""
        super().start(fed)
        self.zeta, self.dual = torch.zeros((2, fed.clients, fed.layout.size), dtype=fed.layout.dtype)

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set theta to the mean of all zeta_i + lambda_i / rho, and return theta or Q(theta)."""
        sent = fed.model
        for reply in replies:
            i, zeta = reply.client, reply["model"]
            if self.joined[i]:
                self.dual[i] += self.rho * (self.zeta[i] - sent)
            self.zeta[i] = zeta if self.quantiser is None else self.quantiser.values(zeta, sent.dtype)
            self.joined[i] = True
        self.theta = (self.zeta + self.dual / self.rho)[self.joined].mean(dim=0)
        return self.quantise_theta(fed)
