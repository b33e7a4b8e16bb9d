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
        if client in self._tasks:
            return False
        return not any(client in group.arrived for group in self.groups.values())

    def assign(self, client: int, now: float) -> Assignment:
        """Return the next task of a free client, which joins a group or creates one.

        Args:
            client: the client.
            now: the time at which the task starts (virtual seconds).
        """
        now_ns = round(now * NS)
        if client not in self.seconds_per_step:
            assignment = self._first_task()
        else:
            joined = self._join(client, now_ns)
            if joined is not None:
                assignment = joined
            else:
                assignment = self._create(client, now_ns)
        self._tasks[client] = now_ns, assignment.steps, assignment.group
        return assignment

    def _first_task(self) -> Assignment:
        """Return a task that measures a client's speed. It has no group, because its duration cannot be predicted."""
        if self._first_steps == "min":
            return Assignment(self.min_steps, group=None, deadline=None)
        return Assignment(self.max_steps, group=None, deadline=None)

    def _join(self, client: int, now_ns: int) -> Assignment | None:
        """Add a client to the group in which it can make the most steps in time; of several such groups, the newest.

        Returns:
            The client's task; None if every group would give it too few or too many steps.
        """
        allowed_steps = _floor(self.join_factor * self.max_steps)
        best_group = None
        best_steps = self.min_steps
        for g, group in self.groups.items():  # from the oldest to the newest
            seconds_left = (group.expected - now_ns) / NS
            steps = _floor(seconds_left / self.seconds_per_step[client])
            if group.open and best_steps <= steps <= allowed_steps:
                best_group = g
                best_steps = steps
        if best_group is None:
            return None
        self.groups[best_group].running.add(client)
        return Assignment(best_steps, best_group, deadline=None)

    def _create(self, client: int, now_ns: int) -> Assignment:
        """Create a group for a client that cannot join one, and return the client's task."""
        steps = self._steps_in_new_group(client, now_ns)
        duration = steps * self.seconds_per_step[client] * NS
        # The deadline is at least a microsecond after the expected time. Otherwise, with latest_factor=1, rounding
        # could make a client late that takes exactly as long as expected.
        longest = max(round(self.latest_factor * duration), round(duration) + 1000)
        group = Group(expected=now_ns + round(duration), deadline=now_ns + longest, running={client})
        self._created += 1
        self.groups[self._created] = group
        return Assignment(steps, self._created, deadline=group.deadline / NS)

    def _steps_in_new_group(self, client: int, now_ns: int) -> int:
        """Return the steps of a client that creates a group, which decide when that group is expected to finish.

        They are chosen so that groups merge over time. The clients of another group get their next tasks at its
        deadline at the latest. If its fastest client then makes ``max_steps``, the new group should finish together
        with that task, so that the clients of the other group can join it.

        Of several other groups, the one that gives the client the most steps counts, unless these are more than
        ``max_steps``. If no group fits, the client makes ``max_steps``.
        """
        candidates = []
        for group in self.groups.values():
            if not group.open or now_ns >= group.deadline:
                continue
            members = (*group.running, *group.arrived)
            fastest = min(self.seconds_per_step[each] for each in members)
            seconds = (group.deadline - now_ns) / NS + fastest * self.max_steps  # until the end of its next task
            steps = _floor(seconds / self.seconds_per_step[client])
            if steps <= self.max_steps:
                candidates.append(steps)
        steps = max(candidates, default=self.max_steps)
        return max(steps, self.min_steps)

    def arrive(self, client: int, now: float) -> Arrival:
        """Handle the end of a client's task, whose update has arrived, and update the client's speed."""
        now_ns = round(now * NS)
        started, steps, g = self._tasks.pop(client)
        self._update_speed(client, measured=(now_ns - started) / NS / steps)
        if g is None:
            return Arrival("first", group=None, complete=False)
        group = self.groups[g]
        if group.open and now_ns <= group.deadline:
            kind = "on time"
            group.arrived.append(client)
        else:
            kind = "late"
        complete = self._leave(client, g)
        return Arrival(kind, g, complete)

    def _update_speed(self, client: int, measured: float) -> None:
        """Put the seconds per step of a finished task into the client's moving average.

        The server only sees when it has sent a task and when the update has arrived, so they include the transfers.
        """
        estimate = self.seconds_per_step.get(client)
        if estimate is None:
            self.seconds_per_step[client] = measured
        else:
            weight = self.speed_momentum  # despite its name, it weights the new value, as in the authors' code
            self.seconds_per_step[client] = (1 - weight) * estimate + weight * measured

    def lose(self, client: int) -> int | None:
        """Handle the loss of a client's task, and return the client's group if that is complete now, else None."""
        _, _, g = self._tasks.pop(client)
        if g is None:
            return None
        complete = self._leave(client, g)
        if not complete:
            return None
        return g

    def _leave(self, client: int, g: int) -> bool:
        """Remove a client that has finished, and return whether its group is now complete and has updates."""
        group = self.groups[g]
        group.running.discard(client)
        if group.running:
            return False
        if not group.arrived:  # the group was aggregated before, or all its clients were late or lost
            del self.groups[g]
            return False
        return True

    def must_aggregate(self, g: int) -> bool:
        """Return whether a group has updates and was not aggregated yet; call this at its deadline."""
        group = self.groups.get(g)
        return group is not None and group.open and bool(group.arrived)

    def disband(self, g: int) -> list[int]:
        """Close a group whose updates were used, and return the clients that have waited for it, the fastest first.

        Assign their next tasks in this order. If the fastest client creates a group, the slower ones can join it with
        fewer steps. In the group of a slow client, a fast one might need more than ``max_steps``, and could not join.
        """
        group = self.groups[g]
        # sorted() keeps equally fast clients in order of arrival.
        members = sorted(group.arrived, key=lambda client: self.seconds_per_step[client])
        group.open = False
        group.arrived = []
        if not group.running:
            del self.groups[g]
        return members


def _floor(ratio: float) -> int:
    """Round a number of steps down, but do not lose a step to a rounding error.

    For example, 10 s divided by a measured 0.1 s per step may give 99.9999999999, which must count as 100.
    """
    return math.floor(ratio + 1e-9)


# ---- the strategy --------------------------------------------------------------------------------------


class WeightedReply(NamedTuple):
    """An update that will be used later, and its weight c_i."""

    reply: Reply
    weight: float


ALPHA = 0.9
"""The default of ``server_lr``."""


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

    # For the estimate of memory: each client's first update is published at once, so every task may hold another model.
    # Later there are fewer models, but a client may have a waiting update instead.
    publishes_each_update = True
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
        """The updates of B_g by group. They are kept as replies, not as a sum, because ``fed.publish`` needs them."""
        self.late: list[WeightedReply] = []
        """The updates of B."""

    # ---- the algorithm -------------------------------------------------------------------------------

    def start(self, fed: Federation) -> None:
        """Compute the weights p_i. The clients get their first tasks in :meth:`on_online`."""
        self.p = objective_weights(fed.samples, self.weighting).tolist()

    def on_online(self, fed: Federation, client: int) -> None:
        """Give a task to a client that has none and does not wait for its group."""
        if self.compass.is_free(client) and fed.samples[client]:
            self._assign(fed, [client])

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Use the first update of a client at once; put others into the buffer of their group or of late updates."""
        arrival = self.compass.arrive(reply.client, fed.now)
        weight = self._weight(fed, reply)  # c_i is fixed now, and does not fall while the update waits in a buffer
        if arrival.group is None:
            # The client's first update has no group to wait for.
            fed.publish(fed.model + self.server(weight * reply["delta"]), used=[reply])
            self._assign(fed, [reply.client])
        elif arrival.kind == "late":
            # The group has not waited for this update. It is not wasted, but goes into the next group's step.
            self.late.append(WeightedReply(reply, weight))
            self._assign(fed, [reply.client])
        else:
            # The client gets no task yet. It waits for its group, so that it continues from a model with their updates.
            self.on_time.setdefault(arrival.group, []).append(WeightedReply(reply, weight))
            if arrival.complete:
                self._aggregate(fed, arrival.group)

    def on_timer(self, fed: Federation, timer: Timer) -> None:
        """Aggregate a group at its deadline, unless this has happened before, or none of its updates has arrived."""
        _, group = timer.tag
        if self.compass.must_aggregate(group):
            self._aggregate(fed, group)

    def _weight(self, fed: Federation, reply: Reply) -> float:
        """Return c_i = alpha s(u_i) p_i for the present staleness of an update."""
        s = self.staleness_weight(fed.staleness(reply))
        if self.stale_updates != "discount":
            s = 1 / s  # the authors' code has the opposite sign in the exponent, and so amplifies stale updates
        return float(self.server_lr * s * self.p[reply.client])

    def _aggregate(self, fed: Federation, group: int) -> None:
        """Publish x <- x + B_g + B, and give the clients of the group their next tasks."""
        on_time = self.on_time.pop(group)
        late = self.late
        self.late = []
        updates = on_time + late
        replies = [each.reply for each in updates]

        # Two options that reproduce the authors' code. An update that the first leaves out still counts as used.
        if self.late_updates == "latest":
            updates = _latest_of_each_client(late + on_time)
        if self.staleness_at == "aggregation":
            updates = [WeightedReply(each.reply, self._weight(fed, each.reply)) for each in updates]

        step = self.server(self.model_change(updates))  # the server's optimizer; the default leaves the step as it is
        fed.publish(fed.model + step, used=replies)
        self._assign(fed, self.compass.disband(group))

    def model_change(self, updates: list[WeightedReply]) -> Tensor:
        """Return B_g + B = sum_i c_i Delta_i, or for FedCompass+N  Q sum_i c_i Delta_i / Q_i."""
        deltas = [each.reply["delta"] for each in updates]
        weights = [each.weight for each in updates]
        if not self.normalise:
            return weighted_sum(deltas, weights)
        # Fast clients make more steps, so their updates are longer and count more than p_i. Dividing by Q_i removes
        # this bias, as in FedNova, and the factor Q restores the length of the server's step.
        steps = np.array([each.reply.task.steps for each in updates])
        p = [self.p[each.reply.client] for each in updates]
        mean_steps = np.average(steps, weights=p)
        return weighted_sum(deltas, mean_steps * np.array(weights) / steps)

    def _assign(self, fed: Federation, clients: list[int]) -> None:
        """Give each online client a task; the others get theirs when they are online."""
        for client in clients:
            if not fed.online[client]:
                continue
            # Plan from fed.ready_at and not from fed.now, because a task only begins when the server's step has ended.
            task = self.compass.assign(client, fed.ready_at)
            if task.deadline is not None:  # the client has created a group
                fed.timer(task.deadline, ("group deadline", task.group))
            fed.dispatch(client, steps=task.steps, tag=f"group={task.group} steps={task.steps}")

    # ---- cases that the paper does not treat ---------------------------------------------------------

    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        """Remove the client from its group, and give it another task, now or when it is online again."""
        complete_group = self.compass.lose(task.client)
        if complete_group is not None:
            self._aggregate(fed, complete_group)
        self._assign(fed, [task.client])

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Compute the p_i again when the clients of a deployment have changed."""
        self.p = objective_weights(fed.samples, self.weighting).tolist()

    # ---- what the run reads from the strategy --------------------------------------------------------

    @override
    def hint_after_run(self, fed: Federation) -> str | None:
        discounts_stale_updates = self.stale_updates == "discount" and self.staleness_weight.law != "constant"
        if self.server_lr != ALPHA or not discounts_stale_updates:  # the hint describes the default weights
            return None
        budget = suggested_time_limit(fed)
        if budget is None:
            return None
        return (
            f"all clients train at once, so {fed.updates} updates took only {fed.now:.2g} virtual seconds, and "
            f"FedCompass learns slowly at first, while updates are very stale; compare it by time: {budget}"
        )

    @override
    def allowed_concurrency(self, fed: Federation) -> int:
        return fed.clients

    @override
    def unused_settings(self) -> dict[str, str]:
        found = {**super().unused_settings(), **self.staleness_weight.unused_settings()}
        if self.staleness_weight.law == "constant":
            for key in ("strategy.stale_updates", "strategy.staleness_at"):
                found[key] = "with strategy.staleness=constant"
        if self.compass.min_steps == self.compass.max_steps:
            found["strategy.first_steps"] = f"with strategy.min_steps={self.compass.max_steps}"
        found["selection"] = "because all available clients train all the time"
        found["local.epochs"] = f"with strategy.max_steps={self.compass.max_steps}"
        return found

    @override
    def planned_workload(
        self, rounds: int, cohort: int, clients: NDArray[np.int64], edge_of: NDArray[np.int64] | None
    ) -> Workload:
        workload = super().planned_workload(rounds, cohort, clients, edge_of)
        most = _floor(self.compass.join_factor * self.compass.max_steps)
        longest = self.jobs["train"].replace(steps=most)
        return workload._replace(longest_task=longest, steps_vary=self.compass.min_steps < most)


def _latest_of_each_client(updates: list[WeightedReply]) -> list[WeightedReply]:
    """Return the last update of each client in a list."""
    latest = {}
    for update in updates:
        latest[update.reply.client] = update
    return list(latest.values())
