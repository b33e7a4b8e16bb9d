"""Names what the steps of local rules compute besides gradients, so that a calibration can give it a time."""

from __future__ import annotations

from collections.abc import Iterable

from fedsim.client import LocalSGD
from fedsim.client.overrides import override_of_steps
from fedsim.local_rules.corrected import CorrectedSGD
from fedsim.local_rules.sam import SAM
from fedsim.optimizers import AdamW

_STEP_METHODS = ("run", "make_steps", "one_step", "direction", "client_loss", "apply_gradient")


def terms_of(rules: Iterable[LocalSGD]) -> set[str]:
    """Return the terms of all of these rules; none for plain SGD.

    They are ``prox`` (also for weight decay), ``momentum``, ``correction`` (such as control variates), ``clip``,
    ``sam``, ``adam`` and ``privacy``. Any other code in a step is named by its class.
    """
    terms: set[str] = set()
    for rule in rules:
        used = {
            "prox": rule.prox or rule.weight_decay,
            "momentum": rule.momentum,
            "clip": rule.clip is not None,
            "privacy": rule._private is not None,
            "adam" if type(rule.optimizer) is AdamW else type(rule.optimizer).__name__: not rule.uses_sgd,
        }
        terms |= {term for term, is_used in used.items() if is_used} | _own_code(rule)
    return terms


def _own_code(rule: LocalSGD) -> set[str]:
    if not rule.redefines(LocalSGD, *_STEP_METHODS):
        return set()
    if override_of_steps(rule, LocalSGD) is None and not rule.redefines(LocalSGD, "run", "make_steps"):
        return {"sam" if isinstance(rule, SAM) and rule.rho else "correction"}
    methods = {*_STEP_METHODS, "corrected_by"}
    classes = [each for each in type(rule).__mro__ if each not in CorrectedSGD.__mro__ and vars(each).keys() & methods]
    return {each.__name__ for each in classes or [type(rule)]}
