"""Trains a torch module on a GPU for several clients at once, by replaying its gradient as CUDA graphs.

One client's step launches hundreds of small kernels, so a GPU mostly waits for Python. A **lane** is a stream with a
copy of the module, and a graph of the gradient for each shape of batches. The local rule runs as plain Python on a
stack of clients, and the gradient of each row is a replay on one of the lanes.

**A replay has the same bits as a call of the module.** Results therefore depend neither on the number of lanes, which
follows the free memory, nor on which shapes have graphs, which a resume forgets.

- ``capturable``: which modules and losses may be captured.
- ``lane``: one lane. It rehearses a gradient before it captures it, and checks its first replays.
- ``lanes``: gives each row to a lane, and decides when a lane or a graph is added.
- ``context``, ``trainer``: what local rules and pools use.
"""

from fedsim.training.lanes.lane import NotCapturedError
from fedsim.training.lanes.trainer import LaneTrainer

__all__ = ["LaneTrainer", "NotCapturedError"]
