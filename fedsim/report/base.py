"""Prints and writes a report, whether it has one comparison or the cases of a study."""

from __future__ import annotations

import io
import os
import stat
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar, Unpack, cast

from matplotlib.figure import Figure

from fedsim.core.disk.outputs import check_outputs, is_output, output
from fedsim.core.errors import one_line
from fedsim.core.messages.warning_kinds import Warned
from fedsim.plots.options import FigureOptions, StyleOptions, check_options
from fedsim.plots.style import OwnAxes, titled
from fedsim.report.computed.claims import ClaimResult
from fedsim.report.computed.outcome import Outcome
from fedsim.report.earlier_table import renew_table
from fedsim.report.results_table import ResultsTable, results_table
from fedsim.report.sites import SITE_FILES
from fedsim.report.wording.claim_texts import claim_paragraphs, claim_tables, claims_verdict
from fedsim.report.wording.opening import Block, Opening, counted_warnings, warning_notes, warning_tables, within_lines
from fedsim.report.wording.paper import paper_tables
from fedsim.report.wording.tables import PaperTable, TextTable
from fedsim.report.writing.figures import Panel, save_both
from fedsim.report.writing.formats import as_markdown, markdown_lists
from fedsim.report.writing.latex import as_paper_latex
from fedsim.report.writing.page import as_cell
from fedsim.report.writing.pair_files import CLAIMS_FILE, claims_csv
from fedsim.report.writing.seed_file import SEEDS_FILE, seeds_csv
from fedsim.report.writing.terminal import as_text, paragraphs_text, print_opening, print_rich, printable
from fedsim.runs.grouping.cases import study_name
from fedsim.runs.grouping.group_list import notice_of
from fedsim.runs.loading import print_warning

RANKING_FILE, TABLE_FILE = "report_ranking.csv", "report_table.tex"

LIMITATIONS = "Limitations of this study:"


class BaseReport(ABC):
    """What :class:`~fedsim.report.Report` and :class:`~fedsim.report.ScenarioReport` have in common."""

    warnings: Sequence[str]
    notes: Sequence[str]
    remarks: Sequence[str]
    claims: Sequence[ClaimResult]
    limitations: Sequence[str]
    title: str
    name: str
    figure_options: Mapping[str, Any]
    _topics: Mapping[str, Warned]
    """The warnings that have a topic, by their text."""
    _figure_files: ClassVar[Sequence[str]] = ()
    """The files of :meth:`_write_figures`, without those of the report by site."""

    def _set_topics_aside(self, name: str) -> None:
        """Make the lines of a public field plain texts, because YAML and ``torch.load`` refuse a subclass."""
        if warned := {str(line): line for line in getattr(self, name) if isinstance(line, Warned)}:
            object.__setattr__(self, "_topics", {**self._topics, **warned})
            object.__setattr__(self, name, list(map(str, getattr(self, name))))

    def _with_topics(self, lines: Sequence[str]) -> list[str]:
        return [self._topics.get(line, line) for line in lines]

    @property
    def _warned(self) -> list[str]:
        return self._with_topics(self.warnings)

    @property
    @abstractmethod
    def overview(self) -> TextTable:
        """The short table below the verdict."""

    @property
    @abstractmethod
    def tables(self) -> list[TextTable]:
        """All tables."""

    @property
    @abstractmethod
    def sites(self) -> Any:
        """The reports by site; false if there is none."""

    @property
    @abstractmethod
    def _outcomes(self) -> list[Outcome]:
        """One for each comparison."""

    @abstractmethod
    def figure(
        self, x: Sequence[Panel] | None = None, *, ax: OwnAxes = None, width: float | None = None,
        **options: Unpack[FigureOptions],
    ) -> Figure:  # fmt: skip
        """Return the curves against each of ``x``."""

    @abstractmethod
    def text(self, format: str = "rich") -> str:
        """Return the tables in one of ``FORMATS``."""

    @property
    @abstractmethod
    def _sentences(self) -> list[str]:
        """The sentences of the verdict that follow the claims, with all asides."""

    @property
    @abstractmethod
    def _opening_tables(self) -> list[TextTable]:
        """The table of the summary, and those by site."""

    @property
    @abstractmethod
    def _blocks(self) -> list[Block]:
        """The details that follow those of the claims."""

    @abstractmethod
    def _write_figures(self, folder: Path, latex: bool, style: StyleOptions) -> dict[str, Figure]:
        """Write the figures besides the curves, and the report by site. Return the figures by name."""

    @abstractmethod
    def _ranking_csv(self) -> str:
        """Return the content of ``RANKING_FILE``."""

    @abstractmethod
    def _page(self, curves: Figure, others: Mapping[str, Figure], options: FigureOptions) -> str:
        """Return the content of ``report.html``."""

    @property
    def _study(self) -> str:
        return study_name(each.comparison.groups for each in self._outcomes)

    @property
    def _notice(self) -> str:
        """How many final runs an unfinished study lacks. Every format begins with this."""
        return notice_of(each.comparison.groups for each in self._outcomes)

    @property
    def _shown_claims(self) -> list[ClaimResult]:
        """The claims, with the user's text for the varied setting in the labels of their cases."""
        shown = {each.case.label: each.case.shown_label for each in self._outcomes}
        return [
            replace(each, comparisons=[one._replace(case=shown.get(one.case, one.case)) for one in each.comparisons])
            for each in self.claims
        ]

    @property
    def _preface(self) -> list[Sequence[str]]:
        """The paragraphs before the tables of :meth:`text`."""
        paragraphs: list[Sequence[str]] = list(claim_paragraphs(self._shown_claims))
        if self._notice:
            paragraphs.insert(0, [self._notice])
        if self.limitations:
            paragraphs.append([LIMITATIONS, *self.limitations])
        return paragraphs

    @property
    def _title(self) -> str:
        return self.title or self.name or self._study

    def _after_claims(self, sentences: Sequence[str]) -> list[str]:
        """Return a verdict that begins with the notice or the claims, and has the asides that fit."""
        return within_lines([self._notice, *claims_verdict(self._shown_claims), *sentences])

    @property
    def verdict(self) -> list[str]:
        """At most six sentences: the results of claims, whether a winner is established, and by how much it leads."""
        return self._after_claims(self._sentences)

    @property
    def _opening(self) -> Opening:
        return Opening(self.verdict, self._opening_tables, self.limitations, counted_warnings(self._warned))

    @property
    def _terminal_opening(self) -> Opening:
        return self._opening

    @property
    def _all_blocks(self) -> list[Block]:
        """All details, but for the cases of the warnings."""
        verdict = self.verdict
        asides = " ".join(each for each in self._sentences if each and each not in verdict)
        paragraphs = [[line] for line in (asides, *self.remarks) if line]
        return [*claim_paragraphs(self._shown_claims), *paragraphs, *self._blocks]

    @property
    def _noted_blocks(self) -> list[Block]:
        """All details with the notes, and the cases of the warnings."""
        return [*self._all_blocks, *([note] for note in self.notes), *warning_tables(self._warned)]

    def _markdown(self) -> str:
        """Return the content of ``report.md``."""
        opening, details = self._opening, self._noted_blocks
        return f"{as_markdown(opening.blocks, opening.verdict)}\n## Details\n\n{as_markdown(details)}"

    def _repr_html_(self, figure: Figure | None = None) -> str:
        opening = self._opening
        return as_cell(opening.blocks, (), figure or self.figure(), opening.verdict, self._noted_blocks)

    def _with_stated(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the options of the study's figure, with the given ones in their place."""
        # What is drawn on an axis, its limits and its scale belong together.
        unsuitable = [key[0] + kind for key in given if key[0] in "xy" for kind in ("lim", "scale")]
        stated = {key: each for key, each in self.figure_options.items() if key not in unsuitable}
        check_options({key: each for key, each in stated.items() if key != "x"})
        return stated | dict(given)

    def _panels_and_options(
        self, x: Sequence[Panel] | None, ax: OwnAxes, options: FigureOptions
    ) -> tuple[Sequence[Panel] | None, FigureOptions]:
        """Complete the arguments of :meth:`figure`. The user's axes do not get the study's panels."""
        drawn = self._with_stated(options if x is None and ax is None else {**options, "x": x})
        return drawn.pop("x", None), cast("FigureOptions", drawn)

    def _titled(self, figure: Figure, ax: OwnAxes) -> Figure:
        """Return a figure with the study's title, unless it has the user's axes."""
        return titled(figure, self.title, self._notice) if ax is None else figure

    def _plain_text(self, format: str) -> str:
        """Return the claims and all tables as ``rich`` or ``markdown``."""
        paragraphs, tables = self._preface, self.tables_with_warnings
        if format == "rich":
            return paragraphs_text(paragraphs) + as_text(tables)
        return markdown_lists(paragraphs) + as_markdown(tables)

    def _paper_tables(self) -> list[PaperTable]:
        return paper_tables(self._outcomes)

    def _paper_latex(self) -> str:
        """Return the content of ``TABLE_FILE``."""
        tables = [each._replace(caption=f"{self._notice} {each.caption}") for each in self._paper_tables()]
        return as_paper_latex([*claim_tables(self._shown_claims), *tables], self.warnings, self._study)

    @property
    def _all_warnings(self) -> Sequence[str]:
        """The warnings for places without a caption, such as a CSV file."""
        return [self._notice, *self.warnings] if self._notice else self.warnings

    @property
    def tables_with_warnings(self) -> list[TextTable]:
        """The tables, with each kind of warning below the first one, and the cases of the warnings in a last one."""
        first, *others = self.tables
        notes = [*first.notes, *warning_notes(counted_warnings(self._warned))]
        return [replace(first, notes=notes), *others, *warning_tables(self._warned)]

    def table(
        self,
        columns: str | Sequence[str] | None = None,
        *,
        value: str | None = None,
        headings: Mapping[Any, str] | None = None,
    ) -> ResultsTable:
        """Return methods in rows and settings in columns, with mean ± standard deviation; accuracies in percent.

        Args:
            columns: the settings whose values are the columns, such as ``partition.alpha``; default: the scenarios and
                the varied setting of a study, or else the data and the partition.
            value: the number of each run: ``late``, the mean over the end of its budget (default); ``final``; or
                ``best``, at the best validation value; or ``rounds``, ``time``, ``bytes``, ``computation`` or
                ``joules`` to the first target.
            headings: other texts for columns, scenarios or the setting, such as ``{"iid": "IID"}``.

        Raises:
            ConfigError: if the runs do not differ in one of ``columns``, or lack the ``value``.
        """
        keys = [key.strip() for key in columns.split(",") if key] if isinstance(columns, str) else columns
        texts = {str(name): str(text) for name, text in (headings or {}).items()}
        return results_table(self._outcomes, keys, value, texts, self._warned)

    def print(self, format: str | None = None) -> None:
        """Print the verdict and one table; or all tables, in one of the formats of :meth:`text`."""
        if format is None:
            self._print_summary()
        elif format == "rich":
            sys.stdout.write(paragraphs_text(self._preface, bold=sys.stdout.isatty()))
            print_rich(self.tables_with_warnings if _prints_to_own_file() else self.tables)
        else:
            sys.stdout.write(printable(self.text(format)))

    def _print_summary(self, table: ResultsTable | None = None) -> None:
        """Print the summary, on request with another table. Standard error has the warnings."""
        opening = self._terminal_opening
        if table is not None:
            opening = opening._replace(tables=[table._text_table])
        print_opening(opening if _prints_to_own_file() else opening._replace(warnings=()), sys.stdout)

    def write(
        self,
        folder: str | os.PathLike[str],
        *,
        html: bool = False,
        latex: bool = False,
        overwrite: bool = False,
        x: Sequence[Panel] | None = None,
        **options: Unpack[FigureOptions],
    ) -> None:
        """Write ``report.png``, ``.pdf``, ``.csv``, ``.md``, ``_ranking.csv`` and ``_seeds.csv``.

        ``html`` adds ``report.html``. ``latex`` adds ``report.tex``, and ``report_table.tex``, one table for a paper.
        ``x`` and ``options`` are for :meth:`figure`.
        The report by site adds ``report_sites.png``, ``.pdf``, ``.csv`` and ``.tex``. A study with several cases
        adds the figures of ratios, costs and the varied setting, and one with claims ``report_claims.csv``.
        The unedited tables of an earlier report are renewed, too.

        Raises:
            ConfigError: if a file exists that the user has written or changed, unless ``overwrite`` is set.
            FedsimError: if a file cannot be written.
        """
        folder = Path(folder)
        latex = latex or (is_output(folder, "report.tex") and is_output(folder, TABLE_FILE))
        names = [*file_names(html, latex), *self._figure_files]
        if self.sites:
            names.extend(SITE_FILES)
        if self.claims:
            names.append(CLAIMS_FILE)
        check_outputs(folder, names, overwrite)
        x, options = self._panels_and_options(x, None, options)
        curves = self.figure(**options) if x is None else self.figure(x, **options)
        save_both(curves, folder, "report", " | ".join(f"Warning: {one_line(line)}" for line in self._all_warnings))
        others = self._write_figures(folder, latex, options)
        texts = {"report.csv": self.text("csv"), "report.md": self._markdown(), RANKING_FILE: self._ranking_csv()}
        if is_output(folder, SEEDS_FILE) or not os.path.lexists(folder / SEEDS_FILE):
            texts[SEEDS_FILE] = seeds_csv(self._outcomes, self.claims)
        else:
            print_warning(f"{folder / SEEDS_FILE}: is not fedsim's, or was edited, so it is kept; rename it")
        if self.claims:
            texts[CLAIMS_FILE] = claims_csv(self.claims)
        elif is_output(folder, CLAIMS_FILE):
            (folder / CLAIMS_FILE).unlink()
        if latex:
            texts["report.tex"] = self.text("latex")
            texts[TABLE_FILE] = self._paper_latex()
        if html:
            texts["report.html"] = self._page(curves, others, options)
        for name, text in texts.items():
            with output(folder, name) as draft:
                draft.write_text(text, encoding="utf-8", newline="\n")
        renew_table(folder, self.table)

    def __str__(self) -> str:
        """Return the verdict, the table and its legend. The warnings were printed when the report was made."""
        print_opening(self._terminal_opening._replace(warnings=()), stream := io.StringIO())
        return stream.getvalue().rstrip()

    def __repr__(self) -> str:
        print_opening(self._terminal_opening, stream := io.StringIO())
        return "\n".join([stream.getvalue().rstrip(), *self.remarks, *self.notes])


def _prints_to_own_file() -> bool:
    """Return whether standard output goes to a file that lacks the warnings, which standard error shows."""
    try:
        out, error = os.fstat(sys.stdout.fileno()), os.fstat(sys.stderr.fileno())
    except (OSError, ValueError, AttributeError):  # a program collects the text
        return True
    return stat.S_ISREG(out.st_mode) and not os.path.samestat(out, error)


def file_names(html: bool, latex: bool) -> list[str]:
    """Return the names of the files that :meth:`BaseReport.write` writes."""
    names = ["report.png", "report.pdf", "report.csv", "report.md"]
    if html:
        names.append("report.html")
    if latex:
        return [*names, "report.tex", RANKING_FILE, TABLE_FILE]
    return [*names, RANKING_FILE]
