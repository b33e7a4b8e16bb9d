"""Availability that depends on the classes of a client's examples."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_choice, check_int, check_number
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Ids, Randomness
from fedsim.devices.availability.base import ClassCounts, States
from fedsim.devices.availability.patterns import cyclic_states, markov_states
from fedsim.devices.availability.slotted import Slotted


class LabelCorrelated(Slotted):
    """Clients with some labels are online more often, as in the experiments of FedAU (arXiv:2306.03401).

    Client i is online for the share ``p_i`` of all slots::

        p_i = min(1, max(p_min, classes * mean * <kappa_i, q>))

    ``kappa_i`` is the distribution of the client's labels. ``q`` is one sample of a Dirichlet(``alpha``) distribution
    over the classes, the same for all clients. Without the bounds, the expected value of each ``p_i`` over all ``q`` is
    ``mean``. A client without examples has ``p_min``. The ``pattern`` determines in which slots a client is online:

    * ``bernoulli``: in every slot with probability ``p_i``, independently;
    * ``markov``: an offline client comes online with probability ``p_return`` per slot, and an online client goes
      offline with probability ``leave_i = p_return * (1 / p_i - 1)``. If ``leave_i`` is above 1, the client goes
      offline with probability 1, and comes online with probability ``p_return / leave_i``;
    * ``cyclic``: for ``max(1, round(cycle * p_i))`` consecutive slots in each cycle of ``cycle`` slots. The first cycle
      begins after a random number of offline slots.

    In the paper, a slot is a round. This class differs from the paper's code in two cases: the code fails if a ``p_i``
    is above 1, and it adds an offline slot to the cycle of a client that is online for the whole cycle.

    Args:
        pattern: ``bernoulli``, ``markov`` or ``cyclic``.
        mean: expected value of each share p_i without the bounds.
        p_min: minimum of the shares p_i, above 0.
        alpha: concentration of ``q``; with small values, only few classes have an effect.
        p_return: probability per slot that an offline client comes online, for ``markov``.
        cycle: number of slots in a cycle, for ``cyclic``.
        slot: seconds per slot, or ``round`` for a new slot in each round, as in the paper.
    """

    rates: NDArray[np.float64]
    """The shares ``p_i``, ``[clients]``."""

    def __init__(
        self,
        pattern: str = "bernoulli",
        mean: float = 0.1,
        p_min: float = 0.02,
        alpha: float = 0.1,
        p_return: float = 0.05,
        cycle: int = 100,
        slot: float | str = 60.0,
    ) -> None:
        self.pattern = check_choice("pattern", pattern, ("bernoulli", "markov", "cyclic"))
        self.mean = check_number("mean", mean, above=0, maximum=1)
        self.p_min = check_number("p_min", p_min, above=0, maximum=1)
        self.alpha = check_number("alpha", alpha, minimum=1e-3, maximum=1e6)
        self.p_return = check_number("p_return", p_return, above=0, maximum=1)
        self.cycle = check_int("cycle", cycle, minimum=1)
        super().__init__(slot)
        self._counts: NDArray[np.int64] | None = None

    @override
    def unused_settings(self) -> dict[str, str]:
        pattern_of = {"availability.p_return": "markov", "availability.cycle": "cyclic"}
        reason = f"with availability.pattern={self.pattern}"
        return {key: reason for key, pattern in pattern_of.items() if pattern != self.pattern}

    @override
    def use_class_counts(self, class_counts: ClassCounts) -> None:
        self._counts = class_counts()

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        if self._counts is None:
            raise ConfigError(
                "availability=label_correlated: needs a problem whose examples have classes, such as "
                "problem=classification"
            )
        counts, self._counts = self._counts, None  # not needed later, so not part of checkpoints
        classes = counts.shape[1]
        q = randomness("availability.labels").generator().dirichlet(np.full(classes, self.alpha))
        kappa = counts / np.maximum(1, counts.sum(axis=1, keepdims=True))
        product = (kappa * q).sum(axis=1)  # the bits of a matrix product may depend on the number of clients
        self.long_run_share = self.rates = np.clip(classes * self.mean * product, self.p_min, 1.0)
        super().prepare(clients, randomness)

    @override
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        if self.pattern == "bernoulli":
            return self.uniform(ids, slot_number) <= self.rates
        if self.pattern == "markov":
            return self._markov_states(ids, slot_number, before)
        return self._cyclic_states(ids, slot_number, before)

    def _markov_states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        leave = self.p_return * (1 / self.rates - 1)
        come = self.p_return / np.maximum(leave, 1.0)
        return markov_states(self, ids, slot_number, before, share=self.rates, leave=leave, come=come)

    def _cyclic_states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        if before is None:
            self._slots_online = np.maximum(1, np.rint(self.cycle * self.rates).astype(np.int64))
            slots_offline = np.maximum(1, self.cycle - self._slots_online)
            draw = self._randomness("availability.phase", ids).uniform()
            self._first_online = np.floor(slots_offline * draw).astype(np.int64)  # each client's first slot online
        # For slots before the first one online, the remainder is at least `_slots_online`, so the client is offline.
        return cyclic_states(slot_number, self._first_online, self._slots_online, self.cycle)
