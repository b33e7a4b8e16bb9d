"""Optimizers and learning-rate schedules of local steps: ``optimizer`` and ``schedule`` of a local rule.

An :class:`Optimizer` computes the direction of a local step ``x <- x - lr * direction`` from the gradient ``g``. Before
that, ``g`` is clipped, and weight decay, a proximal term or a strategy's correction is added. So these settings work
with every optimizer.

A :class:`Schedule` returns the factor of the learning rate for each round of the run. All clients of a round have the
same factor, also those that train for the first time.

The optimizers of the server's steps are in :mod:`fedsim.aggregation`.
"""

from fedsim.core.lazy import attach

__getattr__, __dir__, __all__ = attach(__name__, __file__)
