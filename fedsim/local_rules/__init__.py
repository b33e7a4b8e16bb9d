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

from fedsim.local_rules.adversarial import Adversarial, Ascent
from fedsim.local_rules.curriculum import Curriculum, Pacing
from fedsim.local_rules.growing import GrowingBatches, batches_needed
from fedsim.local_rules.personal import APFL, Ditto, FedRep, PersonalModel, PFedMe
from fedsim.local_rules.sam import SAM

__all__ = [
    "APFL",
    "SAM",
    "Adversarial",
    "Ascent",
    "Curriculum",
    "Ditto",
    "FedRep",
    "GrowingBatches",
    "PFedMe",
    "Pacing",
    "PersonalModel",
    "batches_needed",
]
