"""Attacks: malicious clients, which change their data or their updates.

The malicious clients (attackers) are drawn at random, or given by their ids. They attack in every task. All other
clients are honest. There are three kinds of attacks:

- **Data**: the client trains on changed examples (:class:`LabelFlip`, :class:`Backdoor`).
- **Updates**: the client changes the update that it has trained (:class:`SignFlip`, :class:`Scale`, :class:`Noise`,
  :class:`FreeRider`).
- **Collusion** (:class:`Alie`, :class:`InnerProduct`, :class:`MinMax`, :class:`Mimic`): the attackers also see the
  newest honest updates that the server has received, as many as a usual round has. They never see later updates, even
  if the simulation has computed these already. Before two honest updates have arrived, attackers send the updates that
  they have trained.

An attacker trains like an honest client, and needs the same time. Privacy noise and compression are applied to its
update after the attack.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from statistics import NormalDist
from typing import Any, ClassVar, NamedTuple, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.aggregation.robust import distances
from fedsim.core.checks import check_choice, check_int, check_number, check_optional_number, without_omegaconf
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import Draw, Randomness
from fedsim.core.settings.arguments import Recorded
from fedsim.core.user_code.introspection import Overridable
from fedsim.problems import Problem
from fedsim.problems.base import InputGradient, Predict, details_of


class _SeenFields(NamedTuple):
    trained: Tensor
    """The vector that the attacker has trained, ``[d]``."""
    honest: Tensor
    """The same vector of the newest ``k`` honest updates, ``[k, d]``; without ``colludes``, ``k`` is 0."""
    last_step: Tensor
    """The last change of the server's model, ``[d]``; 0 if the vector is something else, such as a gradient."""
    clients: int
    """Number of clients."""
    attackers: int
    """Number of attackers among them."""
    draw: Draw
    """Random numbers for this vector."""


class Seen(_SeenFields):
    """What an attacker can use to change one vector of its update. Some strategies' updates have several vectors."""

    # No field of the tuple, because attacks may unpack its six values.
    round: int = 0
    """Number of rounds that were completed when the attacker's task started."""

    def _replace(self, **changes: Any) -> Self:
        round = changes.pop("round", self.round)
        changed = super()._replace(**changes)
        changed.round = round
        return changed


@dataclass(frozen=True, kw_only=True)
class Attack(Overridable, Recorded):
    """No client attacks. Base class of the attacks.

    Args:
        share: share of the clients that attack, 0 to 1.
        clients: ids of the attackers; None draws them at random. In all methods, ``clients`` is the number of clients.
    """

    share: float = 0.2
    clients: list[int] | None = None
    colludes: ClassVar[bool] = False
    """Whether the attackers see honest updates."""
    simulated_only: ClassVar[bool] = False
    """Whether the attack needs information that the clients of a deployment do not have."""
    works_on_any_device: ClassVar[bool] = True
    """As in :class:`fedsim.Strategy`: a subclass does not inherit this."""

    def __post_init__(self) -> None:
        check_number("share", self.share, minimum=0, maximum=1)
        object.__setattr__(self, "clients", without_omegaconf(self.clients))
        if isinstance(self.clients, (int, str)):
            raise ConfigError(f"clients={self.clients!r}: must be a list of client ids or None")

    @property
    def active(self) -> bool:
        """Whether there may be attackers."""
        return type(self) is not Attack

    @property
    def changes_updates(self) -> bool:
        """Whether attackers change what they have trained, and not only their data."""
        return self.redefines(Attack, "change")

    @override
    def unused_settings(self) -> dict[str, str]:
        if not self.active:
            return dict.fromkeys(("attack.share", "attack.clients"), "with attack=none")
        return {} if self.clients is None else {"attack.share": f"with attack.clients={self.clients}"}

    def attackers(self, clients: int, randomness: Randomness) -> NDArray[np.int64]:
        """Return the ids of the attackers in ascending order.

        Raises:
            ConfigError: if ``clients`` names a client that does not exist, or if the attack can have no effect.
        """
        if not self.active:
            return np.empty(0, dtype=np.int64)
        if self.clients is None:
            count = round(self.share * clients)
            if self.share and not count:
                raise ConfigError(f"attack.share={self.share:g}: is less than one of {clients} clients; use more, or 0")
            attackers = np.sort(randomness("attackers").choice(clients, count))
        else:
            for each in self.clients:
                check_int("attack.clients", each, maximum=clients - 1)
            attackers = np.unique(np.array(self.clients, dtype=np.int64))
        if self.colludes and len(attackers) and clients - len(attackers) < 2:
            name = type(self).__name__
            raise ConfigError(f"attack: {name} needs two honest clients, but {len(attackers)} of {clients} attack")
        return attackers

    def poison(self, problem: Problem, attackers: NDArray[np.int64]) -> None:
        """Change the attackers' training examples. Called once, after the problem has distributed its examples.

        Raises:
            ConfigError: if the attack cannot change examples of this problem.
        """

    def add_metrics(self, problem: Problem) -> None:
        """Add the metrics of :meth:`poison` to a run without attackers, which is the baseline of the attack."""

    def change(self, seen: Seen) -> Tensor:
        """Return the vector ``[d]`` that an attacker sends instead of the vector that it has trained."""
        return seen.trained


# ---- changed data --------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class LabelFlip(Attack):
    """Trains with the class ``C - 1 - y`` instead of ``y``, where ``C`` is the number of classes.

    With several labels for each example, every label is reversed.
    """

    works_on_any_device = True

    @override
    def poison(self, problem: Problem, attackers: NDArray[np.int64]) -> None:
        problem.change_examples(
            attackers, lambda x, y, classes: (x, details_of(problem).choices(y).flipped(y, classes))
        )


@dataclass(frozen=True, kw_only=True)
class Backdoor(Attack):
    """Trains the model to predict the class ``target`` for all pictures with a bright square at the lower right.

    Evaluations get the column ``backdoor``. It is the share of test examples of other classes for which the model
    predicts ``target`` after the square was added. A run without attackers has this column, too. With several labels
    for each example, ``target`` is a label, and the other labels do not change.

    Args:
        target: the class that the model shall predict.
        poisoned: share of an attacker's examples that get the square and the class. They are drawn at random.
        size: side of the square in pixels.
        boost: factor of the attacker's update. If it is the number of updates in a round, the update of one attacker
            replaces the whole model of FedAvg.
    """

    target: int = 0
    poisoned: float = 0.5
    size: int = 4
    boost: float = 1.0
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_int("target", self.target)
        check_number("poisoned", self.poisoned, above=0, maximum=1)
        check_int("size", self.size, minimum=1)
        check_number("boost", self.boost, above=0)

    def mark(self, x: Tensor) -> Tensor:
        """Return pictures ``[n, ..., height, width]`` with the square, which is as bright as their brightest pixel."""
        if x.ndim < 3 or min(x.shape[-2:]) < self.size:
            raise ConfigError(f"attack=backdoor: needs pictures of {self.size} pixels or more, got {list(x.shape[1:])}")
        marked = x.clone()
        marked[..., -self.size :, -self.size :] = x.max() if len(x) else 0
        return marked

    @override
    def poison(self, problem: Problem, attackers: NDArray[np.int64]) -> None:
        clients = iter(attackers.tolist())

        def change(x: Tensor, y: Tensor, classes: int) -> tuple[Tensor, Tensor]:
            self._check_targets(problem, y, classes)
            # Not the first examples, because the data may be sorted by class.
            draw = problem.run_randomness("poisoned examples", next(clients))
            rows = torch.from_numpy(draw.choice(len(x), round(self.poisoned * len(x))))
            x, y = x.clone(), y.clone()
            x[rows] = self.mark(x[rows])
            y[rows] = details_of(problem).choices(y).with_choice(y[rows], self.target)
            return x, y

        problem.change_examples(attackers, change)
        self._add_metric(problem)

    @override
    def add_metrics(self, problem: Problem) -> None:
        try:
            if test := details_of(problem).test_set():  # otherwise these checks would fail in the first evaluation
                x, y, classes = test
                self.mark(x[:1])
                self._check_targets(problem, y, classes)
            self._add_metric(problem)
        except ConfigError as error:  # without attackers, the other results are right
            warn_once(f"the column backdoor is left out: {error}")

    def _check_targets(self, problem: Problem, y: Tensor, classes: int) -> None:
        if y.ndim > 1 and not details_of(problem).choices(y).allows_several:
            raise ConfigError("attack=backdoor: needs a class or labels for each example, not a sequence or numbers")
        if self.target >= classes:
            raise ConfigError(f"attack.target={self.target}: must be < {classes}, the number of classes")

    def _add_metric(self, problem: Problem) -> None:
        def backdoor(predict: Predict, input_gradient: InputGradient, x: Tensor, y: Tensor) -> float:
            choices = details_of(problem).choices(y)
            others = ~choices.has_choice(y, self.target)
            if not others.any():
                return math.nan
            predicted = problem.to_predictions(predict(self.mark(x[others])), y[others])
            return float(choices.has_choice(predicted, self.target).double().mean())

        problem.add_metric("backdoor", backdoor)

    @property
    @override
    def changes_updates(self) -> bool:
        return self.boost != 1

    @override
    def change(self, seen: Seen) -> Tensor:
        return seen.trained * self.boost if self.boost != 1 else seen.trained


# ---- changed updates -----------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class SignFlip(Attack):
    """Sends the opposite of the update, times ``factor``.

    Args:
        factor: norm of the sent vector, divided by the norm of the update.
    """

    factor: float = 1.0
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("factor", self.factor, above=0)

    @override
    def change(self, seen: Seen) -> Tensor:
        return -self.factor * seen.trained


@dataclass(frozen=True, kw_only=True)
class Scale(SignFlip):
    """Sends the update times ``factor``."""

    factor: float = 10.0
    works_on_any_device = True

    @override
    def change(self, seen: Seen) -> Tensor:
        return self.factor * seen.trained


@dataclass(frozen=True, kw_only=True)
class Noise(Attack):
    """Sends normally distributed random numbers instead of the update.

    Args:
        deviation: standard deviation of the numbers.
    """

    deviation: float = 1.0
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("deviation", self.deviation, minimum=0)

    @override
    def change(self, seen: Seen) -> Tensor:
        return self.deviation * torch.from_numpy(seen.draw.normal(len(seen.trained))).to(seen.trained)


@dataclass(frozen=True, kw_only=True)
class FreeRider(Noise):
    """Sends the last change of the server's model with a little noise, which looks like a trained update."""

    deviation: float = 0.0
    simulated_only = True
    works_on_any_device = True

    @override
    def change(self, seen: Seen) -> Tensor:
        return seen.last_step + super().change(seen)


# ---- collusion -----------------------------------------------------------------------------------------


class _Collusion(Attack, ABC):
    """Base class of attacks that need honest updates."""

    colludes = simulated_only = True

    @override
    def change(self, seen: Seen) -> Tensor:
        return self.craft(seen) if len(seen.honest) > 1 else seen.trained

    @abstractmethod
    def craft(self, seen: Seen) -> Tensor:
        """Return the vector ``[d]`` that the attacker sends, given at least two honest updates."""


@dataclass(frozen=True, kw_only=True)
class Alie(_Collusion):
    """Sends ``mean - z * deviation`` of the honest updates, which is no outlier if ``z`` is small.

    The default of ``z`` is the largest value for which the attackers, together with the honest clients that are further
    from the mean, are a majority: ``z = Phi^-1((n - f - q) / (n - f))`` with ``q = floor(n / 2) + 1 - f``, for ``f``
    attackers among ``n`` clients. With few attackers it is 0, and the attack is harmless.

    Source: "A little is enough", Baruch et al. 2019 (arXiv 1902.06156).

    Args:
        z: the factor; None computes the default.
    """

    z: float | None = None
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_optional_number("z", self.z)

    @override
    def attackers(self, clients: int, randomness: Randomness) -> NDArray[np.int64]:
        attackers = super().attackers(clients, randomness)
        if len(attackers) and not self.z_or_default(clients, len(attackers)):
            warn_once(
                f"attack=alie: harmless, z is 0 for {len(attackers)} attackers of {clients} clients; set attack.z"
            )
        return attackers

    def z_or_default(self, clients: int, attackers: int) -> float:
        """Return ``z``, given the numbers of clients and of attackers among them."""
        if self.z is not None:
            return self.z
        honest = clients - attackers
        needed_for_majority = clients // 2 + 1 - attackers  # q in the formula above
        probability = (honest - needed_for_majority) / max(honest, 1)
        return max(0.0, NormalDist().inv_cdf(probability)) if 0 < probability < 1 else 0.0

    @override
    def craft(self, seen: Seen) -> Tensor:
        z = self.z_or_default(seen.clients, seen.attackers)
        return seen.honest.mean(dim=0) - z * seen.honest.std(dim=0)


@dataclass(frozen=True, kw_only=True)
class InnerProduct(_Collusion):
    """Sends ``-factor`` times the mean of the honest updates.

    With a small factor, rules that select updates often select those of the attackers. To reverse the direction of a
    plain mean, the factor must be larger than the number of honest clients divided by the number of attackers.

    Source: inner-product manipulation, Xie et al. 2019 (arXiv 1903.03936).

    Args:
        factor: norm of the sent vector, divided by the norm of the mean.
    """

    factor: float = 0.1
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("factor", self.factor, above=0)

    @override
    def craft(self, seen: Seen) -> Tensor:
        return -self.factor * seen.honest.mean(dim=0)


@dataclass(frozen=True, kw_only=True)
class MinMax(_Collusion):
    """Sends ``mean - gamma * p`` of the honest updates, with the largest ``gamma`` for which this is no outlier.

    The distance of the sent vector from every honest update is at most the largest distance between two honest updates.

    Source: Shejwalkar and Houmansadr 2021.

    Args:
        direction: p: ``"deviation"`` of the honest updates, the ``"unit"`` vector of their mean, or its ``"sign"``.
    """

    direction: str = "deviation"
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("direction", self.direction, ("deviation", "unit", "sign"))

    @override
    def craft(self, seen: Seen) -> Tensor:
        x = seen.honest.double()
        mean = x.mean(dim=0)
        directions = {"deviation": x.std(dim=0), "unit": mean / mean.norm().clamp_min(1e-300), "sign": mean.sign()}
        p = directions[self.direction]
        p_squared = p.square().sum()
        if not p_squared:
            return seen.trained
        # For each honest update x_i and r_i = mean - x_i, the largest gamma is the greater solution of the quadratic
        # equation ||r_i - gamma p||^2 = largest^2.
        r, largest = mean - x, distances(x).max()
        rp = r @ p
        discriminant = rp**2 - p_squared * (r.square().sum(dim=1) - largest**2)
        gammas = (rp + discriminant.clamp_min(0).sqrt()) / p_squared
        crafted: Tensor = mean - gammas.min() * p
        return crafted.to(seen.trained.dtype)


@dataclass(frozen=True, kw_only=True)
class Mimic(_Collusion):
    """Sends a copy of the honest update that is furthest from the mean along the main direction of their differences.

    This gives too much weight to the data of one honest client. No rule can detect this, because all updates look
    honest.

    Source: Karimireddy, He and Jaggi 2022 (arXiv 2006.09365).
    """

    works_on_any_device = True

    @override
    def craft(self, seen: Seen) -> Tensor:
        differences = seen.honest.double() - seen.honest.double().mean(dim=0)
        # The last eigenvector belongs to the main direction. Its items are the updates' positions along it.
        _, vectors = torch.linalg.eigh(differences @ differences.T)
        return seen.honest[int(vectors[:, -1].abs().argmax())]
