"""The *cases* of a study: each is one scenario with one value of the varied setting, and has its own groups of runs.

Methods are only compared within a case. A study without ``scenarios`` and ``vary`` has one case, without a label.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Real
from pathlib import Path
from typing import Any

from fedsim.core.checks import reject_truth_value
from fedsim.core.errors import ConfigError
from fedsim.core.records.costs import COMPUTATION, EXAMPLE_GRADIENTS, limited_costs
from fedsim.runs.grouping.group_list import Groups

_OPTIONAL_TEXTS = ("tuned_by", "title", "name", "rank_by", "setting_label", "trials")
"""Keys of texts that a stored case may lack."""

LATE_SHARE = 0.2
"""The default of ``late_share``: the part of the budget over which ``late`` averages."""

LATE_BY_TIME = "late_by_time"
"""In ``Case.tuned_by``: the mean over the last fifth of a run's time, with any budget."""

AFTER_BASE = "stated after the results of the base"
"""An entry of ``Claim.changed`` that is no setting."""

CLAIM_COSTS = {cost.ranked.key if cost.ranked else name: cost.column for name, cost in limited_costs().items()}
"""The column of each cost by which a claim can compare."""
CLAIM_COSTS[COMPUTATION] = EXAMPLE_GRADIENTS  # it is no limit

CLAIM_MEASURES = (*CLAIM_COSTS, "late", "final")

_GRAPH_NAMES = {
    "barabasi_albert": "Barabási-Albert", "erdos_renyi": "Erdős-Rényi", "watts_strogatz": "Watts-Strogatz",
    "full": "fully connected", "random_regular": "random regular", "rising_pull": "rising pull",
}  # fmt: skip
"""The choices of ``topology`` that are not their own names."""


@dataclass(frozen=True)
class Claim:
    """A statement of a study: that a method is better than others by one measure.

    Attributes:
        text, method, against, by: as in the study file.
        scenarios: the labels of the scenarios for which it is stated; empty for all.
        changed: the keys in which the study differs from the one for which the claim was stated.
        cases: the labels of the cases in which it is tested, also of those whose runs have all failed.
    """

    text: str
    method: str
    against: Sequence[str]
    by: str
    scenarios: Sequence[str] = ()
    changed: Sequence[str] = ()
    cases: Sequence[str] = ("",)


@dataclass(frozen=True)
class Case:
    """One column of a study's table.

    Attributes:
        scenario: label of the scenario; empty without scenarios.
        setting: key of the varied setting; empty without one.
        value: its value as text.
        targets, metric, better, baseline, in_a_row, figure, title, rank_by, late_share: as in the study file.
        groups: the final runs, by the label of the method.
        failed: the labels of methods without a complete run.
        tuned_by: the criterion of the tuning and its column, such as ``final val_accuracy``; empty without tuning.
        claims: those of the whole study.
        name: the name of the study, by its file.
        setting_label: the user's text for the varied setting; empty for its key.
        limitations: the texts of those of the study that hold in this case.
        trials: how many combinations each method has tried, such as ``FedAvg 4 (1 added)``; empty without tuning.
        labels: the user's texts for metrics, settings and the varied values, by key or value.
    """

    scenario: str = ""
    setting: str = ""
    value: str = ""
    targets: Sequence[float] = ()
    metric: str | None = None
    better: str | None = None
    baseline: str | None = None
    groups: Groups = field(default_factory=dict)
    in_a_row: int = 1
    failed: Sequence[str] = ()
    figure: Mapping[str, Any] = field(default_factory=dict)
    tuned_by: str = ""
    claims: Sequence[Claim] = ()
    title: str = ""
    name: str = ""
    rank_by: str = ""
    setting_label: str = ""
    limitations: Sequence[str] = ()
    trials: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    late_share: float = LATE_SHARE

    @property
    def label(self) -> str:
        """A text such as ``Skewed, privacy.epsilon=2``."""
        return ", ".join(filter(None, (self.scenario, self.setting and f"{self.setting}={self.value}")))

    @property
    def setting_name(self) -> str:
        """The varied setting as tables and figures name it."""
        return self.setting_label or self.setting

    @property
    def value_name(self) -> str:
        """Its value as tables and figures name it."""
        return value_name(self.setting, self.value, self.labels)

    @property
    def shown_label(self) -> str:
        """The label with the user's texts for the setting and its value."""
        return Case(self.scenario, self.setting_name, self.value_name).label


def value_name(setting: str, value: str, labels: Mapping[str, str]) -> str:
    """Return the user's label for a value of a setting, or the name of a graph, or else the value."""
    names = _GRAPH_NAMES if setting == "topology" else {}
    return {**names, **labels}.get(value, value)


def check_value_names(cases: Iterable[Case]) -> None:
    """Raise a ConfigError if two values of the varied setting have one label, which would merge their columns."""
    values: dict[str, str] = {}
    for case in cases:
        if (other := values.setdefault(case.value_name, case.value)) != case.value:
            raise ConfigError(f"label {case.value}={case.value_name}: also names the value {other}; give each its own")


def label_in(method: str, case: str) -> str:
    """Return the label that tells a method in one case from the same method in others."""
    return f"{method}, {case}" if case else method


def study_name(groups: Iterable[Groups]) -> str:
    """Return the name of the folder of the study or sweep that has these runs; empty if they have no folder."""
    folders = [
        os.path.abspath(run.path.parent) for each in groups for runs in each.values() for run in runs if run.path
    ]
    folder = Path(os.path.commonpath(folders) if folders else "")
    return folder.parent.name if folder.name == "final" else folder.name


def case_list(cases: Sequence[Case]) -> str:
    """Return the content of ``CASE_LIST``."""
    entries = [{**vars(each), "groups": list(each.groups), "claims": list(map(vars, each.claims))} for each in cases]
    return json.dumps({"cases": entries}, indent=1) + "\n"


def methods_by_label(entries: Iterable[Mapping[str, Any]]) -> dict[str, tuple[str, str]]:
    """Return the method and the scenario of each group of a study, given the entries of its cases."""
    return {
        label_in(method, Case(each["scenario"], each["setting"], each["value"]).label): (method, each["scenario"])
        for each in entries
        for method in each["groups"]
    }


def check_setting_label(key: str, text: object) -> str:
    """Return the user's label for a setting or a metric, which must be a text."""
    reject_truth_value(f"label {key}", text)
    if not isinstance(text, str) or not text.strip():
        raise ConfigError(f"label {key}={text}: needs a text, such as 'learning rate'")
    return text


def checked_cases(entries: Any, file: Path) -> list[dict[str, Any]]:
    """Return the entries of cases that were read from a file; raise a ConfigError if they are none."""
    if not isinstance(entries, list) or not all(map(_is_case, entries)):
        raise ConfigError(f"{file}: is not a list of cases; delete it, and run the study again")
    return entries


def _is_case(entry: Any) -> bool:
    """Return whether an entry has the keys and types of a case. The file of another person may contain anything."""
    return (
        isinstance(entry, dict)
        and entry.keys() | {"figure", "claims", "limitations", "labels", "late_share", *_OPTIONAL_TEXTS}
        == vars(Case()).keys()
        and is_late_share(entry.get("late_share", LATE_SHARE))
        and all(isinstance(entry.get(key, {}), dict) for key in ("figure", "labels"))
        and _are_texts(list(entry.get("labels", {}).values()))
        and all(isinstance(entry.get(key, ""), str) for key in _OPTIONAL_TEXTS)
        and _are_texts(entry.get("limitations", []))
        and isinstance(entry.get("claims", []), list)
        and all(map(_is_claim, entry.get("claims", ())))
        and all(isinstance(entry[key], str) for key in ("scenario", "setting", "value"))
        and all(isinstance(entry[key], str | None) for key in ("metric", "better", "baseline"))
        and all(
            isinstance(entry[key], list) and all(isinstance(each, kind) for each in entry[key])
            for key, kind in (("groups", (str,)), ("failed", (str,)), ("targets", (int, float)))
        )
    )


def is_late_share(value: Any) -> bool:
    """Return whether a value is a number above 0 and at most 1."""
    return isinstance(value, Real) and not isinstance(value, bool) and 0 < float(value) <= 1


def _are_texts(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(each, str) for each in value)


def _is_claim(entry: Any) -> bool:
    lists = ("against", "scenarios", "changed", "cases")
    return (
        isinstance(entry, dict)
        and entry.keys() == {"text", "method", "by", *lists}
        and all(_are_texts(entry[key]) for key in lists)
        and all(isinstance(entry[key], str) for key in ("text", "method"))
        and entry["by"] in CLAIM_MEASURES
        and bool(entry["against"] and entry["cases"])
        and entry["method"] not in entry["against"]
    )
