"""Schedules: the factor of the local learning rate in each round."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any, SupportsIndex

import numpy as np
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_int, check_number, without_omegaconf
from fedsim.core.errors import ConfigError
from fedsim.core.settings.arguments import Recorded
from fedsim.core.vectors import row_norms
from fedsim.optimizers.warmup import accept_warmup, create_with_warmup, warming_up, warmup_of, with_warmup


@with_warmup
@dataclass
class Schedule(Recorded):
    """Keeps the learning rate constant. Base class of the other schedules.

    Args:
        warmup: rounds of linear warm-up, which multiplies the schedule's factor by ``min(1, (round + 1) / warmup)``; 0
            for none. Every subclass takes this keyword, unless it has an argument of this name itself.
    """

    _warmup_rounds = 0
    _added_keywords = ("warmup",)
    """The settings that a configuration may give to any subclass."""

    if TYPE_CHECKING:
        warmup: int = field(default=0, kw_only=True)
    else:

        def __new__(cls, /, *args, **kwargs):
            """Let a user's constructor take ``warmup``."""
            if "warmup" in kwargs:
                accept_warmup(cls)
            return super().__new__(cls, *args, **kwargs)

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        """Let a pickle enable the warm-up of a user's class, which another process has not wrapped yet."""
        reduced = super().__reduce_ex__(protocol)
        if not self._warmup_rounds or isinstance(reduced, str):
            return reduced
        return create_with_warmup, (*reduced[:2], self._warmup_rounds), *reduced[2:]

    @warming_up
    def __call__(self, round: int) -> float:
        """Return the factor of the learning rate for tasks that start after ``round`` completed rounds."""
        return 1.0


def is_constant(schedule: Schedule) -> bool:
    """Return whether a schedule leaves the learning rate as it is."""
    return type(schedule) is Schedule and not warmup_of(schedule)


@with_warmup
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
    @warming_up
    def __call__(self, round: int) -> float:
        return self.factor**round


@with_warmup
@dataclass(init=False)
class StepDecay(Schedule):
    """Multiplies the learning rate by a factor after every ``every`` rounds: ``factor^floor(round / every)``.

    Args:
        every: rounds between two changes.
        factor: gamma, the factor of the learning rate at each change, in (0, 1].
        milestones: the numbers of rounds after which the rate changes, in place of ``every``, as in ``MultiStepLR``.
    """

    every: int = 30
    factor: float = 0.1
    milestones: list[int] | None = field(default=None, kw_only=True)  # the fields of subclasses keep their positions

    def __init__(self, every: int = every, factor: float = factor, milestones: list[int] | None = None) -> None:
        self.every, self.factor, self.milestones = every, factor, milestones
        self.__post_init__()

    def __post_init__(self) -> None:
        self.every = check_int("every", self.every, minimum=1)
        self.factor = check_number("factor", self.factor, above=0, maximum=1)
        self.milestones = _checked_milestones(self.milestones, self.every)

    @override
    @warming_up
    def __call__(self, round: int) -> float:
        if self.milestones is not None:
            return self.factor ** sum(round >= each for each in self.milestones)
        return self.factor ** (round // self.every)


def _checked_milestones(milestones: Any, every: int) -> list[int] | None:
    if milestones is None:
        return None
    if not isinstance(without_omegaconf(milestones), list | tuple | range):
        raise ConfigError(f"milestones={milestones}: must be a list of rounds, such as [150,225]")
    if every != StepDecay.every:
        raise ConfigError(f"every={every}: has no effect with milestones; leave out one of the two")
    return [check_int("milestones", each) for each in milestones]


def share_of_rounds(round: int, rounds: int) -> float:
    """Return ``round / rounds`` for a plan that follows the length of the run, which may be 0."""
    if round and not rounds:
        raise ConfigError("rounds=0: a schedule of this length only suits a run with rounds=0; give it 1 or more")
    return round / max(rounds, 1)


@with_warmup
@dataclass
class LinearDecay(Schedule):
    """Decreases the learning rate to 0 in ``rounds`` rounds: the factor is ``1 - z`` with ``z = round / rounds``.

    Args:
        rounds: number of rounds after which the learning rate is 0.
    """

    rounds: int

    def __post_init__(self) -> None:
        self.rounds = check_int("rounds", self.rounds)

    @override
    @warming_up
    def __call__(self, round: int) -> float:
        return self.at(min(share_of_rounds(round, self.rounds), 1.0))

    def at(self, z: float) -> float:
        """Return the factor after the share ``z`` of the rounds, in [0, 1]."""
        return 1 - z


@with_warmup
@dataclass
class CosineDecay(LinearDecay):
    """Cosine decay: as :class:`LinearDecay`, but the factor is ``(1 + cos(pi z)) / 2`` (arXiv 1608.03983)."""

    @override
    def at(self, z: float) -> float:
        return 0.5 * (1 + math.cos(math.pi * z))


@with_warmup
@dataclass
class RexDecay(LinearDecay):
    """REX (Chen et al. 2021, arXiv 2107.04197): as :class:`LinearDecay`, but slower at first.

    The factor is ``(1 - z) / (bend + (1 - bend) (1 - z))``.

    Args:
        bend: smaller values keep the learning rate high for longer; 1 is linear decay. The paper has 0.5, much public
            code 0.1.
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
            self.norms += [float(row_norms(model - self._last)) / rounds] * rounds
            self._last = model


@with_warmup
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
        if not isinstance(without_omegaconf(self.norms), list) or len(self.norms) < 2:
            raise ConfigError(f"norms={self.norms}: must be a list of two numbers or more, one per round")
        self.norms = [check_number("norms", each, above=0) for each in self.norms]
        self.smoothing = check_number("smoothing", self.smoothing, minimum=0, maximum=1)

    @override
    @warming_up
    def __call__(self, round: int) -> float:
        return _refined_factors(tuple(self.norms), self.smoothing)[round] if round < len(self.norms) else 0.0


@lru_cache(maxsize=8)
def _refined_factors(norms: tuple[float, ...], smoothing: float) -> tuple[float, ...]:
    rounds = len(norms)
    half = int(smoothing * rounds) // 2  # the filter takes so many norms on each side
    padded = norms + norms[rounds - half :][::-1]  # after the last round, the norms are mirrored
    smooth = [float(np.median(padded[max(0, t - half) : t + half + 1])) for t in range(rounds)]
    weights = (np.array(smooth) / max(smooth)) ** -2.0
    later_weights = weights.sum() - np.cumsum(weights)  # 0 after the last round, or by rounding slightly below
    factors = weights * later_weights
    return tuple((factors / factors.max()).clip(0).tolist())
