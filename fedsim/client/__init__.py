"""Local rules: what a client computes in one task.

:class:`LocalSGD` is mini-batch SGD and the base class of all local rules. To write a new rule, derive a class from it
and override some of its methods, most often :meth:`LocalSGD.direction`. They get a :class:`Context`, which has the
inputs of the training and computes gradients. For another loss, override :meth:`LocalSGD.client_loss`.

Clients are trained in groups. A vector is therefore a stack ``[n, d]`` with one row for each of ``n`` clients. Sums and
norms may run over ``dim=-1`` only, so that a client's result does not depend on the other clients. Clients may make
different numbers of local steps. They are sorted by this number, largest first, so that the clients that are still
training are always the first ``ctx.running`` rows.
"""

from fedsim.client.context import Context, TensorSpec
from fedsim.client.loss import LossContext, ModelOnBatch
from fedsim.client.sgd import LocalSGD
from fedsim.client.steps import Correction, StepTerms
from fedsim.client.work import PlannedTask, Work

__all__ = [
    "Context",
    "Correction",
    "LocalSGD",
    "LossContext",
    "ModelOnBatch",
    "PlannedTask",
    "StepTerms",
    "TensorSpec",
    "Work",
]
