"""The report by site as sentences, tables and figures. It says whether each natural client gains by taking part."""

from __future__ import annotations

import csv
import io
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

import numpy as np
from matplotlib.figure import Figure

from fedsim.core.outputs import is_output, output
from fedsim.plots.sites import SitePanel, site_figure
from fedsim.report.comparison import Comparison
from fedsim.report.figures import save_both
from fedsim.report.formats import _inert, _raw
from fedsim.report.latex import as_latex
from fedsim.report.overview import number_text
from fedsim.report.site_results import FEWEST_ROWS, Site, SiteResults, class_shares, site_rows
from fedsim.report.tables import NONE, TextTable
from fedsim.report.terminal import print_verdict
from fedsim.report.verdict import MOST_NAMES, _count, _name, _names
from fedsim.runs.own_rows import is_judged_on_other_sites

if TYPE_CHECKING:
    import pandas as pd

__all__: list[str] = []

MOST_ROWS, WORST = 20, 10
"""With more sites than the first number, tables have their distribution, and so many of the worst."""

SITE_FILES = [f"report_sites.{kind}" for kind in ("png", "pdf", "csv", "tex")]

_QUANTILES = {"lowest": 0, "10 %": 0.1, "25 %": 0.25, "median": 0.5, "75 %": 0.75, "90 %": 0.9, "highest": 1}


@dataclass(frozen=True, repr=False)
class SiteReport:
    """Each method on the own test rows of each natural client, beside training alone and pooled training."""

    results: SiteResults

    @property
    def frame(self) -> pd.DataFrame:
        """A row for each site and group, with the columns of ``report_sites.csv``."""
        import pandas as pd

        return pd.DataFrame(site_rows(self.results))

    @cached_property
    def verdict(self) -> list[str]:
        """For each of the first methods: which sites gain over training alone, and which is the worst."""
        results = self.results
        sentences = [self._sentence(label) for label in results.methods[:MOST_NAMES]]
        if results.alone is None and results.clients and results.methods:
            sentences.append("To see whether each site gains, add a method with strategy=local.")
        return [each for each in sentences if each]

    def _sentence(self, label: str) -> str:
        results, parts = self.results, []
        tested = [site for site in results.clients if site.values.get(label)]
        gains = [gain for site in tested if not math.isnan(gain := results.gain(site, label).value)]
        if gains and len(results.clients) > MOST_ROWS:
            ahead, behind = sum(each > 0 for each in gains), sum(each < 0 for each in gains)
            parts.append(f"{ahead} of {len(gains)} sites are ahead of training alone and {behind} behind")
            parts.append(f"the median gain is {self._text(float(np.median(gains)), '+')}")
        elif gains:
            words = {"gains": "better than alone at", "loses": "worse than alone at", "unclear": "undecided at"}
            for answer, text in words.items():
                if names := [site.name for site in tested if results.answer(site, label) == answer]:
                    parts.append(f"{text} {_names(names)}")
        for sites, kind in ((tested, "site"), (results.held_out, "held-out site")):
            if known := [site for site in sites if site.values.get(label)]:
                worst = min(known, key=lambda site: results.sign * site.value(label))
                which = f"the {'worst ' * (len(known) > 1)}{kind} is {_name(worst.name)}"
                parts.append(f"{which} ({results.metric} {self._text(worst.value(label))})")
        return f"By site, {_name(label)}: {'; '.join(parts)}." if parts else ""

    @cached_property
    def tables(self) -> list[TextTable]:
        """The tables with all groups."""
        return self._tables(self.results.methods)

    @property
    def short_tables(self) -> list[TextTable]:
        """The tables with the best method and the references."""
        return self._tables(self.results.methods[:1])

    def _tables(self, methods: Sequence[str]) -> list[TextTable]:
        results, tables = self.results, []
        labels = [label for label in results.groups if label in methods or label not in results.methods]
        rows = (
            "the rows that it holds out (problem.client_test)" if results.is_client_test else "its rows of the test set"
        )
        kinds = (
            (results.clients, labels, f"by site: final {results.metric} of each site's model on {rows}"),
            (
                results.held_out,
                [label for label in labels if any(site.values.get(label) for site in results.held_out)],
                f"held-out sites, which never trained: final {results.metric} of the shared model on their test rows",
            ),
        )
        for sites, shown, heading in kinds:
            if not (sites and shown):
                continue
            gaining = methods if results.alone and sites is results.clients else []
            notes = self._notes(bool(gaining)) if sites is results.clients else []
            heading += ", mean over seeds"
            if len(sites) > MOST_ROWS:
                tables.append(self._distribution(sites, shown, gaining, heading))
                sites = self._worst(sites, (*methods, *shown)[0], bool(gaining))
                heading = f"the {len(sites)} worst of these sites by {'gain' if gaining else results.metric}"
                heading += f" of {(*methods, *shown)[0]}; report_sites.csv has all"
            tables.append(replace(self._table(sites, shown, gaining, heading), notes=notes))
        return tables

    def _worst(self, sites: Sequence[Site], label: str, by_gain: bool) -> list[Site]:
        results = self.results
        scores = [results.gain(site, label).value if by_gain else results.sign * site.value(label) for site in sites]
        return [sites[index] for index in np.argsort(scores, kind="stable")[:WORST]]  # NaN is last

    def _table(self, sites: Sequence[Site], labels: Sequence[str], gaining: Sequence[str], heading: str) -> TextTable:
        results = self.results
        columns = [
            ["site", *(site.name for site in sites)],
            ["training rows", *(f"{np.mean(site.samples):.0f}" if site.samples else "" for site in sites)],
            ["classes", *(_shares_text(class_shares(results, site)) for site in sites)],
            ["test rows", *(str(site.test_rows) for site in sites)],
            *([label, *(self._text(site.value(label)) for site in sites)] for label in labels),
        ]
        for label in gaining:
            columns.append([f"gain of {label}", *(self._gain_text(site, label) for site in sites)])
        for label in labels:
            epsilons = (f"{site.epsilons[label]:.4g}" if label in site.epsilons else "" for site in sites)
            columns.append([f"epsilon of {label}" if len(gaining) != 1 else "epsilon", *epsilons])
        head, *rows = map(list, zip(*(each for at, each in enumerate(columns) if not at or any(each[1:])), strict=True))
        return TextTable(heading, head, rows)

    def _distribution(
        self, sites: Sequence[Site], labels: Sequence[str], gaining: Sequence[str], heading: str
    ) -> TextTable:
        lines = [(label, "", [site.value(label) for site in sites]) for label in labels]
        lines += [(f"gain of {each}", "+", [self.results.gain(site, each).value for site in sites]) for each in gaining]
        rows = []
        for name, sign, values in lines:
            if known := [each for each in values if not math.isnan(each)]:
                numbers = [np.mean(known), *np.quantile(known, list(_QUANTILES.values()))]
                rows.append([name, str(len(known)), *(self._text(float(each), sign) for each in numbers)])
        return TextTable(heading, ["over sites", "sites", "mean", *_QUANTILES], rows)

    def _notes(self, has_gains: bool) -> list[str]:
        results, notes = self.results, []
        if has_gains:
            covered = (
                "the seeds and the sample of test rows, taken as independent"
                if results.covers_rows
                else "the seeds only, not the chance in a site's few rows"
            )
            notes.append(
                f"gain: how much better than {results.alone}, paired by seed. Its 95 % interval needs two seeds, holds "
                f"for one site at a time, and covers {covered}"
            )
            if few := sum(site.test_rows < FEWEST_ROWS for site in results.clients):
                notes.append(f"{_count(few, 'site')} with fewer than {FEWEST_ROWS} test rows: too few to decide")
        if not any(site.test_rows for site in results.clients):
            notes.append("the test set has no rows of these sites; set problem.client_test=0.2")
        data = Counter(str(runs[0].manifest.get("data_sha256")) for runs in results.groups.values())
        if len(data) > 1:
            notes.append("the groups have different data, so their test rows may differ")
        return notes

    def _text(self, value: float, sign: str = "") -> str:
        if math.isnan(value):
            return NONE
        return f"{value:{sign}.3f}" if self._is_share else number_text(value, sign)

    @cached_property
    def _is_share(self) -> bool:
        """Whether three decimals suit all values, as they do for accuracies."""
        results = self.results
        sizes = [abs(site.value(label)) for site in (*results.clients, *results.held_out) for label in results.groups]
        return bool(0.05 <= np.nanmax(sizes) < 10)

    def _gain_text(self, site: Site, label: str) -> str:
        value, low, high = (self._text(each, "+") for each in self.results.gain(site, label)[:3])
        return value if low == NONE else f"{value} ({low} to {high})"

    def figure(self) -> Figure:
        """Return the results and the gains of each site; of many sites their distribution."""
        return sites_figure({"": self})

    def csv(self) -> str:
        """Return the text of ``report_sites.csv``."""
        rows, stream = site_rows(self.results), io.StringIO()
        writer = csv.DictWriter(stream, list({name: None for row in rows for name in row}), lineterminator="\n")
        writer.writeheader()
        texts = {str: _inert, float: _raw, bool: lambda each: str(each).lower()}
        writer.writerows({name: texts.get(type(each), str)(each) for name, each in row.items()} for row in rows)  # type: ignore[operator]
        return stream.getvalue()

    def print(self, file: TextIO, case: str = "", with_notes: bool = True) -> None:
        """Print the sentences, after the label of a ``case``, and the short tables."""
        sentences, tables = [f"{case}: {each}" if case else each for each in self.verdict], self.short_tables
        for table in tables:
            file.write("\n")
            print_verdict(sentences, table if with_notes else replace(table, heading="", notes=()), file, True)
            sentences = []

    def __repr__(self) -> str:
        self.print(stream := io.StringIO())
        return stream.getvalue().strip("\n")


def _shares_text(shares: Mapping[str, float]) -> str:
    """Return the share of the second of two classes, or those of the three largest classes."""
    largest = sorted(shares, key=shares.__getitem__, reverse=True)[:3]
    names = list(shares)[1:] if len(shares) == 2 else [name for name in largest if shares[name]]
    # A class of one row in a thousand must not read as absent.
    return ", ".join(f"{name}: {shares[name]:.{0 if 0.01 <= shares[name] <= 0.99 else 2}%}" for name in names)


def alone_notes(comparison: Comparison, sites: SiteReport | None) -> dict[str, str]:
    """Return a note for each group that trains alone at natural clients, but is measured on the rows of all."""
    remedy = "see the table by site" if sites else "for results by site, run it with problem.client_test=0.2"
    return {
        label: f"{label}: {comparison.target.metric} is that of each site's model on the test rows of all sites, which "
        f"does not show whether a site gains; {remedy}"
        for label, runs in comparison.groups.items()
        if is_judged_on_other_sites(runs, comparison.target.metric)
    }


def with_own_rows(table: TextTable, sites: SiteReport | None, notes: Mapping[str, str]) -> TextTable:
    """Return the short table of groups with their mean on the sites' own rows, in place of the numbers of ``notes``."""
    if sites is None or not notes:
        return replace(table, notes=[*table.notes, *notes.values()])
    kept = [name in ("group", "place") for name in table.columns]
    rows = [
        [
            *(text if row[0] not in notes or keep or not text else NONE for text, keep in zip(row, kept, strict=True)),
            sites._text(sites.results.mean(row[0])),
        ]
        for row in table.rows
    ]
    heading = f"{table.heading}; own rows: final {sites.results.metric} on each site's own test rows, mean over sites"
    return TextTable(heading, [*table.columns, "own rows"], rows, table.notes)


def sites_figure(reports: Mapping[str, SiteReport]) -> Figure:
    """Return a row of panels for each report, by its title."""
    panels = []
    for title, report in reports.items():
        results = report.results
        sites = [*results.clients, *results.held_out]
        if len(sites) > MOST_ROWS:
            sites = list(results.clients or results.held_out)
        names = [f"{site.name} ({site.test_rows}{'' if site.samples else ', held out'})" for site in sites]
        values = {label: [site.value(label) for site in sites] for label in results.groups}
        gains = {label: [results.gain(site, label) for site in sites] for label in results.methods if results.alone}
        panels.append(SitePanel(title, results.metric, results.groups, names, values, gains, len(sites) > MOST_ROWS))
    return site_figure(panels)


def write_sites(
    folder: Path, reports: Mapping[str, SiteReport], csv_text: str, tables: Sequence[TextTable]
) -> dict[str, Figure]:
    """Write ``SITE_FILES``, the LaTeX only if there are ``tables``, and return the figure by its caption.

    Without reports, the files of an earlier report are deleted.
    """
    if not reports:
        for name in SITE_FILES:
            if is_output(folder, name):
                (folder / name).unlink(missing_ok=True)
        return {}
    figure = sites_figure(reports)
    save_both(figure, folder, "report_sites")
    for kind, text in {"csv": csv_text, **({"tex": as_latex(tables)} if tables else {})}.items():
        with output(folder, f"report_sites.{kind}") as draft:
            draft.write_text(text, encoding="utf-8", newline="\n")
    return {"results by site": figure}
