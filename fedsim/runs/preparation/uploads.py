"""Checks the uploads of a user's local rule that are neither a vector like the model's nor declared as statistics.

The simulation takes private parameters out of vectors only. An encoding of the update, such as a sketch, would keep
them, and the server would decode them into its own layers. A statistic is harmless. So one trial task finishes twice,
the second time with the numbers of each private tensor in reverse order. Norms, features and shared layers stay.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from fedsim.client import Context, LocalSGD
from fedsim.client.states import checked_initial_state
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import Randomness, seeded
from fedsim.problems import Problem
from fedsim.problems.architectures import with_architecture
from fedsim.problems.sharing import Sharing
from fedsim.simulation.checks.combination import Combination
from fedsim.simulation.engine import Simulation
from fedsim.training import TaskInput
from fedsim.training.backend import trainer_for


def check_uploads(sim: Simulation) -> None:
    """Reject undeclared uploads with private parameters in them, and ask for a declaration of the others."""
    for rule in sim.strategy.jobs.values():
        run = Combination(sim.strategy, with_architecture(sim.problem, rule._architecture), local=rule)
        if not (run.has_private_parameters and run.has_users_uploads and (names := run.undeclared_uploads())):
            continue
        revealing = sorted(names & _with_private_numbers(rule, run.problem))
        shown = tuple(revealing or sorted(names))
        declare = f"declare sent_as_statistics = {shown} in {type(rule).__name__}"
        if revealing:
            raise ConfigError(
                f"problem.private: the upload {', '.join(shown)} contains private parameters, which the server would "
                f"decode into other layers; use private=none, or if it is no encoding of the model, {declare}"
            )
        if not run.sends_vector(run.problem.layout):
            warn_once(f"problem.private: {declare}, unless it encodes the model, which needs private=none")


def _with_private_numbers(rule: LocalSGD, problem: Problem) -> set[str]:
    """Return the uploads that depend on the order of private numbers; none if the trial fails.

    It fails if the rule needs a message of the strategy, which has not started yet.
    """
    sharing, trial, found = problem.sharing, copy.deepcopy(rule), set[str]()
    assert sharing is not None

    def finish(ctx: Context, x: Tensor) -> dict[str, Tensor]:
        reordered: Any = _Reordered(ctx, sharing)
        with seeded(0):
            other = copy.copy(rule).finish(reordered, reordered.convert(x))
        with seeded(0):
            plain = copy.copy(rule).finish(ctx, x)
        found.update(name for name in plain if not _is_close(plain[name], reordered.convert(other[name])))
        return plain

    trial.finish, trial._architecture = finish, None  # type: ignore[method-assign]
    client, state = int(problem.samples.argmax()), checked_initial_state(rule, problem.layout)
    rate = max(rule.lr) if isinstance(rule.lr, list) else rule.lr
    task = TaskInput(0, client, 0, "trial", problem.initial(), {}, state, rate, steps=1)
    trainer_for(problem, {"trial": trial}, Randomness(0)).train([task])
    return found


def _is_close(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors differ only as sums in another order do."""
    return bool((one.double() - other.double()).norm() <= 1e-4 * one.double().norm())


class _Reordered:
    """A context whose vectors have each private tensor in reverse order. It computes with the true order."""

    def __init__(self, ctx: Context, sharing: Sharing) -> None:
        parts = sharing.whole_layout.split(order := torch.arange(sharing.whole_layout.size))
        for name in sharing.private_parameters:
            parts[name].view(-1).copy_(parts[name].flatten().flip(0))
        self._ctx, self._order = ctx, order[: sharing.parameter_count]

    def convert(self, value: Any) -> Any:
        """Return a value in the other order, which is its own inverse."""
        if isinstance(value, Tensor) and value.shape[-1:] == self._order.shape:
            return value[..., self._order]
        if isinstance(value, Mapping):
            return {name: self.convert(each) for name, each in value.items()}
        if callable(value):
            return lambda *given, **named: self.convert(value(*map(self.convert, given), **self.convert(named)))
        return value

    def __getattr__(self, name: str) -> Any:
        vars(self)[name] = value = self.convert(getattr(self._ctx, name))  # a rule may write into `state`
        return value
