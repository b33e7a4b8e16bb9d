"""Problems: the data, the model and the loss of a run. Together they define the objective that the clients minimise.

A problem is prepared once per run. Then workers call :meth:`Problem.gradient` for every local step of a client, and the
simulation calls :meth:`Problem.evaluate` for the metrics of the server's model. Models are flat vectors: the server's
model has ``d`` parameters, whose names and shapes are in the problem's ``layout``.

:class:`Problem` is the interface, :class:`ScheduleOnly` a problem without training, and :class:`LabelledProblem` the
base of problems that load a data set. The modules of this package add classification, regression and convex problems.

The top has this interface, and the problems and models that users name. The folders have the parts of a supervised
problem: its ``examples/``, the ``checks/`` and ``preparing/`` of its module, its ``gradients/``, ``scoring/`` and
``evaluating/``, and its further ``uses/`` and ``flops/``. They build on ``manual_layers/``, ``pretrained/`` and
``torch_modules/``, which work on modules without a problem.
"""

from fedsim.core.lazy import attach

__getattr__, __dir__, __all__ = attach(__name__, __file__)
