"""FEDPE and FEDPG: principal components by ADMM, to detect anomalies (Nguyen et al. 2022, arXiv 2212.12121).

Symbols     n_i, n: examples of client i, of all clients; U_i: components of client i, the columns of a matrix;
            Z: the server's components; f_i(U) = mean_j ||x_j - U U^T x_j||^2 over its examples x_j; Y_i, T_i: its dual
            variables; M_+: M with 0 for negative entries; eta_l: ``local.lr``; d: number of entries of U_i
Objective   min sum_i n_i / n f_i(U_i)  subject to  U_i = Z, U_i^T U_i = I
Client i    receives Z, and sets Y_i <- Y_i + rho (U_i - Z). Then it makes K steps from its last U_i.
            FEDPE   U <- U - eta_l (G + 4 U ((T_i + rho h(U)) * (U^T U - I)_+)),  h(U) = (U^T U - I)_+^2 by entries,
                    after T_i <- T_i + rho h(U_i)
            FEDPG   U <- qf(U - eta_l (I - U U^T) G); qf(A) is Q of A = Q R, where R has a positive diagonal
            with G = grad f_i(U) + Y_i + rho (U - Z). It sends the change of V_i = U_i + Y_i / rho.
Manifold    The steps of FEDPG cannot rotate the columns of U within their subspace (``manifold=grassmann``). But G
            depends on such rotations. So the clients do not agree completely, and the error stops falling near the
            optimum. With ``manifold=stiefel``, U (U^T G + G^T U) / 2 replaces U U^T G, and the error falls to 0.
Server      Z = mean of the last V_i of all clients that have taken part, with the weights n_i
State       2 d on a client (U_i, Y_i), for FEDPE also T_i; 2 d on the server (Z, the sum of all n_i / n V_i)
Traffic     1 d down, 1 d up per client and round
Defaults    rho = 0.5. In the authors' code, rho = 0.01 is divided by n_i, so that the clients hardly agree within the
            rounds of the paper. Set ``local.steps=30 local.batch_size=null`` for the code's 30 steps on all examples.
Departures  The paper's server averages the U_i of the clients in S, which is the same if all clients take part: then
            the sum of all n_i Y_i is 0. With sampled clients that mean does not converge. All dual variables are 0 at
            first, and a client's first U_i is qf(Z). In the authors' code they depend on a random Z with entries in
            [0, 1).

The score of an anomaly is its distance from the subspace, ||x - Z Z^T x||^2 (``problem=pca``).

A change of the rule's ``penalty`` during a run biases the server's mean, and the run warns.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ClientTerms,
    ConfigError,
    Context,
    Draw,
    Federation,
    Layout,
    LocalSGD,
    PlannedTask,
    Reply,
    Round,
    Synchronous,
    Work,
    check_choice,
    check_number,
    objective_weights,
    weighted_sum,
)


def by_client(function: Callable[..., Tensor], *stacks: Tensor) -> Tensor:
    """Apply a function of matrices to the clients one by one, so that no result depends on the other clients."""
    return torch.stack([function(*(each.clone() for each in matrices)) for matrices in zip(*stacks, strict=True)])


def orthonormal(a: Tensor) -> Tensor:
    """Return qf(A). The signs make it unique, so that the components of different clients can be averaged."""
    q, r = torch.linalg.qr(a)
    return torch.where(r.diagonal() < 0, -q, q)


@dataclass
class ConsensusSteps(LocalSGD):
    """Local steps along G. The client state has U_i (0 before the first task) and Y_i, as matrices.

    Args:
        penalty: rho.
    """

    penalty: float = 0.5
    replaced_methods = ("run", "origin", "finish", "payload_spec")  # a user's rule must not override these

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        if [len(shape) for shape in problem.layout.shapes] != [2]:
            raise ConfigError(
                "problem: federated PCA needs a model that is one matrix; take problem=pca local.steps=30"
            )

    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        """Start without components, and with Y_i = 0."""
        zero = layout.zeros().view(layout.shapes[0])
        return {**super().initial_state(layout), "components": zero, "dual": zero.clone()}

    def untrained_payload(
        self, start: Tensor, message: Mapping[str, Tensor], state: Mapping[str, Tensor], rng: Callable[[str], Draw]
    ) -> dict[str, Tensor]:
        """Return qf(Z) for a new client, whose first update is all of V_i."""
        u = state["components"]
        return {} if u.any() else {"delta": orthonormal(start.reshape(u.shape)).flatten()}

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        # U^T with a matrix, and U with the result
        products = sum(4 * math.prod(shape) * shape[1] for shape in task.layout.shapes if len(shape) == 2)
        return [*super().planned_work(task), Work(flops=task.steps * products)]

    def origin(self, ctx: Context) -> Tensor:
        """Set Y_i <- Y_i + rho (U_i - Z), and return U_i; for a new client return qf(Z)."""
        u, dual = ctx.state["components"], ctx.state["dual"]
        self.sent = u + dual / self.penalty  # V_i of the last task
        self.z = ctx.start.reshape(u.shape)
        has_components = u.flatten(1).any(dim=1)[:, None, None]
        ctx.state["dual"] = torch.where(has_components, dual + self.penalty * (u - self.z), dual)
        x = ctx.start_copy()
        x.copy_(torch.where(has_components, u, by_client(orthonormal, self.z)).flatten(1))
        return x

    def lagrangian_gradient(self, ctx: Context, u: Tensor, batch: Any) -> Tensor:
        """Return G of all clients, as matrices ``[n, features, components]``."""
        gradient = super().direction(ctx, u.flatten(1), batch).reshape(u.shape)
        return gradient + ctx.state["dual"] + self.penalty * (u - self.z)

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Store U_i, and return the change of V_i."""
        u = ctx.state["components"] = x.reshape(self.z.shape).clone()
        return {"delta": (u + ctx.state["dual"] / self.penalty - self.sent).flatten(1)}


@dataclass
class EuclideanSteps(ConsensusSteps):
    """The steps of FEDPE. The client state also has T_i."""

    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        """Start with T_i = 0."""
        state = super().initial_state(layout)
        components = state["dual"].shape[-1]
        return {**state, "overlap": torch.zeros((components, components), dtype=layout.dtype)}

    def origin(self, ctx: Context) -> Tensor:
        """Set T_i <- T_i + rho h(U_i), which is 0 for a new client."""
        excess = by_client(self.excess, ctx.state["components"])
        ctx.state["overlap"] = ctx.state["overlap"] + self.penalty * excess**2
        return super().origin(ctx)

    @staticmethod
    def excess(u: Tensor) -> Tensor:
        """Return (U^T U - I)_+, the square root of h(U)."""
        return (u.T @ u - torch.eye(u.shape[1]).to(u)).clamp_min(0.0)

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return G + 4 U ((T_i + rho h(U)) * (U^T U - I)_+)."""

        def constraint_gradient(u: Tensor, t: Tensor) -> Tensor:
            excess = self.excess(u)
            return 4 * u @ ((t + self.penalty * excess**2) * excess)

        u = x.reshape(self.z.shape)
        constraint = by_client(constraint_gradient, u, ctx.state["overlap"])
        return (self.lagrangian_gradient(ctx, u, batch) + constraint).flatten(1)


@dataclass
class GrassmannSteps(ConsensusSteps):
    """The steps of FEDPG, which keep the components orthonormal.

    Args:
        manifold: ``"grassmann"`` or ``"stiefel"``: the set on which the steps are made.
    """

    manifold: str = "grassmann"

    def __post_init__(self) -> None:
        super().__post_init__()
        self.manifold = check_choice("manifold", self.manifold, ("grassmann", "stiefel"))

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return the part of G that is tangential to the manifold, (I - U U^T) G for subspaces."""

        def tangential(u: Tensor, g: Tensor) -> Tensor:
            inside = u.T @ g
            return g - u @ (inside if self.manifold == "grassmann" else (inside + inside.T) / 2)

        u = x.reshape(self.z.shape)
        return by_client(tangential, u, self.lagrangian_gradient(ctx, u, batch)).flatten(1)

    def one_step(self, ctx: Context, x: Tensor, batch: Any, memory: Any) -> Tensor:
        """Return qf(U - eta_l (I - U U^T) G)."""
        x, k = super().one_step(ctx, x, batch, memory), ctx.running
        x[:k] = by_client(orthonormal, x[:k].reshape(self.z[:k].shape)).flatten(1)
        return x


class FedPE(Synchronous):
    """ADMM in rounds of sampled clients, with gradient steps and a penalty for components that are not orthonormal.

    Args:
        rho: penalty of the constraints, relative to the total variance; about the share of the first component.
    """

    no_server_reason = "keeps its components equal to the mean of the clients' augmented components"
    terms_of_total = ClientTerms()  # stores nothing, unless `start` replaces it

    def __init__(self, local: LocalSGD | None = None, rho: float = 0.5, round: Round | None = None) -> None:
        super().__init__(self.make_rule(local, check_number("rho", rho, above=0)), round)

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        # An epoch is one step for most clients, which is too few to leave the random subspace of the start.
        return {"problem": "pca"} if "local.epochs" in given else {"problem": "pca", "local.steps": 30}

    def make_rule(self, local: LocalSGD | None, rho: float) -> ConsensusSteps:
        """Return what the clients compute."""
        return EuclideanSteps.wrapping(local, penalty=rho)

    def start(self, fed: Federation) -> None:
        """Begin with an empty mean."""
        self.total = fed.layout.zeros()
        self.joined = np.zeros(fed.clients, dtype=np.bool_)
        self.terms_of_total = ClientTerms(fed, "samples")

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Give the V_i in the mean their new weights."""
        self.total = self.terms_of_total.reweighted(self.total, before, fed.samples, "samples")

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return Z, the mean of the last V_i of all clients that have taken part."""
        p, clients = objective_weights(fed.samples, "samples"), [each.client for each in replies]
        self.joined[clients] = True
        self.total = self.total + weighted_sum([each["delta"] for each in replies], p[clients].tolist())
        self.terms_of_total.add(replies, [each["delta"] for each in replies])
        return self.total / float(p[self.joined].sum())


class FedPG(FedPE):
    """FEDPE with steps that keep the components orthonormal, instead of a penalty.

    Args:
        rho: penalty of the constraint U_i = Z, relative to the total variance; about the share of the first component.
        manifold: grassmann, as in the paper, or stiefel, which converges to the exact subspace.
    """

    def __init__(
        self,
        local: LocalSGD | None = None,
        rho: float = 0.5,
        manifold: str = "grassmann",
        round: Round | None = None,
    ) -> None:
        self.manifold = manifold
        super().__init__(local, rho, round)

    @override
    def make_rule(self, local: LocalSGD | None, rho: float) -> ConsensusSteps:
        return GrassmannSteps.wrapping(local, penalty=rho, manifold=self.manifold)
