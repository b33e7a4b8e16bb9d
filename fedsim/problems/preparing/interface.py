"""Finds the interface of a prepared problem: what is needed to predict with its trained module."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from fedsim.data.batching.examples import Examples
from fedsim.data.dataset import Dataset
from fedsim.problems.evaluating.measuring import Evaluator
from fedsim.problems.examples.client_examples import ClientExamples
from fedsim.problems.preparing.model_settings import ModelSettings
from fedsim.problems.pretrained.huggingface_inputs import input_kind
from fedsim.problems.scoring.model_interface import ModelInterface


def interface_of(
    settings: ModelSettings,
    examples: ClientExamples,
    evaluator: Evaluator,
    data: Dataset,
    outputs: int,
    is_personal: bool,
) -> ModelInterface:
    """Return the interface of a problem that has built its module, given the ``data`` as they were read."""
    call, predictions = evaluator.gradients.flat.call, evaluator.predictions
    lazy = data.train_x if isinstance(data.train_x, Examples) else None
    interface = ModelInterface(
        outputs=outputs,
        batch=min(evaluator.at_once, evaluator.limit.examples),
        takes_integers=lazy is None and not examples.train_x.is_floating_point(),
        keyword=call.keyword,
        unused=call.unused,
        labels=call.labels,
        output=call.output,
        single_output=predictions.single_output,
        classes_first=predictions.classes_first,
        has_user_loss=callable(settings.loss),
        is_personal=is_personal,
        is_lazy=lazy is not None,
        has_collate=lazy is not None and lazy.collate is not None,
        features=None if lazy is None else lazy.features,
    )
    if not hasattr(settings.model, "tokenized"):
        return interface
    return _with_pretrained(interface, settings.model, input_kind(data), lazy)


def _with_pretrained(interface: ModelInterface, model: Any, kind: str, lazy: Examples | None) -> ModelInterface:
    """Return the interface with what a pretrained model needs for inputs of this ``kind``, which may be empty."""
    if not kind:
        return interface
    fields: dict[str, Any] = {"pretrained_on": kind, "task": getattr(model, "task", "")}
    if kind == "texts" and lazy is not None:
        inputs = lazy.first_batch()[0]
        fields["texts"] = len(inputs.args) + len(inputs.kwargs)
    if kind == "images":
        fields["image_size"] = getattr(model, "image_size", ())
    commit = getattr(model, "commit", None)
    if commit:
        fields |= {"hub_name": model.name, "hub_commit": commit}
    rules = getattr(model, "rules", None)
    if rules:
        fields |= rules._asdict()
    return replace(interface, **fields)
