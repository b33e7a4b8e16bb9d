"""Relates the slots of an availability model to the rounds of a run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self, cast

import numpy as np
from typing_extensions import override

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.event_queue import Phase
from fedsim.core.user_code.introspection import argument_defaults
from fedsim.devices.availability import Availability, Bernoulli, Cyclic, LabelCorrelated, Markov, Slotted
from fedsim.devices.availability.slotted import counts_rounds
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.program import ServerProgram
from fedsim.simulation.tasks.lifecycle import Lifecycle

FEW_DRAWS, MANY_ROUNDS_PER_DRAW = 10, 10
"""A run gets a warning if it has at most so many draws, and at least so many rounds for each."""


@dataclass
class RoundSlots:
    """Begins a slot with each round, for ``availability.slot=round``. All state is in the model.

    Args:
        availability: the run's availability model.
        tasks: the run's tasks.
    """

    availability: Availability
    tasks: Lifecycle

    @property
    def model(self) -> Slotted:
        """The part of the availability model that draws the slots."""
        return cast(Slotted, self.availability._with_drawn_slots())

    @classmethod
    def of(cls, sim: AccountedRun, tasks: Lifecycle) -> Self | None:
        """Return the slots of a run; None if they are measured in seconds."""
        model = sim.system.availability
        if not counts_rounds(model):
            return None
        if isinstance(sim.strategy, ServerProgram):
            raise ConfigError("availability.slot=round: a Flower app waits for its nodes by the clock; give seconds")
        return cls(model, tasks)

    def follow(self, sim: AccountedRun) -> bool:
        """Draw the clients of a round that has begun, and return whether there was one.

        A strategy may end a round and begin the next in one call, so this is called whenever it reads who is online.
        """
        # Dispatched tasks must start first, or those of clients that go offline would be lost.
        if not sim.queue.is_in_instant or self.tasks.dispatched:
            return False
        if (rounds := sim.round - (self.model._round_of_slot or 0)) <= 0:
            return False
        self.model._round_of_slot = sim.round
        came_online, went_offline = self.model._draw_slots(rounds)
        self.tasks.change_availability(came_online, went_offline)
        # By an event, because the strategy may be in another handler now. It also leads to a call of `schedule`, which
        # a synchronous server would count as a second draw if no client is online.
        if len(came_online := came_online[sim.samples[came_online] > 0]):
            sim.queue.add(sim.queue.now, Phase.AVAILABILITY, ("revived", came_online))
        return True

    def conclude(self, sim: AccountedRun, may_repeat: bool) -> bool:
        """At the end of an instant, do :meth:`follow`, or plan another draw if the round cannot go on with this one."""
        if self.follow(sim):
            return True
        has_no_client = not (sim.in_flight or len(sim.idle()) or any(sim.open_transfers()))
        if (has_no_client or not sim.has_events()) and may_repeat:
            sim.queue.add(sim.queue.now + 1, Phase.AVAILABILITY, ("availability", None))
        return False


class FewDraws(Account):
    """Warns if the same clients were online for many rounds, in the models that papers draw for each round."""

    @override
    def on_run_end(self, sim: AccountedRun) -> None:
        model = sim.system.availability
        if sim.stopped is not None and isinstance(model, Cyclic | Markov) and counts_rounds(model):
            _warn_of_default_times(model, sim.round)
        if sim.stopped is None or not isinstance(model, Bernoulli | LabelCorrelated) or np.all(model.online):
            return
        draws = model._slot_number + 1
        if draws <= FEW_DRAWS and sim.round >= MANY_ROUNDS_PER_DRAW * draws:
            warn_once(
                f"availability.slot={model.slot:g}: the online clients were drawn only "
                f"{'once' if draws == 1 else f'{draws} times'} in {sim.round} rounds, so the same ones trained again "
                "and again; for a draw in each round, set availability.slot=round"
            )


def _warn_of_default_times(model: Cyclic | Markov, rounds: int) -> None:
    """Warn of a default that is meant for seconds, and has outlasted the run."""
    defaults, unused = argument_defaults(Cyclic if isinstance(model, Cyclic) else Markov), model.unused_settings()
    for name in ("online_time", "offline_time"):
        is_used = f"availability.{name}" not in unused and np.any(model.long_run_share != 1)
        if is_used and getattr(model, name) == defaults[name] >= rounds:
            warn_once(
                f"availability.{name}={defaults[name]:g}: this default counts in rounds with availability.slot=round, "
                f"but the run had only {rounds}; give a smaller number of rounds"
            )
