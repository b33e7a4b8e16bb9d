"""The result of one case, as tables, figures and verdicts read it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.measures import OWN
from fedsim.report.computed.targets import Target
from fedsim.runs.grouping.cases import Case
from fedsim.runs.grouping.groups import without_references
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.meanings import labelled_title, readable_name
from fedsim.runs.own_rows import OWN_ROWS


class Outcome(NamedTuple):
    """A case, and the attributes of its report that tables and figures need."""

    case: Case
    comparison: Comparison
    rankings: Mapping[str, Ranking]
    measure: str | None

    @property
    def baseline(self) -> str | None:
        """The method to which ratios refer: the baseline if it has the measure, or else the first such method."""
        known = self.rankings[self.measure].samples if self.measure else {}
        labels = (*self.comparison.baselines.values(), *without_references(self.comparison.groups))
        return next((label for label in labels if label in known), None)

    @property
    def headings(self) -> tuple[str, str]:
        """The upper and the lower heading of its column."""
        return (self.case.scenario, self.case.value_name) if self.case.setting else ("", self.case.scenario)

    @property
    def goal(self) -> str:
        """The target in words, such as ``validation accuracy 0.75``."""
        target = self.comparison.target
        return f"{readable_name(target.selection_column, target.labels)} {target.level or 0:g}"

    @property
    def metric_key(self) -> str:
        """The key of the ranking that tables and figures show as the metric."""
        return OWN if OWN in self.rankings else "late"

    @property
    def short_name(self) -> str:
        """The metric in words, such as ``peers' accuracy``."""
        return readable_name(self.comparison.target.metric, self.comparison.target.labels)

    @property
    def metric_name(self) -> str:
        """The metric with its examples, such as ``accuracy on the test set``."""
        if OWN in self.rankings:
            return f"{self.short_name} on {OWN_ROWS}"
        runs = [run for runs in self.comparison.groups.values() for run in runs]
        return labelled_title(self.comparison.target.metric, runs, self.comparison.target.labels)

    @property
    def in_per_cent(self) -> bool:
        """Whether the metric is a share, which is shown in per cent."""
        return is_share(self.comparison.target, self.rankings)

    @property
    def metric_label(self) -> str:
        """The user's text for the metric; empty without one."""
        return self.comparison.target.labels.get(self.comparison.target.metric, "")

    def with_unit(self, name: str, per_cent: str = "(%)") -> str:
        """Return a name of the metric, followed by ``per_cent`` if the metric is a share."""
        if "%" in self.metric_label and self.short_name in name:
            means = self.rankings["late"].estimates.values() if "late" in self.rankings else ()
            if self.in_per_cent or any(abs(each.value) > 1 for each in means):  # or else the table has fractions
                return name.replace(self.short_name, self.metric_label, 1)
        if self.in_per_cent:
            return f"{name} {per_cent}"
        return name

    def capital(self, text: str) -> str:
        """Return a text with a capital letter, unless it begins with the metric's label, such as ``mIoU``."""
        return text if self.metric_label and text.startswith(self.short_name) else capitalized(text)

    def shows(self, label: str) -> bool:
        """Return whether a method has a metric to show. After a divergence, only a share stays readable."""
        has_metric = label in self.rankings[self.metric_key].samples
        return has_metric and (self.in_per_cent or label not in self.comparison.diverged)


def capitalized(text: str) -> str:
    """Return a text with a capital first letter, and the others as they are."""
    return text[:1].upper() + text[1:]


def is_share(target: Target, ranked: Mapping[str, Ranking]) -> bool:
    """Return whether the metric is an accuracy between 0 and 1, which papers show in percent."""
    means = ranked["late"].estimates.values() if "late" in ranked else ()
    return target.metric.endswith("accuracy") and all(0 <= each.value <= 1 for each in means)
