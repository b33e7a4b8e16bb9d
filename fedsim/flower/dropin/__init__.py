"""Runs a strategy of fedsim in a user's Flower ``ServerApp``, for the user's own ``ClientApp``.

:func:`as_strategy` returns an object with the method ``start`` of Flower's strategies. It runs the strategy on fedsim's
event loop, and converts between tasks and Flower's standard messages:

- ``settings`` has the arguments, and what they mean for the strategy's local rules;
- ``loop`` is the event loop, ``federation`` what the strategy sees of the clients, ``places`` which node is which;
- ``tasks`` converts tasks to ``train`` messages, and ``replies`` to updates; ``arrays`` converts models to vectors;
- ``rounds`` evaluates the model after each round, and collects Flower's ``Result``;
- ``stopping`` calls the user's ``should_stop``;
- ``mailboxes`` sends one message at a time to each node, and gives up on those that take too long;
- ``older_clients`` converts messages for a ``NumPyClient``, and ``older_servers`` serves apps with a ``server_fn``;
- ``work`` compares the times of real nodes with their work;
- ``hosts`` has all that differs between real time and the virtual time of ``strategy=flower``.
"""

from fedsim.flower.dropin.settings import DropInSettings
from fedsim.flower.dropin.strategy import DropIn, as_strategy

__all__ = ["DropIn", "DropInSettings", "as_strategy"]
