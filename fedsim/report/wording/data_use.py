"""Warnings about groups whose data were scaled or held out differently, although the user did not vary this."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from fedsim.core.messages.warning_kinds import Warned
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Groups, without_references
from fedsim.runs.grouping.origins import named_groups
from fedsim.runs.results import setting_or_choice

_SHARES = ("validation", "client_validation", "client_test", "server_examples")


def data_use_warnings(groups: Groups) -> list[str]:
    """Return a line for each such difference between groups with the same kind of data."""
    alike: dict[str, dict[str, Run]] = defaultdict(dict)
    for label, runs in without_references(groups).items():
        if use := _use(runs[0]):
            alike[_text([str(setting_or_choice(runs[0], "data")), use.get("shape")])][label] = runs[0]
    return [line for runs in alike.values() for line in (*_unlike_scaling(runs), *_unlike_held_out(runs))]


def _use(run: Run) -> Mapping[str, Any]:
    entry = run.manifest.get("data_use")
    return entry if isinstance(entry, Mapping) and isinstance(entry.get("held_out"), Mapping) else {}


def _text(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=str)


def _labels_by(runs: Mapping[str, Run], key: Callable[[Run], Any]) -> dict[Any, list[str]]:
    labels = defaultdict(list)
    for label, run in runs.items():
        labels[key(run)].append(label)
    return labels


def _unlike_scaling(runs: Mapping[str, Run]) -> Iterator[str]:
    by_default = {label: run for label, run in runs.items() if _use(run).get("scaling_is_default")}
    if len(labels := _labels_by(by_default, lambda run: bool(_use(run).get("scaled")))) < 2:
        return
    shape = _use(runs[labels[True][0]]).get("shape")
    if isinstance(shape, list) and len(shape) == 1:
        inputs = "rows"
        reason = "as it does only for mlp and logistic, and with privacy only by public rows; give all the same scaling"
    else:
        inputs = "images"
        reason = (
            "as it does not with random transformations or values outside 0 to 1; give all the same mean and std, or "
            "scaling=none"
        )
    yield Warned(
        f"fedsim standardised the {inputs} of {named_groups(labels[True])}, but not those of "
        f"{named_groups(labels[False])}, {reason}",
        "unequal scaling",
    )


def _held_out(run: Run) -> str:
    return ", ".join(f"{key} {share}" for key, share in sorted(_use(run)["held_out"].items())) or "none"


def _unlike_held_out(runs: Mapping[str, Run]) -> Iterator[str]:
    """A strategy may bring its own shares, and personalized models change what ``problem.validation`` holds out."""

    def shares_by(key: Callable[[Run], Any]) -> list[frozenset[str]]:
        return [frozenset(_held_out(runs[each]) for each in labels) for labels in _labels_by(runs, key).values()]

    by_settings = shares_by(lambda run: _text([run.setting(f"problem.{name}") or 0 for name in _SHARES]))
    by_method = shares_by(lambda run: str(run.manifest.get("method")))
    if any(len(each) > 1 for each in by_settings) or not frozenset.intersection(*by_method):
        parts = (f"{named_groups(labels)}: {shares}" for shares, labels in _labels_by(runs, _held_out).items())
        yield Warned(
            f"groups hold out different shares of the training examples ({'; '.join(parts)}); give all the same "
            "problem.validation, problem.client_validation and problem.client_test",
            "unequal held-out shares",
        )
