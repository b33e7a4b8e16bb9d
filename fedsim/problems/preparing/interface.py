"""Finds the interface of a prepared problem."""

from __future__ import annotations

from typing import Any

from fedsim.data.batching.examples import Examples
from fedsim.data.dataset import Dataset
from fedsim.problems.pretrained.huggingface_inputs import input_kind
from fedsim.problems.scoring.model_interface import ModelInterface


def interface_of(problem: Any, data: Dataset, outputs: int, batch: int, is_personal: bool) -> ModelInterface:
    """Return the interface of a supervised problem that has built its module, given the data as they were read."""
    train: Any = data.train_x
    lazy = train if isinstance(train, Examples) else None
    kind = input_kind(data) if hasattr(problem.model, "tokenized") else ""
    first = lazy.first_batch()[0] if lazy is not None and kind == "texts" else None
    commit = getattr(problem.model, "commit", None) if kind else None
    rules = getattr(problem.model, "rules", None) if kind else None
    return ModelInterface(
        outputs=outputs,
        batch=batch,
        takes_integers=lazy is None and not problem.train_x.is_floating_point(),
        keyword=problem.call.keyword,
        unused=problem.call.unused,
        labels=problem.call.labels,
        output=problem.call.output,
        single_output=problem.to_predictions.single_output,
        classes_first=problem.to_predictions.classes_first,
        has_user_loss=callable(problem.loss),
        is_personal=is_personal,
        is_lazy=lazy is not None,
        has_collate=lazy is not None and lazy.collate is not None,
        features=None if lazy is None else lazy.features,
        pretrained_on=kind,
        texts=0 if first is None else len(first.args) + len(first.kwargs),
        hub_name=problem.model.name if commit else "",
        hub_commit=commit or "",
        image_size=getattr(problem.model, "image_size", ()) if kind == "images" else (),
        task=getattr(problem.model, "task", "") if kind else "",
        **(rules._asdict() if rules else {}),
    )
