"""Contexts in which a pretrained model is prepared as a stored run has recorded it, for resumes and predictions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from fedsim.problems.huggingface import HuggingFace, Rules
from fedsim.problems.pretrained.chats import TEMPLATE_DATE
from fedsim.problems.pretrained.hub import is_commit
from fedsim.problems.scoring.model_interface import ModelInterface


@contextmanager
def at_commit(model: Any, name: str, commit: str) -> Iterator[None]:
    """A context in which ``model`` loads a commit that a run has recorded, if it is the model ``name`` of the hub."""
    if not (isinstance(model, HuggingFace) and model.name == name and is_commit(commit)):
        yield
        return
    with _set_for_one_run(model, "_pinned", commit):
        yield


@contextmanager
def at_image_size(model: Any, size: Sequence[int] | None) -> Iterator[None]:
    """A context in which ``model`` takes the size of images that a run has recorded, unless it has a ``size``.

    None changes nothing. An empty size stands for that of the model's configuration.
    """
    if not isinstance(model, HuggingFace) or size is None:
        yield
        return
    with _set_for_one_run(model, "_recorded_size", tuple(size)):
        yield


@contextmanager
def at_rules(model: Any, rules: Rules | None) -> Iterator[None]:
    """A context in which ``model`` follows the rules that a run has recorded. None changes nothing."""
    if not isinstance(model, HuggingFace) or rules is None:
        yield
        return
    with _set_for_one_run(model, "_recorded_rules", rules):
        yield


def rules_of(interface: ModelInterface) -> Rules:
    """Return the rules that a run has recorded."""
    return Rules(interface.matches_head, interface.template_date or TEMPLATE_DATE)


@contextmanager
def _set_for_one_run(model: HuggingFace, attribute: str, value: Any) -> Iterator[None]:
    setattr(model, attribute, value)
    try:
        yield
    finally:
        setattr(model, attribute, None)  # the object may be used for another run
