"""Flower: deployments, simulations of Flower apps, and the strategies of fedsim in a user's Flower app.

:mod:`fedsim.flower.simulated` simulates an app. ``as_strategy`` of :mod:`fedsim.flower.dropin` is for its server.

A *deployment* is a run on real machines. It consists of processes that exchange messages::

    server app  <->  superlink  <->  supernode  <->  client app
    strategy                         one for each    trains one task
                                     client

Superlink and supernode are programs of Flower. Server app and client app are code of fedsim, in these modules:

- ``server_app`` starts a run that ``deployable`` accepts; ``deployment`` is its event loop, with ``remote_tasks`` and
  ``measured_devices``; ``restarts`` saves what a resume needs;
- ``attendance`` waits for the required sites, ``site_checks`` checks their data, and ``site_summary`` records both;
- ``node_pool`` sends the strategy's tasks to the nodes and checks the replies; ``backlog`` has the given-up tasks;
- ``pulls`` collects the replies without waiting for uploads;
- ``client_app`` trains the tasks of one client, with ``learner``, ``node_data`` and ``client_store``;
- ``messages`` defines what the two apps send each other;
- ``commands`` writes the files of a deployment, and returns the commands that start it. ``fedsim deploy`` prints these
  commands, and ``local`` runs them on this machine;
- ``app_files`` chooses what travels to the nodes; ``federation_folder`` adds further runs; ``mods`` adds Flower's mods;
- ``ignored_files`` applies the rules of Git; ``newer_settings`` and ``node_versions`` are for nodes of older releases;
- ``watched_grid`` notices ``flwr stop`` and restarted nodes;
- ``guard`` and ``certificates`` restrict who can connect; ``reply_filter`` and ``lost_answers`` handle their requests;
- ``transfer_times`` measures downloads and uploads at the superlink; ``task_process`` starts a node's tasks quickly;
- ``node_clock`` gives a node the superlink's time;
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
