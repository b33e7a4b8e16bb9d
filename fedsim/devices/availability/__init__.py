"""Availability models: which clients are online, and when this changes.

The simulator calls a model with its virtual time, in whole nanoseconds::

    model.prepare(clients, randomness)                   # sets the states at time 0
    time = model.next_change()                           # None if no state will ever change
    came_online, went_offline = model.advance(time)      # client ids; model.online has all states

There are two kinds of models. In *slotted* models (:class:`Slotted`), time is divided into slots of equal length, and
states change only at the start of a slot. In *switching* models (:class:`Switching`), the state of each client can
change at any time. All times are in seconds, but a slot may also be a round.
"""

from fedsim.core.lazy import attach

__getattr__, __dir__, __all__ = attach(__name__, __file__)
