"""The names under which the state of a supervised problem enters :func:`~fedsim.content_sha256`.

The default hash of a user's problem covers the names and values of all attributes of a supervised problem that it
extends or holds. Runs store this hash, and are only resumed if it is the same. So the names and the choice of values
here must never change, whichever object has the values. A field that is not listed is not hashed.
"""

from __future__ import annotations

from typing import Any

from fedsim.problems.architecture_table import ArchitectureTable
from fedsim.problems.evaluating.problem_evaluation import ProblemEvaluation
from fedsim.problems.examples.client_examples import UNSET, ClientExamples
from fedsim.problems.given.options import PreparationOptions
from fedsim.problems.gradients.prepared_model import PreparedModel


def hashed_state(
    options: PreparationOptions,
    examples: ClientExamples,
    model: PreparedModel | None,
    table: ArchitectureTable,
    evaluation: ProblemEvaluation,
) -> dict[str, Any]:
    """Return the values to hash by their names. ``model`` is None before the preparation."""
    values = {
        "_server_encoding": options.server_encoding,
        "train_x": examples.train_x,
        "train_y": examples.train_y,
        "val_x": examples.val_x,
        "val_y": examples.val_y,
        "test_x": examples.test_x,
        "test_y": examples.test_y,
        "distributed_rows": examples.distributed_rows,
        "val_rows": examples.val_rows,
        "spread": examples.spread,
        "_split": examples.split,
        "_given_tests": examples.given_tests,
        "_server_rows": examples.server_rows,
        "_augment": examples.augment,
        "_exact_y": examples.exact_y,
        "_before_attack": examples.before_attack,
        "_relabelling": examples.relabelling,
        "_device_examples": examples.device_copies,
        "_architectures": table.architectures or None,
        "_architecture_of": table.of_clients,
        "_loss": evaluation.loss,
        "_metrics": evaluation.metrics,
        "_model_metrics": evaluation.added_metrics,
        "_derived_target": evaluation.derived_target,
        "_stored_directions": evaluation.stored_directions,
    }
    if model is not None:
        values |= _of_model(model)
        values["_limit"] = evaluation.limit
    # A user's subclass may have an attribute of one of these names, which an absent value must not hide.
    hashed = {name: value for name, value in values.items() if value is not None and value is not UNSET}
    if evaluation.module_metrics:  # a function is no data, and may keep results in its object
        hashed |= {"evaluate_fn": None, "_model_metrics": evaluation.example_metrics}
    return hashed


def _of_model(model: PreparedModel) -> dict[str, Any]:
    gradients = model.gradients
    backend: object = gradients.flat
    if gradients.manual is not None and gradients.trace is None and not gradients.normalises:
        backend = gradients.manual
    return {"_initial": model.initial, "_interface": model.interface, "_flat": gradients.flat, "_backend": backend}
