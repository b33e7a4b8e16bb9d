"""FedADMM: federated ADMM with sampled clients and inexact local solves (Gong, Li, Freris 2022, arXiv 2204.03529).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; f_i: mean loss of client i;
            g_i: its gradient over a mini-batch; w_i, y_i: its model and its dual variable; theta: the server's model;
            S: clients whose updates arrive in a round; eta_l: ``local.lr``; d: number of parameters
Objective   min sum_i p_i f_i(w_i)  subject to  w_i = theta, p_i = 1 / N (``uniform``) or n_i / n (``samples``)
Client i    K steps  w <- w - eta_l (g_i(w) + y_i + rho (w - theta))  towards the minimum of
            f_i(w) + y_i^T w + rho / 2 ||w - theta||^2, from theta, or with ``warm_start`` from its last w_i;
            y_i^+ = y_i + rho (w_i^+ - theta);  Delta_i = (w_i^+ + y_i^+ / rho) - (w_i + y_i / rho)
Server      theta <- theta + sum_{i in S} p_i Delta_i, so that always theta = sum_i p_i (w_i + y_i / rho), which is the
            server's step of ADMM (as in Wang, Marella, Anderson 2022, arXiv 2203.15104). At first all w_i are theta^0
            and all y_i are 0.
            With ``server_lr`` = eta:  theta <- theta + eta sum_{i in S} a_i Delta_i,
            a_i = 1 / |S| or n_i / sum_{j in S} n_j
New rho     A subclass may change rho during a run, as the rule's ``penalty`` and as part of its ``prox``. The y_i stay,
            and each w_i + y_i / rho above has the rho of the task that computed it.
Quantised   With ``grid`` = D, the clients use Q(w_i^+) in place of w_i^+ and Q(theta) in place of theta. Q rounds at
            random to multiples of D, without bias. All that is sent is then a multiple of D, and is sent as whole
            numbers of ``bits``. This is the exchange of SLIM-KL (arXiv 2309.08201); its error is O(D).
State       2 d on a client (w_i, y_i), 2 d on the server (theta, theta^0)
Traffic     1 d down, 1 d up per client and round; with ``grid`` d numbers of ``bits`` each
Defaults    uniform weights, as in the paper, and rho = 0.01, as in the authors' code. ``server_lr`` is not set. For
            uniform weights this is the paper's eta = |S| / N, which converges with sampled clients. The paper's other
            choice, eta = 1, is faster but can diverge.
Departures  A client has no w_i before its first task. So it starts from theta, also with ``warm_start``, and sends
            w_i^+ + y_i^+ / rho, from which the server subtracts theta^0. A proximal term of the local rule
            (``local.prox``) is added to rho in the steps, but not in the duals.
Released    The authors' code (github.com/YonghaiGong/FedADMM) has theta in place of the last w_i in Delta_i, which is
            then 2 (w_i^+ - theta). With sampled clients it does not converge to the optimum.
            ``strategy=fedadmm_released`` is here for comparison, with the code's eta = 1, and 0.5 after round 60. Add
            ``random_epochs=10`` and ``local.momentum=0.5`` for the code's local steps.

To change rho during a run, change ``penalty`` and ``prox`` by the same amount. With sampled clients, each change moves
theta until all clients have trained again, so let rho settle before the end of the run.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ClientTerms,
    ConfigError,
    Context,
    CorrectedSGD,
    Correction,
    Draw,
    Federation,
    Layout,
    LocalSGD,
    Quantiser,
    Reply,
    Round,
    SimulationError,
    Synchronous,
    Task,
    TensorSpec,
    Workload,
    check_bool,
    check_choice,
    check_int,
    check_number,
    check_optional_int,
    check_optional_number,
    objective_weights,
    reply_weights,
    weighted_sum,
    widened,
)


@dataclass
class AugmentedSGD(CorrectedSGD):
    """Local steps on the augmented Lagrangian. The client state has the dual y, the last model w and the last rho.

    Clients are trained in groups: a vector such as ``x`` is a stack ``[n, d]`` with a row for each of ``n`` clients.

    Args:
        penalty: rho in the dual's step. In the local steps, rho is part of ``prox``.
        warm_start: start from the client's last model.
        released: compute the update as the authors' code does, which does not need the last model.
        quantiser: rounds what is sent; None for full precision.
    """

    penalty: float = 0.01
    warm_start: bool = False
    released: bool = False
    quantiser: Quantiser | None = None
    replaced_methods = ("run", "origin", "finish", "payload_spec")  # a user's rule must not override these

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.released:  # the paper's Delta divides by rho
            check_number("penalty", self.penalty, above=0)

    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        """Return the size of Delta, or of its codes."""
        if self.quantiser is None:
            return super().payload_spec(layout)
        return {"delta": self.quantiser.spec(layout)}

    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        """Start with y = 0 and without a last model w; ``joined`` is 1 for clients that have one.

        In the paper, w is theta^0 at first. A client that first takes part in a later round has never received theta^0.
        So its w is 0 here, and the server subtracts the missing theta^0 from its first update (``FedADMM.delta``).
        """
        state = {**super().initial_state(layout), "dual": layout.zeros()}
        if self.released:
            return state
        joined = torch.zeros(1, dtype=layout.dtype)
        last_penalty = torch.full_like(widened(joined), self.penalty)
        return {**state, "model": layout.zeros(), "joined": joined, "last_penalty": last_penalty}

    def origin(self, ctx: Context) -> Tensor:
        """Return theta, or for a warm start the client's last w if it has one."""
        if self.quantiser is not None:  # the server has sent the codes of Q(theta) instead of a model
            ctx.start = self.quantiser.values(ctx.message["theta"], ctx.start.dtype)
        x = ctx.start_copy()
        if self.warm_start:
            # A client without examples makes no steps. It must start from theta, or y would grow by rho (w - theta)
            # forever.
            makes_steps = torch.from_numpy(ctx.steps).to(x.device, non_blocking=True).unsqueeze(1) > 0
            has_last_model = ctx.state["joined"] > 0
            x.copy_(torch.where(makes_steps & has_last_model, ctx.state["model"], x))
        return x

    def corrected_by(self, ctx: Context) -> Correction:
        """Follow g + y, to which :class:`LocalSGD` adds the proximal term rho (w - theta)."""
        return Correction(plus=ctx.state["dual"])

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Store y^+ = y + rho (w^+ - theta) and w^+, and return Delta.

        With a quantiser w^+ is rounded first. Then theta, w, y / rho and Delta are all multiples of its step.
        """
        if self.quantiser is not None:
            codes = self.quantiser.codes(x, ctx.rng("quantisation").uniform(x.shape[-1]))
            x = self.quantiser.values(codes, x.dtype)

        # The dual's step. x is w^+, and ctx.start is the theta that the client has received.
        last_dual = ctx.state["dual"]
        ctx.state["dual"] = last_dual + self.penalty * (x - ctx.start)
        if self.released:
            return {"delta": 2 * (x - ctx.start)}

        # The server needs w and y only in the sum w + y / rho, so the client sends one vector: the change of this term.
        # The last term must be subtracted exactly as it was added, that is, with the rho of the client's last task.
        rho = self.penalty * torch.ones_like(widened(ctx.state["joined"]))  # [n, 1]
        last_rho = ctx.state.get("last_penalty", rho)
        growth = rho / last_rho  # exactly 1 unless rho has changed
        last_term = ctx.state["model"] + (last_dual / self.penalty).mul_(growth)
        ctx.state.update(model=x, joined=torch.ones_like(ctx.state["joined"]), last_penalty=rho)
        delta = x + ctx.state["dual"] / self.penalty - last_term
        if self.quantiser is None:
            return {"delta": delta}

        codes = self.quantiser.nearest(delta)
        # After a change of rho, y / rho is no multiple of the grid, so the codes differ from Delta. Move y by the same
        # rounding. Otherwise theta would differ from the mean of the clients' terms forever.
        rounding = self.quantiser.values(codes, x.dtype) - delta
        ctx.state["dual"] += torch.where(growth != 1, self.penalty * rounding, 0.0)
        return {"delta": codes}

    def untrained_payload(
        self, start: Tensor, message: Mapping[str, Tensor], state: Mapping[str, Tensor], rng: Callable[[str], Draw]
    ) -> dict[str, Tensor]:
        """Return theta for a new client, whose first update is a whole model and not a change.

        Privacy then clips the difference of this update from theta, and not the model itself.
        """
        if self.released or state["joined"].any():
            return {}
        return {"delta": start}


class FedADMM(Synchronous):
    """ADMM in rounds of sampled clients. The server's model is the mean of all clients' w_i + y_i / rho.

    Args:
        rho: penalty of the constraint w_i = theta.
        server_lr: eta, the server learning rate; None keeps theta the mean of all w_i + y_i / rho; 1 is faster and may
            diverge.
        warm_start: True to start clients from their own last models instead of the global model.
        random_epochs: E: each client makes 1 to E passes over its data, drawn at random, instead of local.epochs.
        grid: models and updates are rounded at random to multiples of this before they are sent; None does not round.
        bits: size of each rounded number: 8, 16 or 32.
        weighting: weights of updates: samples or uniform.
        released: True to compute updates as the authors' code does: 2 (w - theta), biased under sampling.
        later_server_lr: eta after switch_round; None for server_lr in all rounds.
        switch_round: last round in which eta is server_lr.
    """

    no_server_reason = "keeps its model equal to the mean of the clients' augmented models"
    methods_with_replies = (*Synchronous.methods_with_replies, "delta")
    terms_of_theta = ClientTerms()  # stores nothing, unless `start` replaces it
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        rho: float = 0.01,
        server_lr: float | None = None,
        warm_start: bool = False,
        random_epochs: int | None = None,
        grid: float | None = None,
        bits: int = 16,
        weighting: str = "uniform",
        released: bool = False,
        later_server_lr: float | None = None,
        switch_round: int = 60,
        round: Round | None = None,
    ) -> None:
        rho = check_number("rho", rho, above=0)
        grid = check_optional_number("grid", grid, above=0)
        self.quantiser: Quantiser | None = None
        if grid is not None:
            self.quantiser = Quantiser(grid, bits)
        self._bits = bits  # for the warning that it has no effect without a grid
        self.released = check_bool("released", released)
        warm_start = check_bool("warm_start", warm_start)
        if self.released and (warm_start or self.quantiser is not None):
            raise ConfigError("released=true: the released code has neither warm_start nor grid; leave them out")
        if local is None:
            local = LocalSGD()
        # The rule gets rho twice. LocalSGD adds prox * (w - theta) to the gradient of each step, so rho is added to the
        # user's own `prox`. The dual's step needs rho alone, which is `penalty`.
        rule = AugmentedSGD.wrapping(
            local,
            prox=local.prox + rho,
            penalty=rho,
            warm_start=warm_start,
            released=self.released,
            quantiser=self.quantiser,
        )
        super().__init__(rule, round)
        self.sends_model = self.quantiser is None  # with a quantiser, `message` has the codes of Q(theta) instead
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        self.server_lr = check_optional_number("server_lr", server_lr, above=0)
        self.later_server_lr = check_optional_number("later_server_lr", later_server_lr, above=0)
        self.switch_round = check_int("switch_round", switch_round)
        self.random_epochs = check_optional_int("random_epochs", random_epochs, minimum=1, maximum=10**6)

    # ---- the algorithm -------------------------------------------------------------------------------

    def start(self, fed: Federation) -> None:
        """Set theta^0, which all w_i are at first."""
        # The strategy keeps theta itself, because it is a sum over all rounds, in which rounding errors would stay.
        # The published model may be quantised, or have only 16 bits; `widened` gives at least float32.
        self.theta = widened(fed.model)
        self.initial = self.theta
        self.joined = np.zeros(fed.clients, dtype=np.bool_)
        """True for the clients of which theta contains an update."""
        self.quantise_theta(fed)  # for the first message
        self.terms_of_theta = ClientTerms(fed, self.weighting)

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set theta <- theta + sum_i p_i Delta_i, or theta + eta sum_i a_i Delta_i, and return theta or Q(theta)."""
        clients = [reply.client for reply in replies]
        eta = self.server_lr
        if self.later_server_lr is not None and fed.round > self.switch_round:
            eta = self.later_server_lr
        if eta is None:
            # The weights are shares of all clients, and not of those in this round. The absent clients' terms have not
            # changed, so theta stays the mean over all clients, which is the exact server step of ADMM.
            weights = objective_weights(fed.samples, self.weighting)[clients]  # p_i
        else:
            weights = eta * np.array(reply_weights(replies, self.weighting))  # eta a_i
        deltas = [self._delta_unless_summed(reply) for reply in replies]
        self.theta = self.theta + weighted_sum(deltas, weights)
        self.terms_of_theta.add(replies, deltas)  # only for `on_samples`
        self.joined[clients] = True
        return self.quantise_theta(fed)

    def delta(self, reply: Reply) -> Tensor:
        """Return Delta_i. A client's first update lacks the term -w_i = -theta^0, which is added here."""
        delta = reply["delta"]
        if self.quantiser is not None:
            delta = self.quantiser.values(delta, self.theta.dtype)
        if self.released or self.joined[reply.client]:
            return delta
        return delta - self.initial

    def local_steps(self, fed: Federation, clients: NDArray[np.int64]) -> NDArray[np.int64] | None:
        """Return the steps of 1 to E passes over each client's examples, drawn at random."""
        if self.random_epochs is None:
            return None
        epochs = 1 + fed.rng("epochs", self.draws, clients).integers(self.random_epochs)
        return epochs * self.jobs["train"].batches_per_epoch(fed.samples[clients])

    # ---- quantised messages --------------------------------------------------------------------------

    def quantise_theta(self, fed: Federation) -> Tensor:
        """Store the codes of Q(theta) for the next message, and return Q(theta); without a quantiser, return theta."""
        self.codes: Tensor | None = None
        if self.quantiser is None:
            return self.theta.to(fed.layout.dtype)
        try:
            self.codes = self.quantiser.codes(self.theta, fed.rng("quantisation", self.draws).uniform(len(self.theta)))
        except ValueError as error:
            name = type(self).__name__
            raise SimulationError(f"{name} cannot send its model: {error}; take a larger grid or more bits") from None
        return self.quantiser.values(self.codes, fed.layout.dtype)

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Send the codes of Q(theta), if there is a quantiser."""
        if self.codes is None:
            return {}
        return {"theta": self.codes}

    # ---- deployments whose clients change ------------------------------------------------------------

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Set theta = sum_i p_i (w_i + y_i / rho) for the new p_i; it is published at the end of the round."""
        old_p = objective_weights(before, self.weighting)
        new_p = objective_weights(fed.samples, self.weighting)
        if np.array_equal(old_p, new_p):
            return
        if self.server_lr is not None or self.later_server_lr is not None:
            # With eta, theta is not the weighted mean of the clients' terms, so it cannot be computed for other p_i.
            if self.joined.any():
                raise ConfigError(
                    "strategy.server_lr: FedADMM cannot give the earlier updates of its clients their new weights; "
                    "leave it out, or start a new deployment with initial=FILE"
                )
            return
        change = self.terms_of_theta.reweighted(self.theta - self.initial, before, fed.samples, self.weighting)
        self.theta = self.initial + change

    # ---- running sums for large models ---------------------------------------------------------------

    def weights_on_arrival(self, fed: Federation, reply: Reply) -> dict[str, float]:
        """Convert the update to Delta_i and return p_i, so that those of a large model are added up as they arrive.

        Delete this method if you edit how :meth:`aggregate` uses the updates.
        """
        if self.server_lr is not None or self.later_server_lr is not None:
            return {}  # a_i is only known at the end of the round
        reply.payload["delta"] = self._delta_unless_summed(reply)
        return {"delta": objective_weights(fed.samples, self.weighting)[reply.client]}

    def _delta_unless_summed(self, reply: Reply) -> Tensor:
        """Return :meth:`delta`, or the placeholder of an update that is already in the running sum."""
        if not isinstance(reply["delta"], Tensor):  # `weights_on_arrival` has converted it
            return reply["delta"]
        return widened(self.delta(reply))

    # ---- what the run reads from the strategy --------------------------------------------------------

    @override
    def check_federation(self, fed: Federation) -> None:
        if self.quantiser is not None:
            try:
                self.quantiser.nearest(fed.model)
            except ValueError as error:
                raise ConfigError(f"strategy.grid={self.quantiser.step:g}: too fine for the model, {error}") from None

    @override
    def unused_settings(self) -> dict[str, str]:
        found = super().unused_settings()
        if self.quantiser is None:
            found["strategy.bits"] = "with strategy.grid=null"
        if self.later_server_lr is None:
            found["strategy.switch_round"] = "with strategy.later_server_lr=null"
        if self.random_epochs is not None:
            for key in ("local.epochs", "local.steps"):
                found[key] = f"with strategy.random_epochs={self.random_epochs}"
        return found

    @override
    def planned_workload(
        self, rounds: int, cohort: int, clients: NDArray[np.int64], edge_of: NDArray[np.int64] | None
    ) -> Workload:
        workload = super().planned_workload(rounds, cohort, clients, edge_of)
        if self.random_epochs is None:
            return workload
        longest = self.jobs["train"].replace(steps=None, epochs=self.random_epochs)
        steps_vary = workload.steps_vary or self.random_epochs > 1
        return workload._replace(longest_task=longest, steps_vary=steps_vary)
