"""Flower: deployments of fedsim strategies, and simulations of Flower apps (``fedsim.flower.simulated``).

A *deployment* is a run on real machines. It consists of processes that exchange messages::

    server app  <->  superlink  <->  supernode  <->  client app
    strategy                         one for each    trains one task
                                     client

Superlink and supernode are programs of Flower. Server app and client app are code of fedsim, in these modules:

- ``server_app`` starts a run that ``deployable`` accepts; ``deployment`` is its event loop, with ``measured_devices``;
- ``node_pool`` sends the strategy's tasks to the nodes and checks the replies;
- ``client_app`` trains the tasks of one client;
- ``messages`` defines what the two apps send each other;
- ``commands`` writes the files of a deployment, and returns the commands that start it. ``fedsim deploy`` prints these
  commands, and ``local`` runs them on this machine;
- ``guard`` and ``certificates`` restrict who can connect;
- ``internals`` has all names of Flower that are not public.
"""
