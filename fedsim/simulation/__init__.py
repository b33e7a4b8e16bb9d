"""The simulator: runs a strategy on simulated devices in virtual time.

- ``engine``: the event loop, and the methods that strategies call
- ``state`` and ``stop``: the state and the limits of a run, which all other modules use
- ``lifecycle``: all tasks, from dispatch to outcome
- ``tasks`` and ``starting``: a single task, and its start
- ``links``, ``messages`` and ``gossip``: direct messages and gossip steps
- ``picking`` and ``selection``: which idle clients get a task
- ``statistics``: the running statistics of the server's model
- ``evaluation``: the metrics
- ``accounts`` and ``opening``: optional totals and their limits, such as ``energy`` and ``privacy_accounts``
- ``bypasses``, ``own_rounds`` and ``initial_statistics``: accounts that check what a strategy does
- ``program``: strategies that call the event loop themselves
- ``combination`` and ``compatibility``: which parts of a run work together

The **version** of the model is the number of models that the strategy has published so far. The **staleness** of an
update is the number of versions that were published between the start of its task and its use.
"""

from fedsim.simulation.state import ClientStates, RunState
from fedsim.simulation.stop import Stop

__all__ = ["ClientStates", "RunState", "Stop"]
