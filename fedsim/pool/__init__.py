"""Pools train the tasks of a run. A *task* is one piece of local training that one client is asked for.

:class:`Pool` is the interface. :class:`InlinePool` trains in the process of the simulation,
:class:`fedsim.pool.ray.RayPool` in worker processes, and :class:`fedsim.flower.server.node_pool.NodePool` on the
machines of a deployment.
"""

from fedsim.core.lazy import attach

__getattr__, __dir__, __all__ = attach(__name__, __file__)
