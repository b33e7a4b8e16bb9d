"""AFA: anarchic federated averaging, cross-device and cross-silo (Yang et al. 2022, arXiv 2108.09875).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            g_i: its gradient over a mini-batch; x: the server's model; eta_l: ``local.lr``; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = 1 / N (``uniform``) or n_i / n (``samples``). AFA-CD minimises this only if
            all clients send updates equally often; otherwise frequent clients count more.
Client i    may take part at any time. It makes any number K of local steps x_{k+1} = x_k - eta_l g_i(x_k) from the
            current model x_mu, and sends their mean gradient G_i = 1 / K sum_k g_i(x_k) = (x_mu - x_K) / (eta_l K).
Server      AFA-CD  after every m updates:  x <- x - eta sum_{i in M} w_i G_i, M the last m updates,
                    w_i = 1 / m or n_i / sum_{j in M} n_j
            AFA-CS  stores the latest G_j of every client, 0 at first;  after every m updates:
                    x <- x - eta sum_j p_j G_j, the sum over all clients
            G_i has eta_l divided out, so each step is multiplied by the factor that a schedule of eta_l has in the
            round of its last update, unless ``schedule_server_lr`` is false.
State       none on clients. AFA-CD: (m + 1) d on the server (x, the last m updates); AFA-CS: also all G_j and their sum
Traffic     1 d down, 1 d up per update
Defaults    uniform weights, K uniform from 1 to 20 in every task, no pause between tasks; m is the cohort. eta is a
            rate for gradients: the server rate eta_g of FedAvg corresponds to eta = eta_g eta_l K. Updates are about
            N / m versions old and are not discounted, so eta must fall as N grows. In the paper's theory for T server
            steps, eta_l is proportional to 1 / sqrt(T), and eta to sqrt(m K / T) for AFA-CD, to sqrt(N K / T) for
            AFA-CS.
Auto        The default, ``server_lr=auto``, is our rule and not the paper's. In each step
            eta = min(0.3, c m / A), with A tasks in flight, c = 1 for AFA-CD and c = 0.5 for AFA-CS. These constants
            suit the default problem, where eta_l K is about 1; with much less local work, eta may be too large.
Departures  No others are known, there is no public code. The paper assumes for AFA-CS that every client has sent an
            update within a bounded time. Here the server does not wait for that: clients without an update count as
            G_j = 0, so the first steps are short.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ConfigError,
    Federation,
    LocalSGD,
    PlainStep,
    Reply,
    Strategy,
    Timer,
    Workload,
    check_bool,
    check_choice,
    check_int,
    check_number,
    check_optional_int,
    mean_update,
    suggested_time_limit,
    widened,
)

MAX_AUTO_LR = 0.3
"""The largest eta that ``server_lr=auto`` chooses."""


class AfaCd(Strategy):
    """AFA-CD: clients take part at any time, and the server descends along the mean of their last mean gradients.

    Args:
        local: the local rule; clients send its mean gradient.
        server_lr: eta, the server learning rate on the mean gradient; with eta_g eta_l K steps are as long as in
            FedAvg. auto lowers it as more clients train at once.
        buffer_size: m, updates per server step; None for the run's cohort.
        max_steps: a task runs 1 to this many local steps, drawn uniformly, unless ``local.steps`` is set.
        pause: mean seconds that a client pauses before each task, exponentially distributed; 0 for no pauses.
        server: the server's optimizer.
        weighting: weights of updates: samples or uniform.
        schedule_server_lr: True to apply the schedule of the local learning rate to the server's rate, too.
    """

    clients_choose_steps = True  # in a deployment; in a simulation max_steps sets their number
    works_on_any_device = True

    # For server_lr=auto:
    good_rate_times_staleness = 1.0  # c; measured with 50 and 100 clients on the default problem
    tasks_counted = 0  # A, the number of tasks in flight
    tasks_counted_at = -1.0  # the time at which A was counted
    sum_of_auto_rates = 0.0  # for the metric server_rate_mean

    def __init__(
        self,
        local: LocalSGD | None = None,
        server_lr: float | str = "auto",
        buffer_size: int | None = None,
        max_steps: int = 20,
        pause: float = 0.0,
        server: PlainStep | None = None,
        weighting: str = "uniform",
        schedule_server_lr: bool = True,
    ) -> None:
        if local is None:
            local = LocalSGD()
        # Clients send their mean gradient G_i, and not the change of their model. The change grows with the number of
        # steps, which each client chooses for itself, so clients that make many steps would dominate.
        super().__init__(local.replace(uploads="gradient"), server)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        self.server_lr: float | str = "auto"
        if server_lr != "auto":
            try:
                self.server_lr = check_number("server_lr", server_lr, above=0)
            except ConfigError as error:
                raise ConfigError(f"{error}, or auto") from None
        self.buffer_size = check_optional_int("buffer_size", buffer_size, minimum=1)
        self.max_steps = check_int("max_steps", max_steps, minimum=1, maximum=10**9)
        self.pause = check_number("pause", pause, minimum=0, maximum=1e9)
        self.schedule_server_lr = check_bool("schedule_server_lr", schedule_server_lr)
        self.arrived: list[Reply] = []
        """Updates since the last server step."""

    # ---- the clients' decisions ----------------------------------------------------------------------

    def start(self, fed: Federation) -> None:
        """Set the number of tasks of each client to 0."""
        self.tasks = np.zeros(fed.clients, dtype=np.int64)
        """Number of tasks of each client, including one that begins after a pause. A client's pauses and steps are
        drawn by this number, so they do not depend on what the other clients do."""
        self.pausing = np.zeros(fed.clients, dtype=np.bool_)
        """True for clients that pause before their next task."""

    def schedule(self, fed: Federation) -> None:
        """Let each idle client begin its next task, now or after a pause.

        In the paper, the server chooses no clients: each client decides when it takes part, and how many steps it
        makes. Here the strategy simulates these decisions by random pauses and random numbers of steps.
        """
        idle = np.flatnonzero(fed.online & ~fed.busy & ~self.pausing)  # fed.idle() would include pausing clients
        idle = idle[fed.samples[idle] > 0]
        if not len(idle):
            return
        self.tasks[idle] += 1
        if not self.pause:
            self.begin_tasks(fed, idle)
            return
        self.pausing[idle] = True
        waits = self.pause * fed.rng("pause", idle, self.tasks[idle]).exponential()
        for client, wait in zip(idle.tolist(), waits.tolist(), strict=True):
            fed.timer(fed.now + wait, ("pause", client))

    def on_timer(self, fed: Federation, timer: Timer) -> None:
        """End a client's pause, and begin its task. If it is offline, :meth:`schedule` begins one later."""
        client = timer.tag[1]  # the tag is ("pause", client)
        self.pausing[client] = False
        if fed.online[client]:
            self.begin_tasks(fed, np.array([client]))

    def begin_tasks(self, fed: Federation, clients: NDArray[np.int64]) -> None:
        """Give a task to each client, with K drawn from 1 to ``max_steps`` unless the local rule has fixed steps."""
        steps = None
        if self.jobs["train"].steps is None:
            uniform = fed.rng("local steps", clients, self.tasks[clients]).uniform()  # above 0, so K is at least 1
            steps = np.ceil(self.max_steps * uniform).astype(np.int64)
        fed.dispatch(clients, steps=steps)

    # ---- the server's step ---------------------------------------------------------------------------

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Store the update; after every m updates publish x <- x - eta G."""
        self.arrived.append(reply)
        self._count_tasks_in_flight(fed)
        m = self.buffer_size or fed.cohort
        if len(self.arrived) < m:
            return

        step = -self.rate_of_server_step(fed) * self.gradient(fed)
        step = self.server(step)  # the server's optimizer; the default leaves the step as it is
        if self.schedule_server_lr:
            # G has the local rate divided out. Without this factor, a decay of that rate would shorten the steps of
            # the methods in a comparison that send model changes, but not those of AFA.
            round_of_last_update = (fed.updates - 1) // fed.cohort
            step = step * self.jobs["train"].schedule(round_of_last_update)
        fed.publish(fed.model + step, used=self.arrived)
        self.arrived = []

    def gradient(self, fed: Federation) -> Tensor:
        """Return G = sum_{i in M} w_i G_i."""
        return mean_update(self.arrived, self.weighting, "gradient")

    def rate_of_server_step(self, fed: Federation) -> float:
        """Return eta; for ``auto`` this is min(0.3, c m / A).

        With A tasks in flight, an update is about A / m versions old. AFA does not discount stale updates, so ``auto``
        divides the rate by this staleness. Call this once for each step, because it adds up the rates for a metric.
        """
        if not isinstance(self.server_lr, str):
            return self.server_lr
        m = self.buffer_size or fed.cohort
        rate = min(MAX_AUTO_LR, self.good_rate_times_staleness * m / self.tasks_counted)
        self.sum_of_auto_rates += rate
        return rate

    def _count_tasks_in_flight(self, fed: Federation) -> None:
        """Set A, at the first update of an instant.

        Equally fast clients finish in the same instant, and only get their next tasks at its end. A count at a later
        update of that instant would be too low, and could fall to 0.
        """
        if fed.now != self.tasks_counted_at:
            self.tasks_counted = fed.in_flight + 1  # with the task whose update has just arrived
            self.tasks_counted_at = fed.now

    # ---- what the run reads from the strategy --------------------------------------------------------

    @override
    def metrics(self, fed: Federation) -> Mapping[str, float]:
        """Return the mean of eta over all steps so far, if it is ``auto``."""
        if not self.sum_of_auto_rates:
            return {}
        return {"server_rate_mean": self.sum_of_auto_rates / fed.version}

    @override
    def hint_after_run(self, fed: Federation) -> str | None:
        """Suggest a limit of time if the limit of rounds has ended the run after few updates from each client."""
        budget = suggested_time_limit(fed)
        if budget is None:
            return None
        took = f"{fed.updates} updates took only {fed.now:.2g} virtual seconds"
        return f"all clients train at once, so {took}; try {budget}"

    @override
    def allowed_concurrency(self, fed: Federation) -> int:
        return fed.clients

    @override
    def unused_settings(self) -> dict[str, str]:
        steps = self.jobs["train"].steps
        found = {**super().unused_settings(), "selection": "because all available clients train"}
        if steps is None:
            found["local.epochs"] = f"with strategy.max_steps={self.max_steps}"
        else:
            found["strategy.max_steps"] = f"with local.steps={steps}"
        return found

    @override
    def planned_workload(
        self, rounds: int, cohort: int, clients: NDArray[np.int64], edge_of: NDArray[np.int64] | None
    ) -> Workload:
        workload = super().planned_workload(rounds, cohort, clients, edge_of)
        rule = self.jobs["train"]
        if rule.steps is not None:
            return workload
        return workload._replace(longest_task=rule.replace(steps=self.max_steps), steps_vary=self.max_steps > 1)


class AfaCs(AfaCd):
    """AFA-CS: as AFA-CD, but the server descends along the mean of all clients' latest mean gradients."""

    good_rate_times_staleness = 0.5
    works_on_any_device = True

    @override
    def vectors_per_client(self, fed: Federation) -> float:
        return 1  # G_j

    def start(self, fed: Federation) -> None:
        """Begin with G_j = 0 for all clients."""
        super().start(fed)
        self.G: dict[int, Tensor] = {}
        """The latest G_j of each client that has sent one; with sample weights, n_j G_j."""
        # Adding up all G_j for each step would take N vector operations, so the sum is corrected at each update. The
        # rounding errors of all corrections stay in it, which is why it has double precision.
        self.G_sum = fed.layout.zeros().double()

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Replace the client's G_i, or for sample weights n_i G_i; after every m updates publish x <- x - eta G."""
        weight = 1
        if self.weighting == "samples":
            weight = reply.samples
        new = widened(reply["gradient"]) * weight
        old = self.G.get(reply.client)
        if old is None:
            self.G_sum += new
        else:
            self.G_sum += new.to(torch.float64, copy=True).sub_(old)  # new - old, in place to save a vector
        self.G[reply.client] = new
        self._continue_as_afa_cd(fed, reply)

    def _continue_as_afa_cd(self, fed: Federation, reply: Reply) -> None:
        # This call has its own method so that you can paste `on_reply` into a subclass and edit it. There, super()
        # would be AfaCs, whose `on_reply` would undo your edit.
        super().on_reply(fed, reply)

    def gradient(self, fed: Federation) -> Tensor:
        """Return G = sum_j p_j G_j."""
        # The mean is over all clients, not only over those that have sent an update. So each client has the same p_j
        # however often it takes part, which removes AFA-CD's bias towards frequent clients.
        if self.weighting == "samples":
            total = int(fed.samples.sum())
        else:
            total = int(np.count_nonzero(fed.samples))
        return (self.G_sum / total).to(fed.layout.dtype)
