"""A whole report as an object, for the command line, for studies and for notebooks."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

from matplotlib.figure import Figure

from fedsim.core.checks import check_choice
from fedsim.core.messages.warning_kinds import Warned
from fedsim.plots.curves import XAxis
from fedsim.plots.names import shown_label
from fedsim.plots.options import FigureOptions, StyleOptions
from fedsim.plots.style import OwnAxes
from fedsim.report.base import BaseReport
from fedsim.report.computed.claims import ClaimResult
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.findings import data_findings
from fedsim.report.computed.measures import OWN, WORDS, deciding_measure, rankings
from fedsim.report.computed.outcome import Outcome, is_share
from fedsim.report.computed.site_results import site_results
from fedsim.report.sites import SiteReport, alone_notes, with_findings, with_own_rows, write_sites
from fedsim.report.wording.claim_texts import claim_tables
from fedsim.report.wording.opening import Aside, Block, Opening, within_lines
from fedsim.report.wording.overview import column_key, overview_table, with_short_heads
from fedsim.report.wording.site_verdict import brief_site_verdict
from fedsim.report.wording.tables import TextTable, text_tables
from fedsim.report.wording.verdict import mishaps, reservations, verdict
from fedsim.report.writing.figures import Panel, check_width, comparison_figure, looks_of, main_axis, with_rounds
from fedsim.report.writing.formats import FORMATS, TEXT_COLUMNS, as_csv
from fedsim.report.writing.latex import as_latex, as_paper_latex
from fedsim.report.writing.page import Head, as_page
from fedsim.report.writing.pair_files import ranking_csv
from fedsim.runs.grouping.cases import Case
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.meanings import readable_name

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True, repr=False)
class Report(BaseReport):
    """The verdict, tables and figure of a comparison, as :func:`make_report` returns them. A notebook shows them."""

    comparison: Comparison
    """All numbers."""
    warnings: Sequence[str] = ()
    notes: Sequence[str] = ()
    """Lines about how the runs came about, for the top of the page and for notebooks."""
    extra_tables: Sequence[TextTable] = ()
    """Tables that follow those of the comparison."""
    failed: Sequence[str] = ()
    """Labels of methods that have no complete run, for the verdict."""
    remarks: Sequence[str] = ()
    """Lines about the tuning and the late metric, for the details."""
    claims: Sequence[ClaimResult] = ()
    """The results of the study's claims, with which each format begins."""
    title: str = ""
    """The title that the study states."""
    name: str = ""
    """The name of the study's file."""
    rank_by: str = ""
    """The key of the ranking that the study has chosen for the verdict."""
    figure_options: Mapping[str, Any] = field(default_factory=dict)
    """What the study states under ``figure``."""
    caveats: Sequence[str] = ()
    """The warnings that the verdict repeats, because they may explain it."""
    is_study: bool = False
    """Whether the runs are those of a study."""
    limitations: Sequence[str] = ()
    """What the study says that it does not show. The summary has these lines."""
    _topics: Mapping[str, Warned] = field(default_factory=dict, compare=False, kw_only=True)

    def __post_init__(self) -> None:
        self._set_topics_aside("warnings")
        self._set_topics_aside("caveats")

    @cached_property
    def rankings(self) -> dict[str, Ranking]:
        """The ranking by each measure: ``time``, ``rounds``, ``bytes``, ``computation`` and ``joules`` to the first
        target, and the ``late`` and ``final`` metric; ``own_rows`` if natural clients train alone. Measures that the
        runs do not have are left out."""
        return rankings(self.comparison)

    @cached_property
    def measure(self) -> str | None:
        """The key of the ranking that gives the verdict; None if the runs have nothing to compare."""
        return deciding_measure(self.comparison, self.rankings, self.rank_by)

    @property
    def verdict(self) -> list[str]:
        """At most six sentences: the results of claims, whether a winner is established, and by how much it leads.

        If sites train alone, too, the whole answer on their gains comes before the ranking.
        """
        if self._answer is None:
            return super().verdict
        return [*self._after_claims(()), *self._answer.verdict, *within_lines(self._sentences)]

    @cached_property
    def _ranking_verdict(self) -> list[str]:
        results = self._answer.results if self._answer else None
        has_one_method = results and len(results.methods if results.has_gains else self.comparison.groups) == 1
        if has_one_method and not (self.failed or self.comparison.diverged):
            return []  # the result by site is the only one
        return verdict(self.comparison, self.rankings, self.measure, self._in_percent)

    @property
    def _sentences(self) -> list[str]:
        if not self._ranking_verdict:
            return []
        is_ranked = self.measure and self.rankings[self.measure].order  # otherwise the first sentence has the reason
        caveats = self._with_topics(self.caveats)
        limits = reservations([self.comparison] if is_ranked else [], self.failed, caveats, self._warned)
        return [*self._ranking_verdict, *limits, *self._site_asides]

    @property
    def _site_asides(self) -> list[str]:
        return list(map(Aside, self.sites.verdict)) if self.sites and not self._answer else []

    @property
    def _case_verdict(self) -> list[str]:
        """The sentences for the details of a study with several cases, whose own verdict has the reservations."""
        of_ranking = [*self._ranking_verdict, mishaps([self.comparison], self.failed)]
        return list(filter(None, [*(self._answer.verdict if self._answer else ()), *of_ranking, *self._site_asides]))

    @property
    def _terminal_opening(self) -> Opening:
        if self._answer is None:
            return self._opening
        troubles = reservations([self.comparison], self.failed, self._with_topics(self.caveats), ())
        sentences = [*brief_site_verdict(self._answer.results), *troubles, *map(Aside, self._ranking_verdict[:1])]
        return self._opening._replace(verdict=self._after_claims(sentences))

    @property
    def _in_percent(self) -> bool:
        """A verdict has one unit, and results by site are fractions."""
        return is_share(self.comparison.target, self.rankings) and not self.sites

    @property
    def _answer(self) -> SiteReport | None:
        """The report by site if it has gains or real sites, so that the report begins with it."""
        return self.sites if self.sites and (self.sites.results.has_gains or self.sites.results.deployed) else None

    @cached_property
    def overview(self) -> TextTable:
        """The short table below the verdict, with the best group first."""
        return replace(self._shown_overview, columns=list(map(column_key, self._shown_overview.columns)))

    @cached_property
    def _shown_overview(self) -> TextTable:
        """The overview with heads that say what each column is compared with. Programs need fixed names instead."""
        table = overview_table(self.comparison, self.rankings, self.measure)
        if table is None:
            return self.tables[0]
        return with_own_rows(replace(table, notes=[*table.notes, *self.remarks]), self.sites, self._alone_notes)

    @property
    def _ranking_tables(self) -> list[TextTable]:
        """The overview in the units of the verdict, if that has a ranking."""
        table = overview_table(self.comparison, self.rankings, self.measure, self._in_percent)
        if table is None or not self._ranking_verdict:
            return []
        table = replace(with_short_heads(table, self.comparison), notes=())
        return [with_own_rows(table, self.sites, self._alone_notes)]

    @property
    def _opening_tables(self) -> list[TextTable]:
        by_site = self.sites._opening_tables if self.sites else []
        ranking = self._ranking_tables
        *others, last = ([*by_site, *ranking] if self._answer else [*ranking, *by_site]) or self.tables[:1]
        return [*others, replace(last, heading=" ".join(filter(None, [last.heading, *self._privacy_legend])))]

    @cached_property
    def sites(self) -> SiteReport | None:
        """The report by site; None unless the runs have natural clients with test rows of their own."""
        results = site_results(self.comparison, self.rankings[self.measure].order if self.measure else ())
        return None if results is None else SiteReport(results)

    @cached_property
    def _alone_notes(self) -> dict[str, str]:
        return alone_notes(self.comparison, self.sites)

    @cached_property
    def tables(self) -> list[TextTable]:
        """The tables as texts."""
        return self._tables_with(self.comparison.target.labels)

    def _tables_with(self, labels: Mapping[str, str]) -> list[TextTable]:
        targets = [replace(each, labels=labels) for each in self.comparison.targets]
        first, *others = text_tables(replace(self.comparison, targets=targets))
        first = replace(first, notes=[*first.notes, *self._alone_notes.values()]) if self._alone_notes else first
        return [first, *(self.sites.tables if self.sites else ()), *others, *self.extra_tables]

    @property
    def _short_tables(self) -> list[TextTable]:
        """The overview for a page that also has all other tables."""
        if self.measure is None or not self._ranking_verdict:
            return []
        return [replace(self._shown_overview, notes=self.remarks)]

    @property
    def _blocks(self) -> list[Block]:
        return list(self._details)

    @property
    def _details(self) -> list[TextTable]:
        """The tables for a page with the overview. Its cost to the target is not repeated as an arithmetic mean."""
        if self.measure not in WORDS or not self._ranking_verdict:
            return self.tables
        start, tables = f"{WORDS[self.measure].word} to target", []
        for table in self.tables:
            kept = [not name.startswith(start) for name in table.columns]
            rows = [list(compress(row, kept)) for row in table.rows]
            tables.append(replace(table, columns=list(compress(table.columns, kept)), rows=rows))
        return tables

    @property
    def frame(self) -> pd.DataFrame:
        """The numbers with the columns of ``report.csv``. The column ``warnings`` is there even if it is empty."""
        import pandas as pd

        text = as_csv(self.comparison, for_spreadsheets=False, warnings=self._all_warnings)
        table = pd.DataFrame(csv.DictReader(io.StringIO(text)))
        for name in table.columns.difference([*TEXT_COLUMNS, "target_chosen_from_data"]):
            # Python reads every digit of a number, unlike the parser of pandas.
            table[name] = [int(text) if text.isdigit() else float(text or "nan") for text in table[name]]
        return table if self._all_warnings else table.assign(warnings="")

    @property
    def summary(self) -> pd.DataFrame:
        """The table below the verdict as numbers, with a row for each method and target, the best first.

        ``mean`` is that of ``measure``, and geometric for a cost. ``speed_up``, ``wins`` of ``pairs``, and ``p``
        compare the method with ``versus``. By other measures than time and rounds, ``speed_up`` is called ``saving``,
        ``difference`` or ``ratio``. ``_low`` and ``_high`` are the ends of 95 % intervals, and ``_bound`` has ``>``,
        ``<`` or ``~`` if runs miss the target. Accuracies are fractions, and traffic is in bytes.
        """
        from fedsim.report.writing.summary_frame import summary_frame  # imports pandas

        return summary_frame(self._outcome._replace(measure=self.measure))

    @property
    def _outcome(self) -> Outcome:
        measure, ranked = self.measure, self.rankings
        if measure == "late" and OWN in ranked:
            only_there = ranked[OWN].samples.keys() - ranked["late"].samples.keys()
            measure = OWN if only_there.intersection(self.comparison.baselines.values()) else measure
        return Outcome(Case(groups=self.comparison.groups), self.comparison, ranked, measure)

    @property
    def _outcomes(self) -> list[Outcome]:
        return [self._outcome]

    def figure(
        self, x: Sequence[Panel] | None = None, *, ax: OwnAxes = None, width: float | None = None,
        **options: Unpack[FigureOptions],
    ) -> Figure:  # fmt: skip
        """Return the metric against each of ``x``, with lines at the targets; see :func:`fedsim.plots.overview`.

        With ``ratios`` in ``x``, a last panel ranks the groups by their ratio to the baseline, if there are several.
        Defaults are those of the study, or else time and bytes, and rounds if they are the budget of all runs.
        ``width`` is that of a new figure in inches, such as 3.3 for a column; panels that do not fit are stacked.
        """
        check_width(width, ax)
        x, options = self._panels_and_options(x, ax, options)
        if x is None:
            first: XAxis = main_axis(self._outcomes, options) if self.is_study else "time"
            x = with_rounds(["time" if first == "bytes" else first, "bytes"], self._outcomes, ax)
        return self._titled(comparison_figure(self._outcome, x, options, ax, width), ax)

    def text(self, format: str = "rich") -> str:
        """Return tables and warnings as ``rich`` for a terminal, ``markdown``, ``csv`` or ``latex``."""
        check_choice("format", format, FORMATS)
        if format == "csv":
            return as_csv(self.comparison, warnings=self._all_warnings)
        if format == "latex":
            names = {label: shown_label(label, runs) for label, runs in self.comparison.groups.items()}
            target = self.comparison.target
            readable = {key: readable_name(key, target.labels) for key in (target.metric, target.selection_column)}
            tables = with_findings(
                self._tables_with({**target.labels, **readable}), data_findings(self.comparison.groups)
            )
            claims = as_paper_latex(claim_tables(self.claims, "report-claim"), (), self._study) if self.claims else ""
            renamed = [_renamed(table, names) for table in tables]
            return claims + as_latex(renamed, self.warnings, self._study, notice=self._notice)
        return self._plain_text(format)

    @property
    def _privacy_legend(self) -> list[str]:
        guarantees = self.comparison.guarantees.values()
        caveats = "; ".join(dict.fromkeys(each.caveat for each in guarantees if each.caveat))
        deltas = " or ".join(sorted({f"{each.delta:g}" for each in guarantees}))
        legend = [f"Epsilon is for delta {deltas}."] if deltas else []
        if caveats:
            name = "Epsilon*" if self._ranking_verdict else "Epsilon"  # the table by site has no stars
            legend.insert(0, f"{name}: {caveats}.")
        return legend

    def _write_figures(self, folder: Path, latex: bool, style: StyleOptions) -> dict[str, Figure]:
        looks = looks_of(self._outcomes, style)
        if self.sites is None:
            return write_sites(folder, {}, "", (), looks)
        return write_sites(folder, {"": self.sites}, self.sites.csv(), self.sites.tables if latex else (), looks)

    def _ranking_csv(self) -> str:
        return ranking_csv(self.comparison, self.rankings)

    def _page(self, curves: Figure, others: Mapping[str, Figure], options: FigureOptions) -> str:
        opening = self._opening._replace(warnings=())
        rest = self._warned, curves, self.notes, options, opening.verdict, opening.blocks, others
        return as_page(self.comparison, self._all_blocks, *rest, bool(self._answer), Head(self._title))


def _renamed(table: TextTable, names: Mapping[str, str]) -> TextTable:
    """Return a table with other names for its groups."""
    has_labels = [name in ("group", "baseline") for name in table.columns]
    rows = [[names.get(text, text) if has_labels[i] else text for i, text in enumerate(row)] for row in table.rows]
    return replace(table, rows=rows)
