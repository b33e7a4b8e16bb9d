"""The report by site as tables and figures. It says whether each natural client gains by taking part."""

from __future__ import annotations

import csv
import io
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING, TextIO, Unpack

import numpy as np
from matplotlib.figure import Figure

from fedsim.core.disk.outputs import is_output, output
from fedsim.core.errors import one_line
from fedsim.data.summary import counted
from fedsim.plots.fonts import families_for
from fedsim.plots.lines import Looks
from fedsim.plots.options import StyleOptions, check_style
from fedsim.plots.sites import SitePanel, site_figure
from fedsim.plots.style import OwnAxes, first_panel, titled
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.site_results import CHANCE, MOST_ROWS, Site, SiteResults, class_shares, site_rows
from fedsim.report.computed.site_statistics import FEWEST_UNITS, Gain
from fedsim.report.wording.opening import warning_notes
from fedsim.report.wording.overview import column_key
from fedsim.report.wording.sentences import named_few
from fedsim.report.wording.site_verdict import site_verdict
from fedsim.report.wording.tables import TextTable
from fedsim.report.writing.figures import save_both
from fedsim.report.writing.formats import all_digits, inert
from fedsim.report.writing.latex import as_latex
from fedsim.report.writing.terminal import print_verdict
from fedsim.runs.grouping.cases import study_name
from fedsim.runs.grouping.folds import fold_of
from fedsim.runs.grouping.group_list import notice_of
from fedsim.runs.grouping.paired import Estimate
from fedsim.runs.grouping.rounding import NONE
from fedsim.runs.own_rows import is_judged_on_other_sites
from fedsim.runs.provenance.loaded_data import compared_sha256

if TYPE_CHECKING:
    import pandas as pd

WORST = 10
"""The number of the worst sites in a table of their distribution."""

SITE_FILES = [f"report_sites.{kind}" for kind in ("png", "pdf", "csv", "tex")]

_MEANINGS = {
    "auc": "the area under the ROC curve, the probability that a positive example scores higher than a negative one",
    "c_index": "the concordance index, the share of comparable pairs in which the earlier event has the higher "
    "predicted risk",
}

_QUANTILES = {"lowest": 0, "10 %": 0.1, "25 %": 0.25, "median": 0.5, "75 %": 0.75, "90 %": 0.9, "highest": 1}

# The beginnings of the headings and columns that the summary looks for.
_BY_SITE = "by site"
_HELD_OUT = "held-out sites"
_GAIN_OF = "gain of "
_COULD_SHOW = "could show"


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
        """The mean gain over training alone, the sites that gain or lose, and what limits this answer."""
        return site_verdict(self.results)

    @cached_property
    def tables(self) -> list[TextTable]:
        """The tables with all groups."""
        return self._tables(self.results.methods)

    @property
    def short_tables(self) -> list[TextTable]:
        """The tables with the best method, the deployed ones and the references."""
        return self._tables([*dict.fromkeys([*self.results.methods[:1], *self.results.deployed])])

    def _tables(self, methods: Sequence[str]) -> list[TextTable]:
        results, tables = self.results, []
        labels = [label for label in results.groups if label in methods or label not in results.methods]
        rows = "its local test rows (problem.client_test)" if results.is_client_test else "its rows of the test set"
        if len(results.deployed) == len(results.groups):
            rows = f"its own {results.part} rows, measured at the site"
        kinds = (
            (results.clients, labels, f"{_BY_SITE}: final {results.name} of each site's model on {rows}"),
            (
                results.held_out,
                [label for label in labels if any(label in site.scores for site in results.held_out)],
                f"{_HELD_OUT}, which never trained: final {results.name} of the global model on their test rows",
            ),
        )
        for sites, shown, heading in kinds:
            if not (sites and shown):
                continue
            gaining = methods if results.alone and sites is results.clients else []
            notes = self._notes(bool(gaining)) if sites is results.clients else []
            if results.folds:
                heading += f", mean over {results.folds} folds and all seeds"
            else:
                heading += ", mean over seeds"
            if len(sites) > MOST_ROWS:
                tables.append(self._distribution(sites, shown, gaining, heading))
                sites = self._worst(sites, (*methods, *shown)[0], bool(gaining))
                heading = f"the {len(sites)} worst of these sites by {'gain' if gaining else results.name}"
                heading += f" of {(*methods, *shown)[0]}; report_sites.csv has all"
            tables.append(replace(self._table(sites, shown, gaining, heading), notes=notes))
        return tables

    def _worst(self, sites: Sequence[Site], label: str, by_gain: bool) -> list[Site]:
        results = self.results
        scores = [results.gain(site, label).value if by_gain else results.sign * site.value(label) for site in sites]
        return [sites[index] for index in np.argsort(scores, kind="stable")[:WORST]]  # NaN is last

    def _table(self, sites: Sequence[Site], labels: Sequence[str], gaining: Sequence[str], heading: str) -> TextTable:
        results = self.results
        # Each column begins with its head, and ends with its mean over the sites.
        names = ["site", *(site.name for site in sites), "mean"]
        columns = [
            *_describing_columns(results, sites, self._numbers),
            *_value_columns(results, sites, labels),
            *_gain_columns(results, sites, gaining),
            *_epsilon_columns(sites, labels, with_label=len(gaining) != 1),
        ]
        head, *rows = map(list, zip(names, *(each for each in columns if any(each[1:])), strict=True))
        return TextTable(heading, head, rows if gaining and sites is results.clients else rows[:-1])

    @cached_property
    def _numbers(self) -> dict[str, int]:
        """The number of each site by its name, if the figure needs numbers because no font has some name."""
        names = [site.name for site in (*self.results.clients, *self.results.held_out)]
        is_needed = len(names) <= MOST_ROWS and any(families_for(name) is None for name in names)
        return {name: number for number, name in enumerate(names, 1)} if is_needed else {}

    def _distribution(
        self, sites: Sequence[Site], labels: Sequence[str], gaining: Sequence[str], heading: str
    ) -> TextTable:
        lines = [(label, "", [site.value(label) for site in sites]) for label in labels]
        lines += [(_GAIN_OF + each, "+", [self.results.gain(site, each).value for site in sites]) for each in gaining]
        rows = []
        for name, sign, values in lines:
            if known := [each for each in values if not math.isnan(each)]:
                numbers = [np.mean(known), *np.quantile(known, list(_QUANTILES.values()))]
                rows.append([name, str(len(known)), *(self.results.text(float(each), sign) for each in numbers)])
        return TextTable(heading, ["over sites", "sites", "mean", *_QUANTILES], rows)

    def _notes(self, has_gains: bool) -> list[str]:
        results, notes = self.results, self._interval_notes() if has_gains else []
        if results.metric in _MEANINGS:
            notes.insert(0, f"{results.name}: {_MEANINGS[results.metric]}; 0.5 is chance, and 1 is perfect")
        if results.deployed:
            notes.append(
                f"the nodes of {named_few(results.deployed)} report these numbers without noise, outside any privacy "
                "guarantee; a site without a number has no test rows, or has not replied"
            )
        if not any(site.test_rows for site in results.clients):
            notes.append("the test set has no rows of these sites; set problem.client_test=0.2")
        folds_at = {
            site.name: min(len(folds) for seeds in site.scores.values() for folds in seeds.values())
            for site in results.clients
            if site.scores
        }
        if results.folds > 1:
            notes.append("test rows are summed over all folds; training rows are those of one fold")
        if short := [f"{name} ({count})" for name, count in folds_at.items() if count < results.folds]:
            notes.append(f"fewer than {results.folds} folds have a {results.metric} at {named_few(short)}")
        hashes = {(fold_of(runs[0]), compared_sha256(runs[0].manifest)) for runs in results.groups.values()}
        if len(hashes) > len({fold for fold, _ in hashes}):
            notes.append("the groups have different data, so their test rows may differ")
        return notes

    def _interval_notes(self) -> list[str]:
        results = self.results
        units = "groups" if any(site.test_units != site.test_rows for site in results.clients) else "rows"
        chance = "the test rows that each seed draws" if results.is_client_test else f"seeds and test {units}"
        notes = [
            f"gain: the improvement over {results.alone}, with its 95 % confidence interval. The intervals cover the "
            f"randomness of {chance}, and those of single sites have Holm's correction",
            "could show: the smallest true gain that the data would detect with 80 % power",
        ]
        if results.left_out:
            notes.append(f"the mean leaves out {named_few(results.left_out)}: too few test {units} for equal weight")
        if few := sum(site.test_units < FEWEST_UNITS for site in results.clients):
            notes.append(
                f"{counted(few, 'site')} with fewer than {FEWEST_UNITS} test {units}: too few for a confidence interval"
            )
        has_parts = any(
            len(score.without)
            for site in results.clients
            for folds in site.scores.get(results.alone or "", {}).values()
            for score in folds.values()
        )
        if not has_parts and not results.is_client_test:
            notes.append("these runs lack the data for each site's interval; run them again (tables with data.folds=5)")
        if results.sites_per_unit > 1.05:
            notes.append(
                "some groups (such as patients) have rows at several sites, which widens the interval of the mean; if "
                "different sites use the same IDs for different groups, add the site column to data.group"
            )
        return notes

    def figure(self, *, ax: OwnAxes = None, **style: Unpack[StyleOptions]) -> Figure:
        """Return the results and the gains of each site; of many sites their distribution."""
        check_style(style, StyleOptions.__annotations__)
        return sites_figure({"": self}, Looks(self.results.groups, style, first_panel(ax)), ax)

    def csv(self) -> str:
        """Return the text of ``report_sites.csv``."""
        rows, stream = site_rows(self.results), io.StringIO()
        writer = csv.DictWriter(stream, list({name: None for row in rows for name in row}), lineterminator="\n")
        writer.writeheader()
        texts = {str: inert, float: all_digits, bool: lambda each: str(each).lower()}
        writer.writerows({name: texts.get(type(each), str)(each) for name, each in row.items()} for row in rows)  # type: ignore[operator]
        return stream.getvalue()

    def print(self, file: TextIO, case: str = "", with_notes: bool = True) -> None:
        """Print the sentences, after the label of a ``case``, and the short tables."""
        file.write("\n")
        sentences = [f"{case}: {each}" if case else each for each in self.verdict]
        for at, table in enumerate(self.short_tables):
            shown = table if with_notes else replace(table, heading="", notes=())
            if at > 0:
                file.write("\n")
            print_verdict(() if at else sentences, shown, file, True)

    @property
    def _opening_tables(self) -> list[TextTable]:
        """The tables for the summary of a report. Of many sites they have only the distribution."""
        results, tables = self.results, []
        for table in self.short_tables:
            if table.heading.startswith((_BY_SITE, _HELD_OUT)):
                kept = [name != "classes" for name in table.columns]  # they take several lines for each site
                (first, *others), *rows = (list(compress(row, kept)) for row in (table.columns, *table.rows))
                tables.append(
                    TextTable("", ["held out" if table.heading.startswith(_HELD_OUT) else first, *others], rows)
                )
        columns = [name for table in tables for name in table.columns]
        legend = [f"By site: final {results.name} on its own {results.part} rows."]
        if any(name.startswith(_GAIN_OF) for name in columns):
            legend.append("Gain: over training alone (95 % confidence interval).")
        if results.deployed:
            legend.append("Sites report these numbers outside any privacy guarantee.")
        if results.clients and not any(site.test_rows for site in results.clients):
            legend.append("The sites have no test rows; set problem.client_test=0.2.")
        if _COULD_SHOW in columns:
            legend.append("Could show: the smallest gain that the data can detect.")
        return [*tables[:-1], *(replace(last, heading=" ".join(legend)) for last in tables[-1:])]

    def __repr__(self) -> str:
        self.print(stream := io.StringIO())
        return stream.getvalue().strip("\n")


def _describing_columns(results: SiteResults, sites: Sequence[Site], numbers: Mapping[str, int]) -> list[list[str]]:
    """Return the columns with each site's number in the figure, and with the size and the classes of its data."""
    columns = [
        ["no.", *(str(numbers.get(site.name, "")) for site in sites), ""],
        ["training rows", *(f"{np.mean(site.samples):.0f}" if site.samples else "" for site in sites), ""],
        ["classes", *(_shares_text(class_shares(results, site)) for site in sites), ""],
        [f"{results.part} rows", *(str(site.test_rows) for site in sites), ""],
    ]
    if any(site.test_units != site.test_rows for site in sites):
        columns.append(["test groups", *(str(site.test_units) for site in sites), ""])
    return columns


def _value_columns(results: SiteResults, sites: Sequence[Site], labels: Sequence[str]) -> list[list[str]]:
    """Return the columns with the metric of a constant answer, and of each group."""
    columns = []
    if results.metric not in CHANCE and any(site.constants for site in sites):
        columns.append(["constant", *(results.text(site.constant) for site in sites), ""])
    for label in labels:
        values = [*(site.value(label) for site in sites), results.mean(label, results.left_out)]
        columns.append([label, *map(results.text, values)])
    return columns


def _gain_columns(results: SiteResults, sites: Sequence[Site], labels: Sequence[str]) -> list[list[str]]:
    """Return two columns for each group: its gain over training alone, and the gain that the data could show."""
    columns = []
    for label in labels:
        gains = [*(results.gain(site, label) for site in sites), results.mean_gain(label)]
        columns.append([_GAIN_OF + label, *(_gain_text(results, gain) for gain in gains)])
        title = f"{_COULD_SHOW} for {label}" if len(labels) > 1 else _COULD_SHOW
        columns.append([title, *map(results.could_show, gains)])
    return columns


def _gain_text(results: SiteResults, gain: Gain) -> str:
    value, low, high = (results.text(each, "+") for each in gain[:3])
    return value if low == NONE else f"{value} ({low} to {high})"


def _epsilon_columns(sites: Sequence[Site], labels: Sequence[str], with_label: bool) -> list[list[str]]:
    columns = []
    for label in labels:
        epsilons = (f"{site.epsilons[label]:.4g}" if label in site.epsilons else "" for site in sites)
        columns.append([f"epsilon of {label}" if with_label else "epsilon", *epsilons, ""])
    return columns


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
        label: f"{label}: {comparison.target.name} is that of each site's model on the test rows of all sites, which "
        f"does not show whether a site gains; {remedy}"
        for label, runs in comparison.groups.items()
        if is_judged_on_other_sites(runs, comparison.target.metric)
    }


def with_own_rows(table: TextTable, sites: SiteReport | None, notes: Mapping[str, str]) -> TextTable:
    """Return the short table of groups with their mean on the sites' own rows, in place of the numbers of ``notes``."""
    if sites is None or not notes:
        return replace(table, notes=[*table.notes, *notes.values()])
    kept = [column_key(name) in ("group", "place") for name in table.columns]
    rows = [
        [
            *(text if row[0] not in notes or keep or not text else NONE for text, keep in zip(row, kept, strict=True)),
            sites.results.text(sites.results.mean(row[0])),
        ]
        for row in table.rows
    ]
    heading = f"{table.heading} Own rows: final {sites.results.name} on each site's own test rows, mean over sites."
    return TextTable(heading, [*table.columns, "own rows"], rows, table.notes)


def with_findings(tables: Sequence[TextTable], findings: Sequence[str]) -> list[TextTable]:
    """Return tables of which the first has the findings of the data check as notes. LaTeX prints no other warnings."""
    lines = warning_notes(findings)
    return [replace(table, notes=[*table.notes, *lines]) if not at else table for at, table in enumerate(tables)]


def sites_figure(reports: Mapping[str, SiteReport], looks: Looks, ax: OwnAxes = None) -> Figure:
    """Return a row of panels for each report, by its title."""
    panels = []
    for title, report in reports.items():
        results = report.results
        sites = [*results.clients, *results.held_out]
        if len(sites) > MOST_ROWS:
            sites = list(results.clients or results.held_out)
        is_distribution, numbers = len(sites) > MOST_ROWS, report._numbers
        names = [
            f"{f'no. {numbers[site.name]}' if numbers and not families_for(site.name) else site.name} "
            f"({site.test_rows}{'' if site.samples else ', held out'})"
            for site in sites
        ]
        values = {label: [site.value(label) for site in sites] for label in results.groups}
        gains = {label: [results.gain(site, label) for site in sites] for label in results.methods if results.alone}
        if gains and not is_distribution:
            names.append("mean over sites")
            values = {label: [*own, results.mean(label, results.left_out)] for label, own in values.items()}
            gains = {label: [*own, results.mean_gain(label)] for label, own in gains.items()}
        estimates = {label: [Estimate(*each[:3]) for each in own] for label, own in gains.items()}
        panels.append(SitePanel(title, results.name, results.groups, names, values, estimates, is_distribution))
    return site_figure(panels, looks, ax)


def write_sites(
    folder: Path, reports: Mapping[str, SiteReport], csv_text: str, tables: Sequence[TextTable], looks: Looks
) -> dict[str, Figure]:
    """Write ``SITE_FILES``, the LaTeX only if there are ``tables``, and return the figure by its name.

    Without reports, the files of an earlier report are deleted.
    """
    if not reports:
        for name in SITE_FILES:
            if is_output(folder, name):
                (folder / name).unlink(missing_ok=True)
        return {}
    notice = notice_of(each.results.groups for each in reports.values())
    figure = titled(sites_figure(reports, looks), notice)
    findings = list(dict.fromkeys(line for each in reports.values() for line in each.results.findings))
    save_both(figure, folder, "report_sites", " | ".join(f"Warning: {one_line(line)}" for line in findings))
    study = study_name(each.results.groups for each in reports.values())
    contents = {"csv": csv_text}
    if tables:
        contents["tex"] = as_latex(with_findings(tables, findings), (), study, "sites", notice)
    for kind, text in contents.items():
        with output(folder, f"report_sites.{kind}") as draft:
            draft.write_text(text, encoding="utf-8", newline="\n")
    return {"results by site": figure}
