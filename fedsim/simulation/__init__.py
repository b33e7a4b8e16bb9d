"""The simulator: runs a strategy on simulated devices in virtual time.

Begin with ``engine``, which has the event loop and the methods that strategies call, and with ``tasks/``, which takes
each task from dispatch to outcome. Beside the loop are its ``checkpoints``, the ``selection`` and ``picking`` of idle
clients, the ``slots`` of availability models, and ``program`` for strategies that call the loop themselves.

- ``state/``: the state and the limits of a run, which all other folders use
- ``network/`` and ``exchanges/``: limited links; direct messages and gossip steps
- ``accounts/``: optional totals and their limits, such as energy and privacy
- ``evaluating/``: the metrics
- ``checks/`` and ``watching/``: which parts of a run work together, and what a strategy does during the run

The **version** of the model is the number of models that the strategy has published so far. The **staleness** of an
update is the number of versions that were published between the start of its task and its use.
"""

from fedsim.simulation.state.run_state import ClientStates, RunState
from fedsim.simulation.state.stop import Stop

__all__ = ["ClientStates", "RunState", "Stop"]
