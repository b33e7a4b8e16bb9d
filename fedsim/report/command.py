"""The command ``fedsim report``."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, Unpack

from fedsim.core.checks import check_choice, check_optional_int
from fedsim.core.disk.outputs import check_outputs, is_output
from fedsim.core.errors import ConfigError
from fedsim.core.messages.terminal import print_wrapped
from fedsim.core.messages.warning_kinds import WithTopics
from fedsim.plots.options import CommandOptions, figure_options
from fedsim.report.base import TABLE_FILE, BaseReport, file_names
from fedsim.report.computed.late import check_late_share
from fedsim.report.earlier_table import older_table
from fedsim.report.making import make_report
from fedsim.report.result import Report
from fedsim.report.results_table import STD_FILES, ResultsTable
from fedsim.report.scenarios import study_figure
from fedsim.report.wording.tables import TextTable
from fedsim.report.writing.figures import FIGURE_FILES
from fedsim.report.writing.formats import FORMATS
from fedsim.report.writing.terminal import printable
from fedsim.report.writing.warning_lines import printed_at_the_end
from fedsim.runs import print_warning
from fedsim.runs.grouping.cases import LATE_SHARE
from fedsim.runs.grouping.groups import Groups, Labels, as_groups, common_folder, prefer_finished
from fedsim.runs.grouping.listed_cases import has_scenarios
from fedsim.runs.grouping.stored_study import only_study
from fedsim.runs.loading import Warn


class _Delivery(NamedTuple):
    """Where and how a report is written; see the arguments of :func:`main`."""

    folder: Path | None
    format: str | None
    html: bool
    overwrite: bool


def main(
    directories: Sequence[str],
    *,
    format: str | None = None,
    out: str | None = None,
    target: float | Sequence[float] | None = None,
    metric: str | None = None,
    baseline: str | None = None,
    html: bool = False,
    overwrite: bool = False,
    better: str | None = None,
    labels: Labels | None = None,
    best: Sequence[str] | None = None,
    by: str | None = None,
    in_a_row: int | None = None,
    table: bool = False,
    columns: str | None = None,
    value: str | None = None,
    allow_changes: bool = False,
    late_share: float | str | None = None,
    **options: Unpack[CommandOptions],
) -> int:
    """Print the verdict on the runs in ``directories``, and write it to files with all tables and a figure.

    Args:
        directories: run directories, or folders with runs.
        format: print all tables instead, as ``rich``, ``markdown``, ``csv`` or ``latex``, which also writes
            ``report.tex``.
        out: folder for the files; default: the folder that contains the runs. If there is no such folder, no files are
            written.
        target, metric, baseline, better, labels, in_a_row, allow_changes, late_share: see
            :func:`~fedsim.report.make_report`.
        html: whether to write ``report.html``, too, a page with all tables and figures.
        overwrite: also replace files that the user has written or changed. Reports of fedsim are always replaced.
        best: tuned settings, such as ``local.lr``. Only the groups with their best values are reported.
        by: what ``best`` goes by, see :data:`~fedsim.report.computed.choice.CRITERIA`; default: ``speed`` with a
            target, otherwise ``final``.
        table: print :meth:`Report.table` below the verdict, and write it. Its ``columns`` and ``value`` imply this.
        options: the band, limits and scales of the axes, and the looks of methods.

    Returns:
        The exit status 0.

    Raises:
        ConfigError: if an argument is wrong, there are no runs, or a file may not be replaced.
        FedsimError: if a file cannot be written.
    """
    if format is not None:
        check_choice("format", format, FORMATS)
    check_optional_int("in_a_row", in_a_row, minimum=1)
    share = None if late_share is None else check_late_share(late_share)
    drawn: dict[str, Any] = dict(figure_options(options))
    if by is not None and not best:
        raise ConfigError(f"by={by}: has no effect without --best; add --best local.lr, or leave it out")
    output = _Delivery(common_folder(directories) if out is None else Path(out), format, html, overwrite)
    _check_output(output, directories)
    study = only_study(directories)
    is_whole_study = bool(study and study.cases) and not best

    has_table = table or (columns, value) != (None, None)
    with printed_at_the_end(output.folder and output.folder / "report.md") as warnings:
        warn = WithTopics(warnings.append)
        groups: Groups = {}
        tried: list[TextTable] = []
        if best:
            groups, tried = _best(directories, best, warn, by, metric, better, target, in_a_row, allow_changes, share)
        report = make_report(
            groups or directories, target=target, metric=metric, baseline=baseline, better=better, labels=labels,
            warn=warn, warnings=warnings, extra_tables=tried, in_a_row=in_a_row, allow_changes=allow_changes,
            late_share=share,
        )  # fmt: skip
        if has_table:
            show_table(report, report.table(columns, value=value), format, output.folder, overwrite)
        else:
            if report._notice and format in ("csv", "latex"):  # these cannot begin with a sentence
                print_warning(report._notice)
            report.print(format)
    _write_and_announce(report, output, drawn, is_whole_study, has_table)
    return 0


def _check_output(output: _Delivery, directories: Sequence[str]) -> None:
    """Check that the files of the report may be written, before any run is read."""
    if output.folder is None:
        if output.html:
            raise ConfigError("html: the runs have no common folder; name a folder for the page with --out")
        return
    check_outputs(output.folder, file_names(output.html, output.format == "latex"), output.overwrite)
    if has_scenarios(directories):
        check_outputs(output.folder, FIGURE_FILES, output.overwrite)


def _best(
    directories: Sequence[str], keys: Sequence[str], warn: Warn, by: str | None, metric: str | None,
    better: str | None, target: float | Sequence[float] | None, in_a_row: int | None, allow_changes: bool,
    late_share: float | None,
) -> tuple[Groups, list[TextTable]]:  # fmt: skip
    """Return the groups with the best values of some settings, and the table of all that were tried."""
    if has_scenarios(directories):
        raise ConfigError(f"best={keys[0]}: the study has chosen its settings in each scenario; leave it out")
    if study := only_study(directories):
        for line in study.record.warnings:
            warn(line)
    groups = as_groups(directories, warn, allow_changes=allow_changes)

    from fedsim.report.choosing import keep_best  # imports torch, which takes seconds
    from fedsim.report.computed.choice import criterion_for
    from fedsim.report.wording.tried import choice_table

    runs = [run for each in prefer_finished(groups).values() for run in each]
    level = target[0] if isinstance(target, Sequence) else target
    criterion = criterion_for(runs, by, metric, better, level, warn, in_a_row or 1, late_share=late_share or LATE_SHARE)
    kept, choices = keep_best(groups, ",".join(keys).split(","), criterion, warn)
    return kept, [choice_table(choices)] if choices else []


def _write_and_announce(
    report: Report, output: _Delivery, drawn: dict[str, Any], is_study: bool, has_table: bool
) -> None:
    """Write the files of a report if there is a folder, and print their names."""
    folder, format, html, overwrite = output
    if folder is None:
        message = "no figure: the runs have no common folder; name a folder with --out"
    else:
        if is_study:
            drawn = study_figure(report, report._with_stated(drawn))
        message = _write(report, folder, html, format == "latex" and not has_table, overwrite, drawn)
        if has_table:
            message += f"\n{table_files(folder)}"
        else:
            message += older_table(folder)
    # With the formats for other programs, standard output contains only the tables.
    print_wrapped(printable(message), file=sys.stdout if format in (None, "rich") else sys.stderr)


def show_table(
    report: BaseReport, table: ResultsTable, format: str | None, folder: Path | None, overwrite: bool
) -> None:
    """Write the table with standard deviations if there is a folder, and print it with the verdict of its report."""
    if folder is not None:
        table.write(folder, overwrite=overwrite)
    if format in (None, "rich"):
        report._print_summary(table)
        return
    print_wrapped(printable(" ".join(report.verdict)), file=sys.stderr)  # programs read standard output
    sys.stdout.write(printable(table.text(format)))


def table_files(folder: Path) -> str:
    """Return the line that names the files of :func:`show_table`."""
    return f"table: {folder / STD_FILES['latex']} (also .md, .csv)"


def _write(report: Report, folder: Path, html: bool, latex: bool, overwrite: bool, drawn: dict[str, Any]) -> str:
    """Write the files of a report, and return the lines that name them."""
    # The page and the tables of an earlier report would contradict the new figure.
    html = html or is_output(folder, "report.html")
    latex = latex or (is_output(folder, "report.tex") and is_output(folder, TABLE_FILE))
    report.write(folder, html=html, latex=latex, overwrite=overwrite, **drawn)
    page = f"page: {folder / 'report.html'}\n" if html else ""
    tables = ", report.tex, report_table.tex" if latex else ""
    return f"{page}report: {folder / 'report.md'} (also report.png, report.pdf, report.csv{tables})"


def parse_levels(texts: Sequence[str] | None) -> list[float] | None:
    """Convert the values of the option ``--target``, such as ``["0.6", "0.7"]`` or ``["0.6,0.7"]``, to numbers.

    Raises:
        ConfigError: if a value is not a number.
    """
    if not texts:
        return None
    levels: list[float] = []
    for word in ",".join(texts).split(","):
        try:
            levels.append(float(word))
        except ValueError:
            raise ConfigError(f"target={word}: must be a number, or several with commas between them") from None
    return list(dict.fromkeys(levels))
