"""The report of a study with several cases: one verdict on all, and tables and figures of methods by cases."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, Unpack, cast

from matplotlib.figure import Figure
from typing_extensions import override

from fedsim.core.checks import check_choice, parse_scalar
from fedsim.core.disk.outputs import output
from fedsim.core.messages.warning_kinds import Warned
from fedsim.plots.options import CurveOptions, FigureOptions, StyleOptions
from fedsim.plots.style import OwnAxes
from fedsim.report.base import BaseReport
from fedsim.report.computed.claims import ClaimResult
from fedsim.report.computed.findings import data_findings
from fedsim.report.computed.measures import COSTS, OWN
from fedsim.report.computed.outcome import Outcome
from fedsim.report.computed.varied import Ablation, ablations
from fedsim.report.result import Report
from fedsim.report.sites import SiteReport, write_sites
from fedsim.report.wording.ablation import ablation_tables, ablation_verdict
from fedsim.report.wording.case_verdict import cases_verdict, sites_verdict
from fedsim.report.wording.opening import Aside, Block
from fedsim.report.wording.paper import as_text_table, deciding_table, paper_tables
from fedsim.report.wording.site_verdict import DATA_WARNINGS
from fedsim.report.wording.tables import PaperTable, TextTable
from fedsim.report.wording.target_verdict import missed_target
from fedsim.report.wording.verdict import reservations
from fedsim.report.writing.figures import (
    FIGURE_FILES,
    RATIOS,
    VARY_FILE,
    Panel,
    check_width,
    curve_panels,
    has_equal_costs,
    has_ratios,
    looks_of,
    main_axis,
    with_rounds,
    write_figures,
)
from fedsim.report.writing.formats import FORMATS, as_csv, inert, inert_value
from fedsim.report.writing.page import cases_page
from fedsim.report.writing.pair_files import ablation_csv
from fedsim.runs.grouping.cases import Case, label_in

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True, repr=False)
class ScenarioReport(BaseReport):
    """The report of a study with ``scenarios`` or ``vary``. It is used like a :class:`~fedsim.report.Report`."""

    cases: Sequence[Case]
    reports: Mapping[str, Report]
    """The report of each case by its label, such as ``Skewed, privacy.epsilon=2``."""
    warnings: Sequence[str] = ()
    notes: Sequence[str] = ()
    remarks: Sequence[str] = ()
    """Lines about the tuning and the late metric, for the details."""
    claims: Sequence[ClaimResult] = ()
    """The results of the study's claims, with which each format begins."""
    title: str = ""
    """The title that the study states."""
    name: str = ""
    """The name of the study's file."""
    figure_options: Mapping[str, Any] = field(default_factory=dict)
    """What the study states under ``figure``."""
    limitations: Sequence[str] = ()
    """What the study says that it does not show. The summary has these lines."""
    _topics: Mapping[str, Warned] = field(default_factory=dict, compare=False, kw_only=True)
    _figure_files = FIGURE_FILES

    def __post_init__(self) -> None:
        self._set_topics_aside("warnings")

    @property
    def rankings(self) -> NoReturn:
        """Only the :attr:`reports` of the cases have rankings."""
        raise AttributeError(f"rankings: each case has its own, as in reports[{next(iter(self.reports))!r}].rankings")

    @property
    def _outcomes(self) -> list[Outcome]:
        return [self.reports[case.label]._outcome._replace(case=case) for case in self.cases]

    @property
    def _decided(self) -> list[Outcome]:
        """The outcomes with the measures of their verdicts. Figures may show the sites' own rows instead."""
        return [each._replace(measure=self.reports[each.case.label].measure) for each in self._outcomes]

    @property
    def _shown_reports(self) -> dict[str, Report]:
        return {case.shown_label: self.reports[case.label] for case in self.cases}

    @cached_property
    def _only(self) -> Report | None:
        """The report of a single case, with the study's warnings. There is then nothing to sum up."""
        first, *others = self.reports.values()
        return None if others or first._answer else replace(first, warnings=self._warned)

    @cached_property
    def _sentences(self) -> list[str]:
        if self._only:
            return self._only._sentences
        reports = self._shown_reports
        sentences = cases_verdict(self._decided)
        by_site = [(case, site.results) for case in self.cases if (site := self.reports[case.label]._answer)]
        if answers := [(case, each.mean_gain(each.methods[0]).answer) for case, each in by_site]:
            sentences.insert(0, sites_verdict(answers, len(reports)))
        if not sentences:  # with one method, the varied setting is the question
            first, *others = ablation_verdict(self._ablations) or ["No case has two methods to compare."]
            sentences = [first, *map(Aside, others)]
        if missed := missed_target(self._decided):
            sentences.insert(0, missed)
        comparisons = [each.comparison for each in reports.values()]
        failed = list(dict.fromkeys(label for each in reports.values() for label in each.failed))
        caveats = [line for each in reports.values() for line in each._with_topics(each.caveats)]
        sentences += reservations(comparisons, failed, caveats, self._warned)
        if any(data_findings(each.groups) for each in comparisons):
            sentences.append(DATA_WARNINGS)
        return sentences

    @cached_property
    def _opening_tables(self) -> list[TextTable]:
        if self._only:
            return self._only._opening_tables
        table, setting = self.overview, self.cases[0].setting_name
        if not self._summaries:
            return [table]
        notes = [line for line in table.notes if line not in self.remarks]
        if len({each.measure for each in self._decided if each.measure}) > 1:
            table = as_text_table(deciding_table(self._decided))
        corner = f"method / {setting}" if setting else "method"
        return [replace(table, columns=[corner, *table.columns[1:]], notes=notes)]

    @property
    def _blocks(self) -> list[Block]:
        if self._only:
            return self._only._blocks
        shown = self._opening_tables[0].heading
        blocks: list[Block] = [replace(each, notes=()) for each in self._summaries if each.heading != shown]
        blocks += [[line] for line in ablation_verdict(self._ablations) if line not in self._sentences]
        blocks += self._ablation_tables
        for label, report in self._shown_reports.items():
            blocks.append([f"{label}: {' '.join([*report._case_verdict, *report._privacy_legend])}"])
            blocks += _of_case(label, [*report._ranking_tables, *report._details])
        return blocks

    @cached_property
    def _ablations(self) -> list[Ablation]:
        return ablations(self._outcomes)

    @override
    def _paper_tables(self) -> list[PaperTable]:
        return [*super()._paper_tables(), *ablation_tables(self._ablations)]

    @property
    def _ablation_tables(self) -> list[TextTable]:
        tables = map(as_text_table, ablation_tables(self._ablations))
        return [replace(each, notes=[f"{VARY_FILE} has the tests of all pairs."]) for each in tables]

    @property
    def sites(self) -> dict[str, SiteReport]:
        """The report by site of each case that has one, by its label."""
        return {label: each.sites for label, each in self.reports.items() if each.sites}

    @cached_property
    def _summaries(self) -> list[TextTable]:
        """The tables of methods by cases."""
        uncorrected = [each for each in self.reports.values() if OWN not in each.rankings]
        notes = dict.fromkeys(line for each in uncorrected for line in each._alone_notes.values())
        tables = map(as_text_table, paper_tables(self._outcomes, stacked=True))
        return [replace(each, notes=[*notes, *self.remarks]) if notes or self.remarks else each for each in tables]

    @cached_property
    def _details(self) -> list[TextTable]:
        reports = self._shown_reports.items()
        return [table for label, each in reports for table in _of_case(label, [*each._short_tables, *each._details])]

    @property
    def overview(self) -> TextTable:
        """The table of methods by cases for the measure that decides all verdicts; otherwise for the metric."""
        has_one_measure = len({each.measure for each in self.reports.values()}) == 1
        return self._summaries[-1 if has_one_measure else 0] if self._summaries else self._details[0]

    @property
    def tables(self) -> list[TextTable]:
        """The tables of methods by cases, the tests of a varied setting, and then all tables of each case."""
        return [*self._summaries, *self._ablation_tables, *self._details]

    @property
    def frame(self) -> pd.DataFrame:
        """The numbers with the columns of ``report.csv``: the scenario, the varied setting, and those of a report."""
        reports = (replace(self.reports[case.label], warnings=self.warnings) for case in self.cases)
        return self._with_cases([each.frame for each in reports])

    @property
    def summary(self) -> pd.DataFrame:
        """The rows of :attr:`Report.summary` of all cases, each with its scenario and varied setting."""
        return self._with_cases([self.reports[case.label].summary for case in self.cases])

    def _with_cases(self, frames: Sequence[pd.DataFrame]) -> pd.DataFrame:
        """Return one data frame, given that of each case."""
        import pandas as pd

        for case, frame in zip(self.cases, frames, strict=True):
            for name, value in reversed(case_columns(case).items()):
                frame.insert(0, name, value)
        return pd.concat(frames, ignore_index=True)

    def _joined(self, texts: Sequence[str]) -> str:
        """Return one CSV text, given that of each case."""
        rows = []
        for case, text in zip(self.cases, texts, strict=True):
            fields = _case_fields(case).items()
            own = {inert(name): inert_value(each) for name, each in fields}
            rows += [own | row for row in csv.DictReader(io.StringIO(text))]
        columns = sorted({name: None for row in rows for name in row}, key="warnings".__eq__)
        stream = io.StringIO()
        writer = csv.DictWriter(stream, columns, lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
        return stream.getvalue()

    def figure(
        self, x: Sequence[Panel] | None = None, *, ax: OwnAxes = None, width: float | None = None,
        **options: Unpack[FigureOptions],
    ) -> Figure:  # fmt: skip
        """Return a panel of curves for each case and each of ``x``; default: the cost that ranks, or the budget.

        ``width`` is that of a new figure in inches.
        """
        check_width(width, ax)
        x, options = self._panels_and_options(x, ax, options)
        return self._titled(curve_panels(self._outcomes, x, options, ax, width), ax)

    def text(self, format: str = "rich") -> str:
        """Return the tables as ``rich``, ``markdown`` or ``csv``; as ``latex`` without those of single cases."""
        check_choice("format", format, FORMATS)
        if format == "csv":
            return self._joined(
                [as_csv(each.comparison, warnings=self._all_warnings) for each in self.reports.values()]
            )
        if format == "latex":
            return self._paper_latex()
        return self._plain_text(format)

    def _write_figures(self, folder: Path, latex: bool, style: StyleOptions) -> dict[str, Figure]:
        figures = write_figures(self._outcomes, folder, style=style)
        if self.cases[0].setting:
            with output(folder, VARY_FILE) as draft:
                draft.write_text(ablation_csv(self._ablations), encoding="utf-8", newline="\n")
        site_csv = self._joined([self.sites[each].csv() if each in self.sites else "" for each in self.reports])
        sites = {label: each.sites for label, each in self._shown_reports.items() if each.sites}
        site_tables = [table for label, each in sites.items() for table in _of_case(label, each.tables)]
        looks = looks_of(self._outcomes, style)
        return figures | write_sites(folder, sites, site_csv, site_tables if latex else (), looks)

    def _ranking_csv(self) -> str:
        return self._joined([each._ranking_csv() for each in self.reports.values()])

    def _page(self, curves: Figure, others: Mapping[str, Figure], options: FigureOptions) -> str:
        groups = {label_in(name, case.shown_label): runs for case in self.cases for name, runs in case.groups.items()}
        figures = {"curves": curves, **others}
        if has_equal_costs(self._outcomes):
            figures.pop("cost", None)
        title = self._title or "study"
        return cases_page(groups, title, self._opening, self._warned, figures, self._all_blocks, self.notes)


def study_figure(report: Report | ScenarioReport, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a study's figure. By default, that of a single comparison has the curves and the ratios."""
    if isinstance(report, Report) and has_ratios(report._outcome):
        first = main_axis(report._outcomes, cast("CurveOptions", options))
        return {"x": [*with_rounds([first], report._outcomes, options.get("ax")), RATIOS], **options}
    return dict(options)


def _of_case(label: str, tables: Sequence[TextTable]) -> list[TextTable]:
    return [replace(each, heading=f"{label}: {each.heading}") for each in tables]


def case_columns(case: Case) -> dict[str, Any]:
    """Return the values that name a case in a data frame."""
    return {name: text if name == "scenario" else parse_scalar(text) for name, text in _case_fields(case).items()}


def _case_fields(case: Case) -> dict[str, str]:
    """Return the fields that name a case in a CSV file. ``rounds`` and ``bytes`` are also the names of results."""
    setting = f"budget.{case.setting}" if case.setting in COSTS else case.setting
    return ({"scenario": case.scenario} if case.scenario else {}) | ({setting: case.value} if setting else {})
