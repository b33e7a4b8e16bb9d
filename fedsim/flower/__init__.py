"""Flower: deployments, simulations of Flower apps, and the strategies of fedsim in a user's Flower app.

:mod:`fedsim.flower.simulated` simulates an app. ``as_strategy`` of :mod:`fedsim.flower.dropin` is for its server.

A *deployment* is a run on real machines. It consists of processes that exchange messages::

    server app  <->  superlink  <->  supernode  <->  client app
    strategy                         one for each    trains one task
                                     client

Superlink and supernode are programs of Flower. Server app and client app are code of fedsim. Their entry points:

- ``server_app`` starts a run, with the code in ``server/``;
- ``client_app`` trains the tasks of one client, with the code in ``node/``; ``mods`` adds Flower's mods;
- ``guard`` starts a superlink or a supernode, and ``task_process`` serves its tasks, with the code in ``programs/``.

``launch/`` writes the files of a deployment and starts local processes. The rest is shared:

- ``messages`` defines what the two apps send each other; ``checks/`` tests that a run and its nodes match;
- ``internals`` has all names of Flower that are not public.
"""

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from fedsim.flower.dropin import as_strategy as as_strategy
    from fedsim.flower.mods import with_mods as with_mods

# On first use, because a superlink and its supernodes import this package, and need no torch.
__getattr__, __dir__, __all__ = lazy_loader.attach(
    __name__, submod_attrs={"dropin": ["as_strategy"], "mods": ["with_mods"]}
)
