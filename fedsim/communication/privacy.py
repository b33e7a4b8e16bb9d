"""Differential privacy for whole clients: clipped updates, Gaussian noise, and the guarantee that results.

A run is ``(epsilon, delta)``-differentially private if observers can hardly tell it from a *neighbour*, a run that
differs in one client. For every neighbour and every set ``A`` of possible observations::

    P(observation in A | this run) <= e^epsilon * P(observation in A | the neighbour) + delta

and the same with both sides exchanged.

Each update is clipped to a norm ``S``. The *sensitivity* is how far a sum of updates can be from that of a neighbour:

- ``add_remove``, sensitivity ``S``: the neighbour lacks the client. This holds if the server adds the noise, and an
  absent client leaves a gap (``round.sampling=binomial`` or ``online``).
- ``replace``, sensitivity ``2 S``: the neighbour has another client in its place. This is what the absence of a client
  means in a cohort or buffer of fixed size. It also holds if clients add the noise, because observers then see who
  takes part, and only the data can be hidden.
- ``zero_out``, sensitivity ``S``: in the neighbour, the client adds zeros to all sums. This is a weaker guarantee,
  which holds for every run. It is used only with ``neighbours=zero_out``.

Noise with the standard deviation ``noise_multiplier * S`` hides the difference. There are two settings:

- ``noise_by=server``: clients trust the server, and observers only see its models. The server adds the noise once to
  each sum of updates. It divides by the planned number of updates, because the real number is private, too.
- ``noise_by=client``: clients do not trust the server, and observers see all updates. Each client adds the same amount
  of noise to its update. The noise in the mean over ``m`` clients is therefore larger by the factor ``sqrt(m)``.

In a simulation the noise follows from the run's seed, so do not publish its models as private. In a deployment each
process draws a secret seed for the noise. Times, and the clients' numbers of examples, are not hidden.

A *release* is a result that observers see: a new model with ``noise_by=server``, an update with ``noise_by=client``. A
client's epsilon grows with every release that depends on its data. :class:`Accountant` reports the largest epsilon of
all clients. If the server draws clients independently and in secret, the guarantee is stronger (amplification by
sampling). This only counts with ``round.sampling=binomial`` and clients that are always available and never drop out.

Without this amplification, ``correlation`` (``lambda``) can help instead. The noise of model ``t`` is then
``noise_multiplier * S * (N_t - lambda N_(t-1))``, so it cancels a part of the earlier noise. This is the matrix
mechanism with ``C[t, s] = lambda^(t - s)``: a client with ``m_t`` updates in model ``t`` counts ``||C m||^2`` releases.

Sources: McMahan et al. 2018 (arXiv 1710.06963); adaptive clipping, Andrew et al. 2021 (arXiv 1905.03871); accounting,
Mironov et al. 2019 (arXiv 1908.10530), with the conversion to epsilon of Canonne et al. 2020 (arXiv 2004.00010).
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim.aggregation.means import Mean, counting_results
from fedsim.communication.renyi import ORDERS, divergences
from fedsim.core.checks import check_choice, check_number, check_optional_number
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import Randomness
from fedsim.core.settings.arguments import Recorded
from fedsim.core.user_code.introspection import Overridable
from fedsim.core.vectors import Summand

SHARE_NOISE = 1 / 20
"""For adaptive clipping: standard deviation of the noise on the share of updates that are shorter than ``S``. With few
updates it is larger, see ``PrivateMean._split_noise``."""

CLIP_RATE = 0.2
"""How fast adaptive clipping changes ``S``, see :class:`PrivateMean`."""

TINY = 1e-300
"""Replaces a norm of 0 in a division."""

NOISE_RANGE = 1e-9, 1e9
"""Smaller noise multipliers count as no noise, and larger ones are not chosen for ``privacy.epsilon``."""


def epsilon(releases: float, noise_multiplier: float, delta: float, sampling_rate: float = 1.0) -> float:
    """Return the epsilon of a sequence of releases with Gaussian noise.

    Args:
        releases: number of releases. One with ``c`` updates of the same client counts ``c^2``, see :class:`Accountant`.
        noise_multiplier: standard deviation of the noise divided by the sensitivity.
        delta: the delta of the guarantee.
        sampling_rate: probability with which each client takes part in a release, independently of all others.
    """
    return composed_epsilon([Releases(releases, noise_multiplier, sampling_rate)], delta)


class Releases(NamedTuple):
    """The releases of one run, as the arguments of :func:`epsilon` describe them."""

    number: float
    noise_multiplier: float
    sampling_rate: float


class Inherited(NamedTuple):
    """The runs that have trained the initial model of a private run, as far as its guarantee depends on them."""

    releases: tuple[Releases, ...] = ()
    """What each private run on the same clients has released, the oldest first."""
    noise_key: int = 0
    """Makes the run's noise and sampling independent of theirs, also with the same seed; see ``Randomness.branch``."""
    not_covered: tuple[str, ...] = ()
    """What has gone into the model besides these releases."""


def composed_epsilon(runs: Sequence[Releases], delta: float) -> float:
    """Return the epsilon of the releases of several runs together, whose noise is independent."""
    runs = [each for each in runs if each.number]
    if not runs:
        return 0.0
    if any(each.noise_multiplier < NOISE_RANGE[0] for each in runs):
        return math.inf
    total = sum(each.number * divergences(each.sampling_rate, each.noise_multiplier) for each in runs)
    conversion = np.log1p(-1 / ORDERS) - np.log(delta * ORDERS) / (ORDERS - 1)
    return max(0.0, float((total + conversion).min()))


def smallest_noise(epsilon_with: Callable[[float], float], target: float, key: str) -> float:
    """Return the smallest noise multiplier, to 4 digits, for which ``epsilon_with`` returns at most ``target``.

    Raises:
        ConfigError: if there is none; the message names the setting ``key`` of the group ``privacy``.
    """
    low, high = NOISE_RANGE
    if (smallest := epsilon_with(high)) > target:
        raise ConfigError(f"privacy.{key}={target:g}: must be above {smallest:.2g}, or raise privacy.delta")
    # Rounded, so that machines whose logarithms differ in the last bits choose the same noise.
    while low < (middle := float(f"{math.sqrt(low * high):.4g}")) < high:
        low, high = (middle, high) if epsilon_with(middle) > target else (low, middle)
    return high


@dataclass(frozen=True)
class Privacy(Overridable, Recorded):
    """No protection. Base class of the privacy mechanisms."""

    works_on_any_device: ClassVar[bool] = True
    """As in :class:`fedsim.Strategy`: a subclass does not inherit this."""

    @property
    def active(self) -> bool:
        """Whether updates are protected."""
        return type(self) is not Privacy


@dataclass(frozen=True)
class GaussianNoise(Privacy):
    """Clips updates and adds Gaussian noise.

    Args:
        noise_by: where the noise is added, ``"server"`` or ``"client"``.
        clip: S, the largest norm of an update.
        noise_multiplier: standard deviation of the noise divided by S.
        quantile: adapt S during the run, so that this share of the updates is shorter than S; None keeps S constant.
            Has no effect with ``noise_by="client"``.
        delta: the delta of the guarantee. It should be smaller than 1 / clients.
        budget: largest epsilon. The run ends before a release could exceed it; None for no limit. Like ``epsilon``, it
            limits this run alone, without the run of ``initial``.
        neighbours: the neighbouring relation of the guarantee. ``"add_remove"``: with a client and without it; in a
            cohort or buffer of fixed size, and with ``noise_by="client"``, another client takes its place.
            ``"zero_out"``: with a client's updates and with zeros in their place, which is a weaker guarantee.
        epsilon: choose ``noise_multiplier`` so that the run ends with at most this epsilon; needs a synchronous
            strategy and a limit of rounds. None uses the given ``noise_multiplier``.
        correlation: lambda, the share of the last model's noise that the server subtracts again, below 1. At equal
            epsilon it leaves less noise in the model if clients rarely participate and there is no amplification by
            sampling, as with asynchronous servers.
    """

    noise_by: str = "server"
    clip: float = 1.0
    noise_multiplier: float = 1.0
    quantile: float | None = None
    delta: float = 1e-5
    budget: float | None = None
    neighbours: str = "add_remove"
    epsilon: float | None = None
    correlation: float = 0.0
    works_on_any_device = True

    def __post_init__(self) -> None:
        check_choice("noise_by", self.noise_by, ("server", "client"))
        check_number("clip", self.clip, above=0)
        check_number("noise_multiplier", self.noise_multiplier, minimum=0)
        check_optional_number("quantile", self.quantile, above=0, below=1)
        check_number("delta", self.delta, above=0, below=1)
        check_optional_number("budget", self.budget, above=0)
        check_choice("neighbours", self.neighbours, ("add_remove", "zero_out"))
        check_optional_number("epsilon", self.epsilon, above=0)
        if check_number("correlation", self.correlation, minimum=0, below=1):
            if self.noise_by == "client":
                raise ConfigError(f"correlation={self.correlation}: must be 0 with privacy.noise_by=client")
            if self.quantile is not None:
                raise ConfigError(f"correlation={self.correlation}: must be 0 with privacy.quantile, which changes S")

    @override
    def unused_settings(self) -> dict[str, str]:
        found = {"privacy.quantile": "with privacy.noise_by=client"} if self.noise_by == "client" else {}
        if self.epsilon is not None:
            found["privacy.noise_multiplier"] = f"with privacy.epsilon={self.epsilon:g}, which chooses the noise"
        return found

    def neighbours_if(self, absence_leaves_gap: bool) -> str:
        """Return the neighbours for which epsilon holds: ``add_remove``, ``replace`` or ``zero_out``.

        Args:
            absence_leaves_gap: see :attr:`fedsim.Strategy.absence_leaves_gap`.
        """
        is_hidden = absence_leaves_gap and self.noise_by == "server"
        return self.neighbours if is_hidden or self.neighbours == "zero_out" else "replace"

    def protect(
        self, update: Mapping[str, Tensor], randomness: Randomness, client: int, earlier_tasks: int
    ) -> dict[str, Tensor]:
        """Return a client's update with clipping and noise.

        Its floating-point tensors are clipped like one long vector. Other tensors do not change.

        Args:
            update: the tensors by name.
            randomness: source of the run's random numbers.
            client: id of the client.
            earlier_tasks: number of tasks that the client had before this one.
        """
        vectors = {name: each.double() for name, each in update.items() if each.is_floating_point()}
        norm = math.sqrt(sum(float(each.square().sum()) for each in vectors.values()))
        factor = min(1.0, self.clip / max(norm, TINY))
        protected = dict(update)
        for name, each in vectors.items():
            drawn = randomness(f"private {name}", client, earlier_tasks).normal(tuple(each.shape))
            noise = self.noise_multiplier * self.clip * torch.from_numpy(np.asarray(drawn)).to(each.device)
            protected[name] = (factor * each + noise).to(update[name].dtype)
        return protected


class PrivateMean(Mean):
    """The mean of clipped updates with noise, for ``noise_by="server"``.

    It is the sum of the clipped updates and the noise, divided by the planned number of updates. Each clipped update is
    multiplied by its discount, which is below 1 if the update is stale.

    If ``quantile`` is set, ``S`` is adapted after each model: ``S <- S exp(-CLIP_RATE (share - quantile))``, where
    ``share`` is the share of updates that are shorter than ``S``::

        share = 1/2 + (balance + noise) / planned_updates
        balance = sum of 1/2 for each short update and -1/2 for each other

    The balance needs noise, too, because it depends on the clients' data. One client changes it by only 1/2, but would
    change the number of short updates by 1.

    With random sampling, it can happen that no client is selected. Then the result must be noise alone, or clients
    would take part more often than the guarantee assumes. But a round only ends when updates arrive. So the strategy
    draws again (``redrawn``), and the updates of the second draw are not used here. A round in which no update arrives
    is noise alone, too, see :meth:`fedsim.Synchronous.aggregate_nothing`.

    Args:
        privacy: the settings.
        planned_updates: planned number of updates for one model.
        randomness: source of the run's random numbers.
        chosen_noise: the noise multiplier that was chosen for ``privacy.epsilon``; None for the one of the settings.
    """

    # Public attributes are part of a run's configuration, which must be equal for all seeds. The chosen noise is not.
    _chosen: tuple[float, float] | None = None
    _carried: tuple[int, Tensor] | None = None
    """After a deployment has restarted with a new seed: ``calls`` at that time, and ``N`` of the model before."""
    works_on_any_device = True

    def __init_subclass__(cls, **options: Any) -> None:
        # A model without the noise would make epsilon false, so the calls of a user's rule are checked, too.
        if inspect.isfunction(method := vars(cls).get("__call__")):
            cls.__call__ = counting_results(method)  # type: ignore[method-assign]
        super().__init_subclass__(**options)

    def __init__(
        self, privacy: GaussianNoise, planned_updates: float, randomness: Randomness, chosen_noise: float | None = None
    ) -> None:
        self.privacy, self.planned_updates, self.randomness = privacy, planned_updates, randomness
        self.clip = privacy.clip
        """S, which changes if ``quantile`` is set."""
        self.calls = 0
        """Number of means so far. The random numbers depend on it."""
        self.noise_multiplier, self.balance_noise = self._split_noise(privacy.noise_multiplier)
        if chosen_noise is not None:
            self._chosen = self._split_noise(chosen_noise)

    def _split_noise(self, z: float) -> tuple[float, float]:
        """Return the noise multiplier of the sum of updates, and the standard deviation of the noise on the balance."""
        # With less noise than z on the balance, the sum of updates would need much more noise.
        balance_noise = max(SHARE_NOISE * self.planned_updates, z)
        if self.privacy.quantile is None or not z:
            return z, balance_noise
        # The sum of updates and the balance are released together. With the noise multipliers a (of the sum) and b (of
        # the balance), they reveal as much as one release with z = (a^-2 + b^-2)^(-1/2). One client changes the balance
        # by at most 1/2, so b = 2 balance_noise. The equation then gives a. Replacing a client doubles both changes.
        return (z**-2 - (2 * balance_noise) ** -2) ** -0.5, balance_noise

    @property
    def _noise(self) -> tuple[float, float]:
        return self._chosen or (self.noise_multiplier, self.balance_noise)

    @property
    def adds_noise(self) -> bool:
        """Whether the result is random, so that a round without updates needs one, too."""
        return self._noise[0] > 0

    @override
    @counting_results
    def __call__(
        self, updates: Sequence[Tensor], weights: Sequence[float], discounts: Sequence[float] | None = None
    ) -> Tensor:
        # A client without examples has the weight 0; all other weights are equal.
        is_used = [bool(weight) and not self.redrawn for weight in weights]
        factors = [(discounts[i] if discounts else 1.0) * used for i, used in enumerate(is_used)]
        first: Tensor | Summand = updates[0]
        if isinstance(first, Summand):
            total, dtype = first.sum.reweighted(updates, factors), first.sum.dtype
        else:
            total, dtype = torch.zeros_like(first, dtype=torch.float64), first.dtype
        balance = 0.0
        update: Tensor | Summand
        for update, used, factor in zip(updates, is_used, factors, strict=True):
            if not used:
                continue
            if isinstance(update, Summand):
                norm = update.norm
            else:
                clipped, norm = self.clipped(update)
                total += clipped * factor
            balance += 0.5 if norm <= self.clip else -0.5
        drawn = self.randomness("private mean", self.calls).normal(len(total))
        if self.privacy.correlation:
            drawn -= self.privacy.correlation * self.last_noise(len(total)).numpy()
        total += self._noise[0] * self.clip * torch.from_numpy(drawn).to(total.device)
        if self.privacy.quantile is not None:
            self._adapt_clip(balance, self.privacy.quantile)
        self.calls += 1
        return (total / self.planned_updates).to(dtype)

    def last_noise(self, size: int) -> Tensor:
        """Return ``N`` of the last model in float64, ``[size]``; zeros before the first."""
        if self._carried is not None and self._carried[0] == self.calls:
            return self._carried[1]
        if not self.calls:
            return torch.zeros(size, dtype=torch.float64)
        return torch.from_numpy(self.randomness("private mean", self.calls - 1).normal(size))

    def clipped(self, update: Tensor) -> tuple[Tensor, float]:
        """Return an update in float64, shortened to the length ``S``, and its length before."""
        update = update.double()
        norm = float(update.norm())
        return update * min(1.0, self.clip / max(norm, TINY)), norm

    def _adapt_clip(self, balance: float, quantile: float) -> None:
        """Change ``S`` by the formulas above, so that in the long run the share of short updates is ``quantile``."""
        drawn = float(self.randomness("private share", self.calls).normal()) if self.adds_noise else 0.0
        share = 0.5 + (balance + self._noise[1] * drawn) / self.planned_updates
        self.clip *= math.exp(-CLIP_RATE * (share - quantile))


class Accountant:
    """Counts the releases that depend on each client's data, and computes epsilon.

    A release is a model that the server publishes, or an update if clients add the noise.

    Args:
        privacy: the settings.
        clients: number of clients.
        neighbours: the neighbouring relation of the guarantee, see :meth:`GaussianNoise.neighbours_if`.

    Attributes:
        sampling_rate: probability with which each client takes part in a release, if the guarantee may use it; else
            None. :func:`fedsim.runs.preparation.privacy.prepare_privacy` sets it.
        releases: number of releases so far.
        costs: for each client the sum of ``c^2`` over all releases, where ``c`` is the number of its updates in a
            release, ``[clients]``. Several updates of a client in one release are possible with asynchronous methods.
            They change the sum by up to ``c S``, which increases epsilon as much as ``c^2`` releases with one update.
            With ``correlation``, they are ``||C m||^2`` over all models, also those that are still to come.
    """

    def __init__(self, privacy: GaussianNoise, clients: int, neighbours: str = "zero_out") -> None:
        self.privacy = privacy
        self.neighbours = check_choice("neighbours", neighbours, ("add_remove", "replace", "zero_out"))
        self.sampling_rate: float | None = None
        self.releases, self.costs = 0, np.zeros(clients)
        if privacy.correlation:
            self.traces, self.traced_at = np.zeros(clients), np.zeros(clients, dtype=np.int64)
            """The entry of ``C m`` of each client at its last release, and the number of that release."""
        if privacy.delta * clients >= 1:
            warn_once(f"delta={privacy.delta:g}: allows the run to publish one client's data, take < 1 / {clients}")

    def count_release(self, clients: Sequence[int]) -> None:
        """Count a release. ``clients`` has a client id for each update that was used for it."""
        ids, updates = np.unique(np.asarray(clients, dtype=np.int64), return_counts=True)
        self.costs[ids] += self._cost_of(ids, updates)
        if self.privacy.correlation:
            self.traces[ids], self.traced_at[ids] = self._next_traces(ids) + updates, self.releases + 1
        self.releases += 1

    def _next_traces(self, ids: Any) -> Any:
        """Return what the earlier updates of some clients add to their entries of ``C m`` in the next release."""
        return self.traces[ids] * self.privacy.correlation ** (self.releases + 1 - self.traced_at[ids])

    def _cost_of(self, ids: Any, updates: Any) -> Any:
        """Return by how much the costs of some clients grow if the next release has so many of their updates."""
        if not self.privacy.correlation:
            return updates**2
        return (2 * updates * self._next_traces(ids) + updates**2) / (1 - self.privacy.correlation**2)

    def cost_of_branch(self) -> Any:
        """Return what it costs each client if a second sequence of models goes on from the present one."""
        return self._next_traces(slice(None)) ** 2 / (1 - self.privacy.correlation**2)

    def epsilon(self, earlier: Sequence[Releases] = ()) -> float:
        """Return the epsilon of the run so far, together with the releases of ``earlier`` runs on the same clients."""
        return composed_epsilon([*earlier, self.so_far()], self.privacy.delta)

    def epsilon_with(self, clients: Any) -> float:
        """Return the largest epsilon of some clients after one more update of each, without amplification."""
        return self._epsilon_after(float((self.costs[clients] + self._cost_of(clients, 1)).max()))

    def so_far(self) -> Releases:
        """Return the releases of the client with the largest epsilon."""
        return self._described(float(self.costs.max()) if self.sampling_rate is None else self.releases)

    def _described(self, releases: float, noise_multiplier: float | None = None) -> Releases:
        noise = self.privacy.noise_multiplier if noise_multiplier is None else noise_multiplier
        sensitivity = 2 if self.neighbours == "replace" else 1
        return Releases(releases, noise / sensitivity, self.sampling_rate or 1.0)

    def _epsilon_after(self, releases: float, noise_multiplier: float | None = None) -> float:
        return composed_epsilon([self._described(releases, noise_multiplier)], self.privacy.delta)

    def set_budget(self, budget: float | None) -> None:
        """Give a restored accountant the present ``privacy.budget``, unless ``privacy.epsilon`` limits the run."""
        if self.privacy.budget != self.privacy.epsilon or self.privacy.epsilon is None:
            self.privacy = replace(self.privacy, budget=budget)

    def noise_for(self, releases: float, target: float) -> float:
        """Return the smallest noise multiplier, to 4 digits, with which the epsilon of ``releases`` is <= ``target``.

        Raises:
            ConfigError: if there is none.
        """
        key = "epsilon" if target == self.privacy.epsilon else "budget"
        return smallest_noise(lambda noise: self._epsilon_after(releases, noise), target, key)

    def is_spent(self, next_clients: Callable[[], Sequence[int]] = tuple) -> bool:
        """Return whether the next release could exceed the budget.

        Args:
            next_clients: a function that returns the client id of each update that the strategy has received for the
                next release. Every client may still send one more update before this release.
        """
        if self.privacy.budget is None:
            return False
        if self.sampling_rate is not None:
            return self._epsilon_after(self.releases + 1) > self.privacy.budget
        updates = 1 + np.bincount(np.asarray(next_clients(), dtype=np.int64), minlength=len(self.costs))
        return (
            self._epsilon_after(float((self.costs + self._cost_of(slice(None), updates)).max())) > self.privacy.budget
        )
