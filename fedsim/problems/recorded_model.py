"""Contexts in which a pretrained model is prepared as a stored run has recorded it, for resumes and predictions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from fedsim.data.reading import Reading
from fedsim.problems.huggingface import HuggingFace, Rules
from fedsim.problems.pretrained.chats import TEMPLATE_DATE
from fedsim.problems.pretrained.hub import is_commit
from fedsim.problems.scoring.model_interface import ModelInterface

__all__: list[str] = []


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

    None changes nothing. Runs up to release 0.2.0 have an empty size, and took that of the model's configuration.
    """
    if not isinstance(model, HuggingFace) or size is None:
        yield
        return
    with _set_for_one_run(model, "_recorded_size", tuple(size)):
        yield


@contextmanager
def at_task(model: Any, task: str | None) -> Iterator[None]:
    """A context in which ``model`` takes the task that a run has recorded, and so its head. None changes nothing.

    Runs of release 0.2.0 have an empty task, and trained a language model on any labels of tokens.
    """
    if not isinstance(model, HuggingFace) or task is None:
        yield
        return
    with _set_for_one_run(model, "_recorded_task", task):
        yield


@contextmanager
def at_rules(model: Any, rules: Rules | None) -> Iterator[None]:
    """A context in which ``model`` and its data follow the rules that a run has recorded. None changes nothing."""
    if not isinstance(model, HuggingFace) or rules is None:
        yield
        return
    reading = Reading()
    with _set_for_one_run(model, "_recorded_rules", rules), reading.applied():
        yield


def rules_of(interface: ModelInterface) -> Rules:
    """Return the rules that a run has recorded."""
    return Rules(interface.matches_head, interface.matches_prompts, interface.template_date or TEMPLATE_DATE)


@contextmanager
def _set_for_one_run(model: HuggingFace, attribute: str, value: Any) -> Iterator[None]:
    setattr(model, attribute, value)
    try:
        yield
    finally:
        setattr(model, attribute, None)  # the object may be used for another run
