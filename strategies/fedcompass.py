"""FedCompass: chooses local steps so that groups of clients finish together (Li et al. 2024, arXiv 2309.14675).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            x: the server's model; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = n_i / n (``samples``) or 1 / N (``uniform``)
Scheduler   :class:`Compass` measures the speed of each client and puts it into a group. It chooses the number Q_i of
            local steps such that all clients of the group are expected to finish at the same time.
Client i    exactly Q_i local steps from the model x that it has received; Delta_i = x_Q - x
Server      An update has the weight c_i = alpha s(u_i) p_i, s(u) = (1 + u)^-1/2, u the number of models published
            between the start of the client's task and the arrival of its update. Each group g has a buffer B_g, and
            there is one buffer B for the late updates of all groups.
            first update of a client    x <- x + c_i Delta_i, and the client gets its next task
            update in time              B_g <- B_g + c_i Delta_i, and the client waits for its group
            late update                 B <- B + c_i Delta_i, and the client gets its next task in another group
            When all clients of group g have finished, or at the group's deadline:  x <- x + B_g + B,  B <- 0,  and the
            clients of the group get their next tasks. The weights in a group do not sum to 1, so a small group changes
            the model less.
Variants    FedCompass+N (``normalise``) divides each update by its number of steps, and multiplies their sum by the
            mean number Q = sum p_i Q_i / sum p_i. FedCompass+M has momentum on the server (``server=momentum``).
State       none on clients; d on the server, and d for each update that was not used yet
Traffic     1 d and one whole number (not counted) down, 1 d up per update
Defaults    Q_i from 20 to 100, as in the paper's figure 1; a group's deadline is 1.2 times its expected duration after
            its start; alpha = 0.9, s polynomial with a = 1/2, sample weights. A new measurement has the weight 0.9 in
            the estimate of a client's seconds per step. These values suit about ten clients. With many more, the
            first updates are up to N versions old and have tiny weights, so that a short run needs a larger alpha.
Departures  The paper does not treat lost tasks. Here the client leaves its group, and gets a new task when it is
            online. The staleness in the table ``events`` is that when an update was used. Its weight was computed from
            the staleness on arrival, which may be lower.
Released    The authors' code (APPFL) differs from the paper, and from release to release.
            ``strategy=fedcompass_released`` is github.com/APPFL/FedCompass at af96db2 with its example's deadline. The
            first task of a client has the most steps, p_i = 1 / N, and s(u) = (1 + u)^+1/2, with u counted when the
            update is used. A late update gets the weight 0 if its client sends another one before it is used. That code
            also replaces BatchNorm's statistics by the clients', which the preset does not. In earlier releases the
            local learning rate decays with the number of steps, and ``join_factor`` is 1.2.

The scheduler chooses the steps, so a subclass changes ``self.compass.min_steps`` and ``max_steps`` during a run, and
not the rule's ``steps`` or ``epochs``.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ConfigError,
    Federation,
    LocalSGD,
    PlainStep,
    Reply,
    StalenessWeight,
    Strategy,
    Task,
    Timer,
    Workload,
    check_bool,
    check_choice,
    check_int,
    check_number,
    objective_weights,
    suggested_time_limit,
    weighted_sum,
)

NS = 10**9
"""Nanoseconds in a second. The scheduler uses whole nanoseconds, so that rounding errors do not affect groups."""

# ---- the scheduler -------------------------------------------------------------------------------------


class Assignment(NamedTuple):
    """The next task of a client."""

    steps: int
    """Number of local steps."""
    group: int | None
    """Number of its group; None for the first task of a client, which measures its speed."""
    deadline: float | None
    """If the client has created its group, the group's deadline (virtual seconds), for which the strategy sets a timer;
    else None."""


class Arrival(NamedTuple):
    """How an update has arrived."""

    kind: str
    """``first``, ``late`` or ``on time``."""
    group: int | None
    """Number of the client's group; None for its first update."""
    complete: bool
    """True if all clients of the group have finished."""


@dataclass
class Group:
    """Clients that are expected to finish at the same time. Times are whole nanoseconds."""

    expected: int
    """When the clients are expected to finish."""
    deadline: int
    """When the group is aggregated even if clients have not finished."""
    running: set[int] = field(default_factory=set)
    """Clients that have not finished."""
    arrived: list[int] = field(default_factory=list)
    """Clients that have finished in time and wait."""
    open: bool = True
    """False after the group was aggregated. It is then kept until its late clients have finished."""


class Compass:
    """The scheduler of FedCompass. It only handles times and numbers of steps, so other strategies could use it, too.

    A strategy calls :meth:`assign` for each new task, and :meth:`arrive` or :meth:`lose` when the task has ended. If
    this completes a group, or if :meth:`must_aggregate` is true at the group's deadline, the strategy uses the
    group's updates. Then it calls :meth:`disband`, and :meth:`assign` for the clients that this returns.

    Args:
        min_steps: fewest local steps of a task.
        max_steps: most local steps of a task.
        latest_factor: the time from a group's start to its deadline, divided by the group's expected duration.
        speed_momentum: weight of a new measurement in the estimate of a client's seconds per step.
        join_factor: to join a group, a client may make up to ``join_factor * max_steps`` steps.
        first_steps: ``min`` or ``max``: whether a client's first task has the fewest or the most steps.

    Attributes:
        groups: all groups by number, from 1, in order of creation.
        seconds_per_step: the measured duration of a local step by client, including the transfers.
    """

    def __init__(
        self,
        min_steps: int = 20,
        max_steps: int = 100,
        latest_factor: float = 1.2,
        speed_momentum: float = 0.9,
        join_factor: float = 1.0,
        first_steps: str = "min",
    ) -> None:
        self.min_steps = check_int("min_steps", min_steps, minimum=1, maximum=10**9)
        self.max_steps = check_int("max_steps", max_steps, minimum=1, maximum=10**9)
        if self.max_steps < self.min_steps:
            raise ConfigError(f"max_steps={max_steps}: must be at least min_steps={min_steps}")
        self.latest_factor = check_number("latest_factor", latest_factor, minimum=1)
        self.speed_momentum = check_number("speed_momentum", speed_momentum, above=0, maximum=1)
        self.join_factor = check_number("join_factor", join_factor, minimum=1)
        self._first_steps = check_choice("first_steps", first_steps, ("min", "max"))
        self.groups: dict[int, Group] = {}
        self.seconds_per_step: dict[int, float] = {}
        self._tasks: dict[int, tuple[int, int, int | None]] = {}
        """For each client at work the time at which its task began (ns), its steps, and its group."""
        self._created = 0
        """Number of groups created so far."""

    def is_free(self, client: int) -> bool:
        """Return whether a client has no task and does not wait for its group."""
        waits = any(client in group.arrived for group in self.groups.values())
        return client not in self._tasks and not waits

    def assign(self, client: int, now: float) -> Assignment:
        """Return the next task of a free client, which joins a group or creates one.

        Args:
            client: the client.
            now: the time at which the task starts (virtual seconds).
        """
        now_ns = round(now * NS)
        deadline = None
        if client not in self.seconds_per_step:  # the client's first task
            g = None
            steps = self.min_steps if self._first_steps == "min" else self.max_steps
        else:
            g, steps = self._join(client, now_ns)
            if g is None:
                g, steps = self._create(client, now_ns)
                deadline = self.groups[g].deadline / NS
            self.groups[g].running.add(client)
        self._tasks[client] = now_ns, steps, g
        return Assignment(steps, g, deadline)

    def _join(self, client: int, now_ns: int) -> tuple[int | None, int]:
        """Find the group in which a client can make the most steps in time; of several such groups, the newest.

        Returns:
            The group and the steps; None and the fewest steps if it cannot join any group.
        """
        most_steps, best_group = self.min_steps, None
        allowed = _floor(self.join_factor * self.max_steps)
        for g, group in self.groups.items():
            steps = _floor((group.expected - now_ns) / NS / self.seconds_per_step[client])
            if group.open and most_steps <= steps <= allowed:
                most_steps, best_group = steps, g
        return best_group, most_steps

    def _create(self, client: int, now_ns: int) -> tuple[int, int]:
        """Create a group for a client, and return its number and the client's steps.

        The group is expected to finish when the fastest client of another group could finish its next task, if that
        starts at the deadline of the other group and has ``max_steps``. So the clients of the other group can join
        this group later. Of several other groups, the one that allows the client the most steps counts. Without any,
        the client makes ``max_steps``.
        """
        seconds_per_step = self.seconds_per_step[client]
        possible = []  # for each other group, the steps that the client could make until that group's next task ends
        for group in self.groups.values():
            if group.open and now_ns < group.deadline:
                fastest = min(self.seconds_per_step[each] for each in (*group.running, *group.arrived))
                seconds = (group.deadline - now_ns) / NS + fastest * self.max_steps
                possible.append(_floor(seconds / seconds_per_step))
        steps = max((each for each in possible if each <= self.max_steps), default=self.max_steps)
        steps = max(steps, self.min_steps)
        duration = steps * seconds_per_step * NS
        # At least a microsecond later, so that a client that takes exactly the expected time is not late by rounding.
        longest = max(round(self.latest_factor * duration), round(duration) + 1000)
        self._created += 1
        self.groups[self._created] = Group(expected=now_ns + round(duration), deadline=now_ns + longest)
        return self._created, steps

    def arrive(self, client: int, now: float) -> Arrival:
        """Handle the end of a client's task, whose update has arrived, and update the client's speed."""
        now_ns = round(now * NS)
        started, steps, g = self._tasks.pop(client)
        measured = (now_ns - started) / NS / steps
        estimate, weight = self.seconds_per_step.get(client), self.speed_momentum
        self.seconds_per_step[client] = measured if estimate is None else (1 - weight) * estimate + weight * measured
        if g is None:
            return Arrival("first", None, False)
        group = self.groups[g]
        late = not group.open or now_ns > group.deadline
        if not late:
            group.arrived.append(client)
        return Arrival("late" if late else "on time", g, self._leave(client, g))

    def lose(self, client: int) -> int | None:
        """Handle the loss of a client's task, and return the client's group if that is complete now, else None."""
        _, _, g = self._tasks.pop(client)
        return g if g is not None and self._leave(client, g) else None

    def _leave(self, client: int, g: int) -> bool:
        """Remove a client that has finished, and return whether its group is now complete and has updates."""
        group = self.groups[g]
        group.running.discard(client)
        if group.running:
            return False
        if not group.arrived:
            del self.groups[g]
        return bool(group.arrived)

    def must_aggregate(self, g: int) -> bool:
        """Return whether a group has updates and was not aggregated yet; call this at its deadline."""
        group = self.groups.get(g)
        return group is not None and group.open and bool(group.arrived)

    def disband(self, g: int) -> list[int]:
        """Close a group whose updates were used, and return the clients that have waited for it, the fastest first."""
        group = self.groups[g]
        # sorted() keeps equally fast clients in order of arrival.
        members = sorted(group.arrived, key=self.seconds_per_step.__getitem__)
        group.open, group.arrived = False, []
        if not group.running:
            del self.groups[g]
        return members


def _floor(ratio: float) -> int:
    """Return a number rounded down. 99.9999999999, which 10 s in steps of 0.1 s can give, becomes 100."""
    return math.floor(ratio + 1e-9)


# ---- the strategy --------------------------------------------------------------------------------------


class WeightedReply(NamedTuple):
    """An update that will be used later, and its weight c_i."""

    reply: Reply
    weight: float


ALPHA = 0.9


class FedCompass(Strategy):
    """An asynchronous server that uses the updates of a group of clients together.

    Args:
        min_steps: fewest local steps of a task.
        max_steps: most local steps of a task.
        latest_factor: time from a group's start to its deadline, divided by its expected duration (lambda).
        speed_momentum: weight of a new measurement in the estimate of a client's seconds per step, in (0, 1].
        join_factor: to join a group, a client may make up to this times max_steps.
        weighting: weights p_i of the clients in the objective: samples or uniform.
        server_lr: alpha, the server learning rate on every weighted update.
        staleness: function that weights stale updates: constant, polynomial or hinge.
        staleness_a: a of the polynomial (u+1)^-a, or of the hinge 1/(a(u-b)+1).
        staleness_b: b of the hinge: updates that are up to b versions old are not discounted.
        stale_updates: discount multiplies updates by the staleness weight; amplify divides by it, as in APPFL.
        normalise: True for FedCompass+N: divide updates by their steps, and multiply the sum by the mean steps.
        first_steps: steps of a client's first task, which measures its speed: min, or max as in APPFL.
        staleness_at: when the staleness of an update is counted: at its arrival, or at its aggregation as in APPFL.
        late_updates: all count; or latest, as in APPFL: a client's next update replaces a late one that still waits.
    """

    publishes_each_update = True  # at first; later, a client may have a waiting update instead
    needs_local_steps = True
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        min_steps: int = 20,
        max_steps: int = 100,
        latest_factor: float = 1.2,
        speed_momentum: float = 0.9,
        join_factor: float = 1.0,
        weighting: str = "samples",
        server_lr: float = ALPHA,
        staleness: str = "polynomial",
        staleness_a: float = 0.5,
        staleness_b: float = 4.0,
        stale_updates: str = "discount",
        normalise: bool = False,
        server: PlainStep | None = None,
        first_steps: str = "min",
        staleness_at: str = "arrival",
        late_updates: str = "all",
    ) -> None:
        super().__init__(local, server)
        if self.jobs["train"].steps is not None:
            raise ConfigError(f"local.steps={self.jobs['train'].steps}: FedCompass gives the steps; leave it null")
        self.compass = Compass(min_steps, max_steps, latest_factor, speed_momentum, join_factor, first_steps)
        self.first_steps = first_steps
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        self.server_lr = check_number("server_lr", server_lr, above=0)
        self.staleness_weight = StalenessWeight(staleness, staleness_a, staleness_b)
        self.stale_updates = check_choice("stale_updates", stale_updates, ("discount", "amplify"))
        self.normalise = check_bool("normalise", normalise)
        self.staleness_at = check_choice("staleness_at", staleness_at, ("arrival", "aggregation"))
        self.late_updates = check_choice("late_updates", late_updates, ("all", "latest"))
        self.on_time: dict[int, list[WeightedReply]] = {}
        """The updates of B_g by group."""
        self.late: list[WeightedReply] = []
        """The updates of B."""

    @override
    def allowed_concurrency(self, fed: Federation) -> int:
        return fed.clients

    @override
    def unused_settings(self) -> dict[str, str]:
        found = {**super().unused_settings(), **self.staleness_weight.unused_settings()}
        if self.staleness_weight.law == "constant":
            found["strategy.stale_updates"] = found["strategy.staleness_at"] = "with strategy.staleness=constant"
        if self.compass.min_steps == self.compass.max_steps:
            found["strategy.first_steps"] = f"with strategy.min_steps={self.compass.max_steps}"
        found["selection"] = "because all available clients train all the time"
        return {**found, "local.epochs": f"with strategy.max_steps={self.compass.max_steps}"}

    @override
    def planned_workload(
        self, rounds: int, cohort: int, clients: NDArray[np.int64], edge_of: NDArray[np.int64] | None
    ) -> Workload:
        workload = super().planned_workload(rounds, cohort, clients, edge_of)
        most = _floor(self.compass.join_factor * self.compass.max_steps)
        longest = self.jobs["train"].replace(steps=most)
        return workload._replace(longest_task=longest, steps_vary=self.compass.min_steps < most)

    def start(self, fed: Federation) -> None:
        """Compute the weights p_i. The clients get their first tasks in :meth:`on_online`."""
        self.p = objective_weights(fed.samples, self.weighting).tolist()

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Compute the p_i again."""
        self.p = objective_weights(fed.samples, self.weighting).tolist()

    def on_online(self, fed: Federation, client: int) -> None:
        """Give a task to a client that has none and does not wait for its group."""
        if self.compass.is_free(client) and fed.samples[client]:
            self._assign(fed, [client])

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Use the first update of a client at once; put others into the buffer of their group or of late updates."""
        arrival = self.compass.arrive(reply.client, fed.now)
        weight = self._weight(fed, reply)
        if arrival.group is None:  # the client's first update
            fed.publish(fed.model + self.server(weight * reply["delta"]), used=[reply])
            self._assign(fed, [reply.client])
        elif arrival.kind == "late":
            self.late.append(WeightedReply(reply, weight))
            self._assign(fed, [reply.client])
        else:
            self.on_time.setdefault(arrival.group, []).append(WeightedReply(reply, weight))
            if arrival.complete:
                self._aggregate(fed, arrival.group)

    def on_timer(self, fed: Federation, timer: Timer) -> None:
        """Aggregate a group at its deadline."""
        _, group = timer.tag
        if self.compass.must_aggregate(group):
            self._aggregate(fed, group)

    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        """Remove the client from its group, and give it another task, now or when it is online again."""
        complete_group = self.compass.lose(task.client)
        if complete_group is not None:
            self._aggregate(fed, complete_group)
        self._assign(fed, [task.client])

    @override
    def hint_after_run(self, fed: Federation) -> str | None:
        is_default = (
            self.server_lr == ALPHA and self.stale_updates == "discount" and self.staleness_weight.law != "constant"
        )
        if not is_default or (budget := suggested_time_limit(fed)) is None:
            return None
        return (
            f"all clients train at once, so {fed.updates} updates took only {fed.now:.2g} virtual seconds, and "
            f"FedCompass learns slowly at first, while updates are very stale; compare it by time: {budget}"
        )

    def _weight(self, fed: Federation, reply: Reply) -> float:
        """Return c_i = alpha s(u_i) p_i for the present staleness of an update."""
        s = self.staleness_weight(fed.staleness(reply))
        return float(self.server_lr * (s if self.stale_updates == "discount" else 1 / s) * self.p[reply.client])

    def _aggregate(self, fed: Federation, group: int) -> None:
        """Publish x <- x + B_g + B, and give the clients of the group their next tasks."""
        on_time = self.on_time.pop(group)
        late = self.late
        self.late = []
        updates = on_time + late
        replies = [each.reply for each in updates]
        if self.late_updates == "latest":
            updates = list({each.reply.client: each for each in late + on_time}.values())
        if self.staleness_at == "aggregation":
            updates = [WeightedReply(each.reply, self._weight(fed, each.reply)) for each in updates]
        fed.publish(fed.model + self.server(self.model_change(updates)), used=replies)
        self._assign(fed, self.compass.disband(group))

    def model_change(self, updates: list[WeightedReply]) -> Tensor:
        """Return B_g + B = sum_i c_i Delta_i, or for FedCompass+N  Q sum_i c_i Delta_i / Q_i."""
        deltas = [each.reply["delta"] for each in updates]
        weights = [each.weight for each in updates]
        if not self.normalise:
            return weighted_sum(deltas, weights)
        steps = np.array([each.reply.task.steps for each in updates])
        mean_steps = np.average(steps, weights=[self.p[each.reply.client] for each in updates])
        return weighted_sum(deltas, mean_steps * np.array(weights) / steps)

    def _assign(self, fed: Federation, clients: list[int]) -> None:
        """Give each online client a task; the others get theirs when they are online."""
        for client in clients:
            if fed.online[client]:
                steps, group, deadline = self.compass.assign(client, fed.ready_at)
                if deadline is not None:
                    fed.timer(deadline, ("group deadline", group))
                fed.dispatch(client, steps=steps, tag=f"group={group} steps={steps}")
