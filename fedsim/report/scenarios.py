"""The report of a study with several cases: a verdict for each, and tables and figures of methods by cases."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from matplotlib.figure import Figure

from fedsim.core.outputs import output
from fedsim.report.formats import as_markdown
from fedsim.report.result import Report, make_report
from fedsim.report.tables import TextTable
from fedsim.report.terminal import as_text, printable
from fedsim.runs.grouping.cases import Case
from fedsim.runs.loading import Warn, print_warning

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True, repr=False)
class ScenarioReport:
    """The reports of several cases, with the methods of a :class:`~fedsim.report.Report`."""

    cases: Sequence[Case]
    reports: Mapping[str, Report]
    warnings: Sequence[str] = ()
    notes: Sequence[str] = ()

    @cached_property
    def tables(self) -> list[TextTable]:
        """The tables as texts."""
        return [
            replace(t, heading=f"{label}: {t.heading}") for label, each in self.reports.items() for t in each.tables
        ]

    @property
    def tables_with_warnings(self) -> list[TextTable]:
        """The tables."""
        return self.tables

    @property
    def frame(self) -> pd.DataFrame:
        """The numbers with the columns of ``report.csv``."""
        import pandas as pd

        frames = [self.reports[case.label].frame for case in self.cases]
        for case, frame in zip(self.cases, frames, strict=True):
            if case.setting:
                frame.insert(0, case.setting, case.value, allow_duplicates=True)
            if case.scenario:
                frame.insert(0, "scenario", case.scenario)
        return pd.concat(frames, ignore_index=True)

    def figure(self, **options: Any) -> Figure:
        """Return the figure."""
        return next(iter(self.reports.values())).figure(**options)

    def text(self, format: str = "rich") -> str:
        """Return the tables."""
        return as_text(self.tables) if format == "rich" else as_markdown(self.tables)

    def print(self, format: str | None = None) -> None:
        """Print the tables."""
        sys.stdout.write(printable(self.text(format or "rich")))

    def write(self, folder: str | os.PathLike[str], **options: Any) -> None:
        """Write the files."""
        for name, text in {"report.md": self.text("markdown"), "report.csv": self.frame.to_csv(index=False)}.items():
            with output(Path(folder), name) as draft:
                draft.write_text(text, encoding="utf-8", newline="\n")


def report_of_cases(
    cases: Sequence[Case],
    warn: Warn = print_warning,
    warnings: Sequence[str] = (),
    notes: Sequence[str] = (),
    **options: Any,
) -> Report | ScenarioReport:
    """Compare the methods within each case; arguments as for :func:`~fedsim.report.make_report`.

    A study without scenarios and without a varied setting gets a plain report.
    """

    def report(case: Case, **more: Any) -> Report:
        baseline = case.baseline if case.baseline in case.groups and len(case.groups) > 1 else None
        own = {"target": case.targets, "metric": case.metric, "better": case.better, "baseline": baseline}
        own |= {"in_a_row": case.in_a_row, "failed": case.failed}
        return make_report(
            case.groups, **own | {key: each for key, each in options.items() if each is not None}, **more
        )

    if not cases[0].label:
        return report(cases[0], warn=warn, warnings=warnings, notes=notes)
    reports = {case.label: report(case, warn=lambda _: None) for case in cases}
    places = defaultdict(list)
    for label, each in reports.items():
        for line in each.warnings:
            places[line].append(label)
    lines = [line if len(labels) == len(cases) else f"{'; '.join(labels)}: {line}" for line, labels in places.items()]
    lines = [line for line in lines if line not in warnings]
    for line in lines:
        warn(line)
    return ScenarioReport(cases, reports, [*warnings, *lines], notes)
