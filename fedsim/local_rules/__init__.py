"""Local rules that differ from plain SGD.

A *local rule* is what a client computes in one task. Each rule here derives from :class:`~fedsim.client.LocalSGD` and
replaces a part of its loop: ``make_steps`` makes all local steps of a task, ``one_step`` makes one of them, and
``direction`` computes the gradient that a step follows. Rules compute with stacks: row ``i`` of a tensor ``[n, ...]``
belongs to the ``i``-th client.

:class:`Ditto`, :class:`PFedMe` and :class:`APFL` train a **personal model** for each client in addition to the shared
one. The personal model is the client's state ``"own"``. It is never sent. Evaluations test it on the held-out examples
of its client, and report the metrics as columns ``own_...``. :class:`FedRep` is for models with private layers
(``problem.private``), which are never sent either.
"""

from fedsim.core.lazy import attach

__getattr__, __dir__, __all__ = attach(__name__, __file__)
