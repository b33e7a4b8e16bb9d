"""Finds what a strategy has changed in its local rules during a run.

Workers and nodes have the rules as they were before the run. Each task carries the numbers that differ from these at
its start. Other changes cannot travel. They stop the run, or get a warning if the clients may not need them.
"""

from __future__ import annotations

import copy
from dataclasses import fields
from operator import is_
from typing import Any

import numpy as np
from torch import Tensor

from fedsim.client import LocalSGD
from fedsim.client.numbers import (
    PLANNED,
    Number,
    Numbers,
    check_numbers,
    is_changeable,
    unplanned,
    with_numbers,
)
from fedsim.client.overrides import PLANNING_METHODS
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import needs_seeding
from fedsim.core.settings.arguments import own_attributes
from fedsim.core.settings.descriptions import SCALARS, dotted_name
from fedsim.core.settings.evidence import evidence_in
from fedsim.simulation.state.run_state import RunState
from fedsim.simulation.tasks.submodels import job_of
from fedsim.strategy import Strategy
from fedsim.training import TaskInput


class RuleChanges:
    """The changes of a strategy's rules since this object was made."""

    def __init__(self, strategy: Strategy) -> None:
        self._first = {job: copy.copy(rule) for job, rule in strategy.jobs.items()}
        self._first_numbers = {job: _numbers(rule) for job, rule in strategy.jobs.items()}
        self._evidence = {job: _evidence(rule) for job, rule in strategy.jobs.items()}
        self._kept = {name: _numbers(each) for name, each in vars(strategy).items() if isinstance(each, LocalSGD)}
        """The rules in attributes of the strategy. Its jobs may be copies of these."""
        self._seen: dict[str, dict[str, Any]] = {job: {} for job in strategy.jobs}
        """The attributes of each rule at the last call of :meth:`update`."""
        self._changes: dict[str, dict[str, Number]] = {job: {} for job in strategy.jobs}
        self._dispatched: list[tuple[str, dict[str, Number] | None, tuple[int, int]]] = []
        """Each dispatch since the last start: its job, its numbers unless they were unchanged, updates and version."""
        self._round = -1
        self._may_differ = True
        """False while the rules hold no objects, and no attribute was assigned since the last search for changes."""
        self.numbers: dict[str, Numbers] = dict.fromkeys(strategy.jobs, ())
        """What the next tasks carry, by job."""

    def note_dispatch(self, sim: RunState, job: str, is_first: bool) -> None:
        """Keep the numbers that a rule has at a call of ``fed.dispatch``, which may be the first of its instant."""
        if is_first:
            self._dispatched.clear()
        rule = sim.strategy.jobs[job]
        numbers = None if self._is_unchanged(job, rule) else _numbers(rule)
        self._dispatched.append((job, numbers, (sim.updates, sim.version)))

    def update(self, sim: RunState) -> None:
        """Read the rules before tasks start.

        Raises:
            ConfigError: for a number with which the rule cannot train, and for a change that the clients do not get.
        """
        if any(numbers is not None for _, numbers, _ in self._dispatched):
            self._check_lost_values(sim)
        for job, rule in sim.strategy.jobs.items():
            if not self._is_unchanged(job, rule) and job in self._first:
                # A number in a tensor may change in place.
                has_tensor = any(isinstance(each, Tensor) and not each.ndim for each in vars(rule).values())
                self._seen[job], self._may_differ = {} if has_tensor else dict(vars(rule)), True
                self._read_numbers(sim, job, rule)
        if self._may_differ and (round := sim.round) != self._round:  # a rule may hold a thousand values
            self._round = round
            self._check_other_changes(sim)
            self._may_differ = bool(self._kept) or any(map(_holds_objects, sim.strategy.jobs.values()))

    def check_after_messages(self, sim: RunState) -> None:
        """Reject a number that ``Strategy.message`` has assigned, because the tasks have got theirs before."""
        for job, rule in sim.strategy.jobs.items():
            if not self._is_unchanged(job, rule) and job in self._first:
                last = self._first_numbers[job] | self._changes[job]
                for name, value in _differences(last, _numbers(rule)).items():
                    raise ConfigError(_lost(sim, name, value, "in message(), but its task has started with", last))

    def _is_unchanged(self, job: str, rule: LocalSGD) -> bool:
        try:
            return rule.__dict__ == self._seen[job]
        except Exception:  # a new job, or an array in place of another
            return False

    def _check_lost_values(self, sim: RunState) -> None:
        """Reject a number that differs between the dispatches of an instant, or that was set back after them."""
        for job in sorted({job for job, *_ in self._dispatched} & self._first.keys()):
            last, now = self._first_numbers[job] | self._changes[job], _numbers(sim.strategy.jobs[job])
            calls = [(numbers or last, counts) for each, numbers, counts in self._dispatched if each == job]
            for numbers, counts in calls:
                for name, value in _differences(now, numbers).items():
                    if value != calls[-1][0].get(name) or now.get(name) == last.get(name):
                        line = _lost(sim, name, value, "for a dispatch, but all tasks of an instant start with", now)
                        if counts == (sim.updates, sim.version):  # otherwise it may be a decay with each update
                            raise ConfigError(line)
                        sim.announce(line, f"values of local.{name} that clients do not get")

    def snapshot(self, strategy: Strategy) -> dict[str, Any]:
        """Return the state for :meth:`restore`."""
        jobs = [job for job in strategy.jobs if job in self._first]
        changes = {job: _differences(self._first_numbers[job], _numbers(strategy.jobs[job])) for job in jobs}
        return {"changes": changes}

    def restore(self, sim: RunState, snapshot: dict[str, Any]) -> None:
        """Go on after the strategy was restored."""
        for job, changes in snapshot["changes"].items():  # those of an observer are in no other part
            rule = sim.strategy.jobs[job]
            for name, value in _differences(_numbers(rule), changes).items():
                if is_changeable(name, value):
                    setattr(rule, name, value)

    def first_rules(self) -> list[LocalSGD]:
        """Return the rules as they were before the run."""
        return list(self._first.values())

    def rule_of(self, task: TaskInput, rule: LocalSGD) -> LocalSGD:
        """Return the present rule of a task's job with the numbers that it had at the task's start."""
        if not task.numbers and all(map(is_, vars(rule).values(), vars(self._first[task.job]).values())):
            return rule
        return with_numbers(self._first[task.job], task.numbers)

    def _read_numbers(self, sim: RunState, job: str, rule: LocalSGD) -> None:
        size: Any = rule.batch_size
        if isinstance(size, float) and size.is_integer():  # as after `*= 1.5`; the constructor takes it, too
            rule.batch_size = int(size)
        first, now = self._first_numbers[job], _numbers(rule)
        if rule._architecture == 0:  # the strategy has made one rule, of which each architecture has a copy
            before = first | self._changes[job]
            for number in range(1, len(sim.architectures)):
                other = sim.strategy.jobs[job_of(job, number)]
                for name, value in _differences(before, now).items():
                    if getattr(other, name, None) == before.get(name):
                        setattr(other, name, value)
        self._changes[job] = _differences(first, now)
        numbers = tuple(sorted(self._changes[job].items()))
        has_users_code = needs_seeding(*rule.training_functions())
        if not has_users_code and not needs_seeding(*type(rule).__mro__):
            for name, value in numbers:
                if not hasattr(self._first[job], name):
                    raise ConfigError(f"local.{name}={value}: the rule has no such setting; see its constructor")
        if unplanned(numbers):
            try:
                check_numbers(self._first[job], numbers)
            except ConfigError as error:
                raise ConfigError(f"{error} (changed after {sim.round} rounds)") from None
        # Tasks share a stack only if they have the same numbers.
        may_read_all = rule.trains_at_dispatch or has_users_code or rule.optimizer.needs_model_parameters
        self.numbers[job] = numbers if may_read_all else unplanned(numbers)

    def _check_other_changes(self, sim: RunState) -> None:
        strategy = sim.strategy
        for job in self._evidence.keys() & strategy.jobs.keys():
            for key in sorted(_differences(self._evidence[job], _evidence(strategy.jobs[job])))[:1]:
                line = (
                    f"local.{key}: has changed during the run, but the clients get only changed numbers of the rule "
                    f"itself; make it a numeric field of the rule, or send it by {type(strategy).__name__}.message()"
                )
                if _is_for_clients(key, self._first[job], strategy.jobs[job]):
                    raise ConfigError(line)
                sim.announce(line, "changes of a local rule that clients do not get")
        for attribute, first in self._kept.items():
            if isinstance(rule := getattr(strategy, attribute, None), LocalSGD):
                sent = {name for each in self._changes.values() for name in each}
                for name in sorted(_differences(first, _numbers(rule)).keys() - sent)[:1]:
                    sim.announce(
                        f"{type(strategy).__name__}.{attribute}.{name}: has changed, but the clients train by a copy "
                        f'of this rule; change self.jobs["train"].{name}',
                        "changes of a local rule that is no job",
                    )


def _lost(sim: RunState, name: str, value: Number, when: str, used: dict[str, Number]) -> str:
    remedies = {"lr": "set ctx.lr in begin() of the local rule", "steps": "pass steps to fed.dispatch"}
    remedy = remedies.get("steps" if name == "epochs" else name, "send it by message(), or add a job for each value")
    return (
        f"local.{name}={value}: {type(sim.strategy).__name__} has set this value {when} {used.get(name)}; for a value "
        f"per client, {remedy}"
    )


def _is_for_clients(key: str, first: LocalSGD, rule: LocalSGD) -> bool:
    """Return False for a change that only the server may read, or within an object such as ``args`` or a log."""
    if key.startswith("optimizer"):
        return not needs_seeding(rule.optimizer)
    is_assigned = type(rule) is not type(first) or vars(rule).get(key) is not vars(first).get(key)
    return is_assigned and not rule.redefines(LocalSGD, *PLANNING_METHODS)


def _differences(before: dict[str, Any], now: dict[str, Any]) -> dict[str, Any]:
    # The texts are equal for NaN.
    return {name: x for name, x in now.items() if x != (old := before.get(name, ...)) and repr(x) != repr(old)}


def _numbers(rule: LocalSGD) -> dict[str, Number]:
    # A field may be a property.
    values: dict[str, Any] = {each.name: getattr(rule, each.name, ...) for each in fields(rule)} | vars(rule)
    values |= {name: x.item() for name, x in values.items() if isinstance(x, (Tensor, np.generic)) and not x.ndim}
    return {name: value for name, value in values.items() if is_changeable(name, value)}


def _holds_objects(rule: LocalSGD) -> bool:
    others = (each for name, each in vars(rule).items() if name not in (*PLANNED, "optimizer", "schedule"))
    return not (rule.uses_sgd and all(isinstance(each, SCALARS) for each in others))


def _evidence(rule: LocalSGD) -> dict[str, Any]:
    """Return what can be read of all that the clients use of a rule, besides its numbers."""
    skipped = {*_numbers(rule), *PLANNED, "schedule", "_private"}
    own = [each for each in type(rule).__mro__ if needs_seeding(each)]
    methods = {name for each in own for name, x in vars(each).items() if hasattr(x, "__get__") and name[:2] != "__"}
    if methods and methods <= {*PLANNING_METHODS} and type(rule).__mro__[len(own)] is LocalSGD:
        skipped |= vars(rule).keys() - {*dir(LocalSGD), "optimizer"}  # only the server reads the user's attributes
    may_cache = rule.redefines(LocalSGD, *PLANNING_METHODS)  # the server calls these
    held = {
        name: each
        for name, each in own_attributes(rule).items()
        if name not in skipped and not (name.startswith("_") and (may_cache or name[1:] in skipped))
    }
    held |= {f"optimizer.{name}": each for name, each in own_attributes(rule.optimizer).items()}
    classes = {name: dotted_name(each) for name, each in (held | {"_target_": rule}).items()}
    sums = {name: each.sum().item() for name, each in held.items() if isinstance(each, Tensor)}
    return classes | sums | evidence_in(held)
