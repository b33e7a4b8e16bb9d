"""Differential privacy for whole clients: clipped updates, Gaussian noise, and the guarantee that results.

A run is ``(epsilon, delta)``-differentially private if observers can hardly tell whether any one client took part. For
every client and every set ``A`` of possible observations::

    P(observation in A | with the client) <= e^epsilon * P(observation in A | without it) + delta

and the same with both sides exchanged.

Each update is clipped to a norm ``S``, so that one client can change a sum of updates by at most ``S`` (the
sensitivity). Noise with the standard deviation ``noise_multiplier * S`` hides this change. There are two settings:

- ``noise_by=server``: clients trust the server, and observers only see its models. The server adds the noise once to
  each sum of updates. It divides by the planned number of updates, because the real number is private, too.
- ``noise_by=client``: clients do not trust the server, and observers see all updates. Each client adds the same amount
  of noise to its update. The noise in the mean over ``m`` clients is therefore larger by the factor ``sqrt(m)``.

In a simulation the noise follows from the run's seed, so do not publish its models as private. In a deployment each
process draws a secret seed for the noise.

A *release* is a result that observers see: a new model with ``noise_by=server``, an update with ``noise_by=client``. A
client's epsilon grows with every release that depends on its data. :class:`Accountant` reports the largest epsilon of
all clients. If the server draws clients independently and in secret, the guarantee is stronger (amplification by
sampling). This only counts with ``round.sampling=binomial`` and clients that are always available and never drop out.

Sources: McMahan et al. 2018 (arXiv 1710.06963); adaptive clipping, Andrew et al. 2021 (arXiv 1905.03871); accounting,
Mironov et al. 2019 (arXiv 1908.10530), with the conversion to epsilon of Canonne et al. 2020 (arXiv 2004.00010).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.aggregation import Mean
from fedsim.core.checks import Overridable, check_choice, check_number, check_optional_number, warn_once
from fedsim.core.randomness import Randomness

ORDERS = np.arange(2, 257)
"""Orders of the Renyi divergences that are computed. Each order leads to a valid epsilon; the smallest one is used."""

SHARE_NOISE = 1 / 20
"""For adaptive clipping: standard deviation of the noise on the share of updates that are shorter than ``S``. With few
updates it is larger, see ``PrivateMean.balance_noise``."""

CLIP_RATE = 0.2
"""How fast adaptive clipping changes ``S``, see :class:`PrivateMean`."""

TINY = 1e-300
"""Replaces a norm of 0 in a division."""


@lru_cache(maxsize=64)
def _divergences(sampling_rate: float, noise_multiplier: float) -> NDArray[np.float64]:
    """Return the Renyi divergence of one release for each order ``a`` in ``ORDERS``.

    Without sampling it is ``a / (2 z^2)``, with ``z`` for the noise multiplier. With the sampling rate ``q`` it is::

        1 / (a - 1) * log sum_{k=0..a} binomial(a, k) (1 - q)^(a - k) q^k exp((k^2 - k) / (2 z^2))
    """
    if sampling_rate == 1:
        return ORDERS / (2 * noise_multiplier**2)
    divergences = []
    for order in ORDERS.tolist():
        k = np.arange(order + 1)
        log_binomials = [math.lgamma(order + 1) - math.lgamma(each + 1) - math.lgamma(order - each + 1) for each in k]
        log_chances = (order - k) * math.log1p(-sampling_rate) + k * math.log(sampling_rate)
        log_terms = log_binomials + log_chances + (k * k - k) / (2 * noise_multiplier**2)
        largest = log_terms.max()  # subtracted so that exp() does not overflow
        divergences.append((largest + math.log(np.exp(log_terms - largest).sum())) / (order - 1))
    return np.array(divergences)


def epsilon(releases: float, noise_multiplier: float, delta: float, sampling_rate: float = 1.0) -> float:
    """Return the epsilon of a sequence of releases with Gaussian noise.

    Args:
        releases: number of releases. One with ``c`` updates of the same client counts ``c^2``, see :class:`Accountant`.
        noise_multiplier: standard deviation of the noise divided by the sensitivity.
        delta: the delta of the guarantee.
        sampling_rate: probability with which each client takes part in a release, independently of all others.
    """
    if releases == 0:
        return 0.0
    if noise_multiplier == 0:
        return math.inf
    conversion = np.log1p(-1 / ORDERS) - np.log(delta * ORDERS) / (ORDERS - 1)
    return max(0.0, float((releases * _divergences(sampling_rate, noise_multiplier) + conversion).min()))


@dataclass(frozen=True)
class Privacy(Overridable):
    """No protection. Base class of the privacy mechanisms."""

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
        budget: largest epsilon. The run ends before a release could exceed it; None for no limit.
    """

    noise_by: str = "server"
    clip: float = 1.0
    noise_multiplier: float = 1.0
    quantile: float | None = None
    delta: float = 1e-5
    budget: float | None = None

    def __post_init__(self) -> None:
        check_choice("noise_by", self.noise_by, ("server", "client"))
        check_number("clip", self.clip, above=0)
        check_number("noise_multiplier", self.noise_multiplier, minimum=0)
        check_optional_number("quantile", self.quantile, above=0, below=1)
        check_number("delta", self.delta, above=0, below=1)
        check_optional_number("budget", self.budget, above=0)

    @override
    def unused_settings(self) -> dict[str, str]:
        return {"privacy.quantile": "with privacy.noise_by=client"} if self.noise_by == "client" else {}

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
            noise = self.noise_multiplier * self.clip * torch.from_numpy(np.asarray(drawn))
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
    draws again (``redrawn``), and the updates of the second draw are not used here.

    Args:
        privacy: the settings.
        planned_updates: planned number of updates for one model.
        randomness: source of the run's random numbers.
    """

    def __init__(self, privacy: GaussianNoise, planned_updates: float, randomness: Randomness) -> None:
        self.privacy, self.planned_updates, self.randomness = privacy, planned_updates, randomness
        self.clip = privacy.clip
        """S, which changes if ``quantile`` is set."""
        self.noise_multiplier = privacy.noise_multiplier
        """The noise multiplier of the sum of updates. It is larger than the setting if ``quantile`` is set."""
        self.calls = 0
        """Number of means so far. The random numbers depend on it."""
        self.balance_noise = max(SHARE_NOISE * planned_updates, privacy.noise_multiplier)
        """Standard deviation of the noise on the balance. With less than the noise multiplier of the settings, the sum
        of updates would need much more noise, see below."""
        if privacy.quantile is not None and privacy.noise_multiplier:
            # The sum of updates and the balance are released together. With the noise multipliers a (of the sum) and b
            # (of the balance), they reveal as much as one release with z = (a^-2 + b^-2)^(-1/2). The settings give z.
            # One client changes the balance by at most 1/2, so b = 2 balance_noise. The equation then gives a.
            z, b = privacy.noise_multiplier, 2 * self.balance_noise
            self.noise_multiplier = (z**-2 - b**-2) ** -0.5

    @override
    def __call__(
        self, updates: Sequence[Tensor], weights: Sequence[float], discounts: Sequence[float] | None = None
    ) -> Tensor:
        total, balance = torch.zeros_like(updates[0], dtype=torch.float64), 0.0
        for i, (update, weight) in enumerate(zip(updates, weights, strict=True)):
            if not weight or self.redrawn:  # a client without examples has the weight 0; all other weights are equal
                continue
            norm = float(update.double().norm())
            balance += 0.5 if norm <= self.clip else -0.5
            total += update.double() * min(1.0, self.clip / max(norm, TINY)) * (discounts[i] if discounts else 1)
        drawn = self.randomness("private mean", self.calls).normal(len(total))
        total += self.noise_multiplier * self.clip * torch.from_numpy(drawn)
        if self.privacy.quantile is not None:
            self._adapt_clip(balance, self.privacy.quantile)
        self.calls += 1
        return (total / self.planned_updates).to(updates[0].dtype)

    def _adapt_clip(self, balance: float, quantile: float) -> None:
        """Change ``S`` by the formulas above, so that in the long run the share of short updates is ``quantile``."""
        drawn = float(self.randomness("private share", self.calls).normal()) if self.noise_multiplier else 0.0
        share = 0.5 + (balance + self.balance_noise * drawn) / self.planned_updates
        self.clip *= math.exp(-CLIP_RATE * (share - quantile))


class Accountant:
    """Counts the releases that depend on each client's data, and computes epsilon.

    A release is a model that the server publishes, or an update if clients add the noise.

    Args:
        privacy: the settings.
        clients: number of clients.

    Attributes:
        sampling_rate: probability with which each client takes part in a release, if the guarantee may use it; else
            None. :func:`fedsim.runs.privacy.prepare_privacy` sets it.
        releases: number of releases so far.
        costs: for each client the sum of ``c^2`` over all releases, where ``c`` is the number of its updates in a
            release, ``[clients]``. Several updates of a client in one release are possible with asynchronous methods.
            They change the sum by up to ``c S``, which increases epsilon as much as ``c^2`` releases with one update.
    """

    def __init__(self, privacy: GaussianNoise, clients: int) -> None:
        self.privacy = privacy
        self.sampling_rate: float | None = None
        self.releases, self.costs = 0, np.zeros(clients)
        if privacy.delta * clients >= 1:
            warn_once(f"delta={privacy.delta:g}: allows the run to publish one client's data, take < 1 / {clients}")

    def count_release(self, clients: Sequence[int]) -> None:
        """Count a release. ``clients`` has a client id for each update that was used for it."""
        self.releases += 1
        ids, updates = np.unique(np.asarray(clients, dtype=np.int64), return_counts=True)
        self.costs[ids] += updates**2

    def epsilon(self) -> float:
        """Return the epsilon of the run so far."""
        return self._epsilon_after(float(self.costs.max()) if self.sampling_rate is None else self.releases)

    def _epsilon_after(self, releases: float) -> float:
        return epsilon(releases, self.privacy.noise_multiplier, self.privacy.delta, self.sampling_rate or 1.0)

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
        return self._epsilon_after(float((self.costs + updates**2).max())) > self.privacy.budget
