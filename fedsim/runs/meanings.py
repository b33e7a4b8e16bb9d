"""Says what a column of ``metrics`` is called, on which examples it is measured, and which is its validation twin."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Protocol

from fedsim.runs.site_records import site_records

VALIDATION_SET = "the validation set"
TEST_SET, CLIENTS_TEST = "the test set", "the clients' test examples"
DIFFERENT = "different examples"

TEST_CAVEAT = "test_caveat"
"""The key of a manifest or summary that says why the initial model may have been trained on the test rows."""

_COLUMN = re.compile(
    r"(?P<of>personal_|(own_)?client_|nodes_|average_(?!precision)|train_(?!set_))?"
    r"(?P<train>train_set_)?(?P<val>val_)?(?P<name>.*?)(?P<over>_std|_worst)?"
)

_NAMES = {
    "auc": "AUC", "macro_f1": "macro F1", "entity_f1": "entity F1", "f1": "F1", "mae": "MAE", "mse": "MSE",
    "rmse": "RMSE", "r2": "R²", "iou": "IoU", "dice": "Dice score", "c_index": "C-index", "brier_score": "Brier score",
    "backdoor": "backdoor success rate", "consensus": "consensus distance",
}  # fmt: skip
"""The metrics of fedsim whose names are more than their keys with spaces."""

_AFFIXES = {
    "val_": "validation {}", "train_set_": "training-set {}", "train_": "training {}", "personal_": "personalized {}",
    "client_": "client {}", "own_client_": "personalized client {}", "nodes_": "peers' {}",
    "average_": "average {}", "_std": "standard deviation of {}", "_worst": "worst-tenth {}",
}  # fmt: skip

_PERCENT = re.compile(r"(?<=\S)\s*([(\[](in )?%[)\]]|(,? in|,| /)? ?%$)")
"""The unit in a label such as ``Accuracy (%)``."""


class _Run(Protocol):
    @property
    def summary(self) -> Mapping[str, Any]: ...

    def setting(self, key: str) -> Any: ...


def validation_twin(metric: str, columns: Collection[str]) -> str | None:
    """Return the column that has a metric on validation examples, such as ``nodes_val_loss``; None if there is none."""
    words = metric.split("_")
    twins = ("_".join([*words[:position], "val", *words[position:]]) for position in range(len(words)))
    return next((name for name in twins if name in columns), None)


def has_private_layers(run: _Run) -> bool:
    """Return whether clients keep a part of the model. Columns such as ``accuracy`` are then the personal measure."""
    return bool(run.summary.get("initial_in_model"))


def is_evaluated_at_sites(run: _Run) -> bool:
    """Return whether the nodes of a deployment have measured the metrics of clients, on data of their own."""
    return bool(run.summary.get("evaluated_at_sites"))


def may_train_on_test_set(run: _Run) -> bool:
    """Return whether nodes of a deployment have trained on their own data, which may include the server's test rows."""
    has_own_data = is_evaluated_at_sites(run) or any(each.own_data for each in site_records(run.summary))
    return has_own_data and run.setting("problem.client_test") is not None  # other problems have no test set


def examples_in(metric: str, run: _Run) -> str | None:
    """Return the examples on which a run measures a column, such as ``the test set``.

    The result is None for other columns than the metrics of a problem with examples, such as ``epsilon``.
    """
    parts, measured = _COLUMN.fullmatch(metric), run.summary.get("metrics") or ()
    if parts is None or run.setting("problem.client_test") is None or "loss" not in measured:
        return None
    of_function = run.summary.get("of_evaluate_fn")
    if isinstance(of_function, list) and metric in of_function:  # only the user knows its examples
        return None
    names = list(measured)
    # Without validation examples, only the loss and the first metric are known to be the problem's.
    if "val_loss" in names:
        of_problem = f"val_{parts['name']}" in names
    else:
        of_problem = parts["name"] in ("loss", *names[1:2]) or f"personal_{parts['name']}" in names
    if not of_problem:
        return None
    if parts["train"]:
        return "the clients' training examples"
    if parts["of"] == "train_":
        return "the clients' mini-batches"
    if parts["of"] in ("personal_", "client_", "own_client_") or has_private_layers(run):
        if is_evaluated_at_sites(run):
            return f"the sites' own {'validation' if parts['val'] else 'test'} examples"
        return "the clients' validation examples" if parts["val"] else CLIENTS_TEST
    return VALIDATION_SET if parts["val"] else TEST_SET


def examples_of(metric: str, runs: Iterable[_Run]) -> str | None:
    """Return :func:`examples_in` for several runs; ``different examples`` if they disagree."""
    found = {examples_in(metric, run) for run in runs} - {None}
    return DIFFERENT if len(found) > 1 else next(iter(found), None)


def readable_name(column: str, labels: Mapping[str, str]) -> str:
    """Return a column in words, such as ``peers' validation AUC``, given the user's ``labels`` of metrics.

    A label loses the unit ``%``, because the name may stand beside fractions.
    """
    parts, labels = _COLUMN.fullmatch(column), {key: _PERCENT.sub("", text) for key, text in labels.items()}
    if column in labels or parts is None:
        return labels.get(column, column)
    if parts["val"] or parts["train"] or parts["of"] == "train_":
        labels = {key: text for key, text in labels.items() if not re.search(r"(?i)\b(test|held.out)", text)}
    if parts["val"] and (twin := column.replace("val_", "", 1)) in labels:
        return f"validation {labels[twin]}"
    name = {**_NAMES, **labels}.get(parts["name"], parts["name"].replace("_", " "))
    for affix in filter(None, parts.group("val", "train", "of", "over")):
        name = _AFFIXES[affix].format(name)
    return name


def label_or_key(column: str, labels: Mapping[str, str]) -> str:
    """Return :func:`readable_name` if a label changes it, or else the key, by which programs find a table's column."""
    name = readable_name(column, labels)
    return name if column in labels or name != readable_name(column, {}) else column


def labelled_title(metric: str, runs: Iterable[_Run], labels: Mapping[str, str]) -> str:
    """Return :func:`metric_title` in words. The user's label is only extended if the examples are unusual ones."""
    title = metric_title(metric, runs, name := readable_name(metric, labels))
    is_labelled = metric in labels or name != readable_name(metric, {})
    return name if is_labelled and title in (f"{name} on {TEST_SET}", f"{name} on {VALIDATION_SET}") else title


def metric_title(metric: str, runs: Iterable[_Run], name: str | None = None) -> str:
    """Return a text such as ``accuracy on the test set``; ``name`` replaces the name of the column in it."""
    runs = list(runs)
    examples = examples_of(metric, runs)
    if examples in (TEST_SET, VALIDATION_SET) and any(map(may_train_on_test_set, runs)):
        examples = examples.replace("the", "the server's", 1)
    # The prefix would be read as Flower's nodes. A name that quotes the column keeps it.
    title = re.sub("^nodes_", "peers' ", metric) if name is None else name
    return title + ("" if examples is None else f" on {examples}")
