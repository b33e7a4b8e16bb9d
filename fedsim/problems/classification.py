"""The problems of classification and regression by any torch module."""

from __future__ import annotations

from fedsim.problems.supervised import Supervised


class Classification(Supervised):
    """Classification of examples by a torch module."""

    allowed_targets = ("classes", "sequence", "multilabel")


class Regression(Supervised):
    """Prediction of numbers by a torch module."""

    allowed_targets = ("numbers",)
