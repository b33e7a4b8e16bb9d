"""Runs an existing Flower app in the simulator, unchanged: ``strategy=flower strategy.app=DIR``.

A Flower app consists of a ``ServerApp``, which sends messages to clients and aggregates their replies, and a
``ClientApp``, which replies to messages. :class:`FlowerApp` is the fedsim strategy that runs an app. The app is a
folder such as ``flwr new`` creates (:class:`AppFolder`), or a pair of objects (:class:`App`). ``FlowerApp`` uses these
modules:

- ``grid`` converts the server app's messages to tasks of simulated clients;
- ``clients`` calls the client app for each task, and ``reads`` notes which keys it reads;
- ``replacements`` lets Flower's own code wait in virtual time;
- ``older`` runs subclasses of Flower's older ``Server``;
- ``models`` records the models and metrics of the server app;
- ``virtual_time`` shows virtual time to the app instead of real time.
"""

from fedsim.flower.simulated.app_folder import App, AppFolder
from fedsim.flower.simulated.strategy import FlowerApp

__all__ = ["App", "AppFolder", "FlowerApp"]
