"""The command ``fedsim report``."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from matplotlib.figure import Figure

from fedsim import plots
from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.core.outputs import check_outputs, output
from fedsim.plots.style import save
from fedsim.report.comparison import (
    Comparison,
    Target,
    check_level,
    choose_target,
    compare,
    find_baselines,
    reversed_metrics,
    unequal_conditions,
)
from fedsim.report.formats import as_csv, as_markdown, print_rich, printable
from fedsim.report.page import as_page
from fedsim.report.tables import text_tables
from fedsim.runs import print_warning
from fedsim.runs.groups import (
    Groups,
    as_groups,
    common_folder,
    prefer_evaluated,
    prefer_finished,
)
from fedsim.runs.loading import Warn

FORMATS = ("rich", "markdown", "csv")


def main(
    directories: Sequence[str],
    *,
    format: str = "rich",
    out: str | None = None,
    target: float | Sequence[float] | None = None,
    metric: str | None = None,
    baseline: str | None = None,
    html: bool = False,
    overwrite: bool = False,
    better: str | None = None,
) -> int:
    """Print tables of the runs in ``directories``, and write them to files together with a figure.

    Args:
        directories: run directories, or folders with runs.
        format: ``rich``, ``markdown`` or ``csv``.
        out: folder for the files; default: the folder that contains the runs. If there is no such folder, no files are
            written.
        target: level of the metric that groups should reach, or several levels; default: see :func:`choose_target`.
        metric: column to compare; default: see :func:`choose_target`.
        baseline: label of a group, or name of a strategy, from which differences are computed; default: none.
        html: whether to write ``report.html``, too, a page with all tables and figures.
        overwrite: also replace files that the user has written or changed. Reports of fedsim are always replaced.
        better: ``larger`` or ``smaller``, the better values of the metric; default: see :func:`choose_target`.

    Returns:
        The exit status 0.

    Raises:
        ConfigError: if an argument is wrong, there are no runs, or a file may not be replaced.
        FedsimError: if a file cannot be written.
    """
    check_choice("format", format, FORMATS)
    folder = common_folder(directories) if out is None else Path(out)
    if html and folder is None:
        raise ConfigError("html: the runs have no common folder; name a folder for the page with --out")
    if folder is not None:
        kinds = ["png", "pdf", "csv", "md", *(["html"] if html else [])]
        check_outputs(folder, [f"report.{kind}" for kind in kinds], overwrite)
    warnings: list[str] = []

    def warn(line: str) -> None:
        warnings.append(line)
        print_warning(line)

    groups = as_groups(directories, warn)
    complete = prefer_finished(groups)
    levels = target if isinstance(target, Sequence) else [] if target is None else [target]
    targets = _targets(complete, metric, levels, better, warn)
    for line in unequal_conditions(complete):
        warn(line)
    for label, runs in groups.items():
        for run in runs:
            # Later formats store the directions that a problem has stated.
            if run.manifest.get("format", 1) in (0, 1) and (names := reversed_metrics(run)):
                warn(
                    f"group {label}, seed {run.seed}: an earlier fedsim took the direction of {', '.join(names)} the "
                    "wrong way round, so the run's target and its columns *_worst are wrong; run it again"
                )
    baselines = {} if baseline is None else find_baselines(complete, baseline, warn)
    comparison = compare(groups, targets, baselines)
    for label, by_seed in comparison.diverged.items():
        seeds = "; ".join(f"seed {seed}: {how}" for seed, how in by_seed.items())
        noise = "its noise by a smaller privacy.clip, or " if label in comparison.guarantees else ""
        warn(f"group {label}: diverged ({seeds}); lower {noise}its learning rate, such as local.lr")
    tables = text_tables(comparison)
    texts = {"csv": as_csv(comparison), "md": as_markdown(tables)}
    if format == "rich":
        print_rich(tables)
    else:
        sys.stdout.write(printable(texts["csv" if format == "csv" else "md"]))
    if folder is None:
        message = "no figure: the runs have no common folder; name a folder with --out"
    else:
        figure = _overview(comparison, warn)
        save(figure, folder, "report.png")
        save(figure, folder, "report.pdf")
        message = f"figure: {folder / 'report.png'} (also report.pdf, report.csv, report.md)"
        if html:
            texts["html"] = as_page(comparison, tables, warnings, figure)
            message = f"page: {folder / 'report.html'}\n{message}"
        for kind, text in texts.items():
            with output(folder, f"report.{kind}") as draft:
                draft.write_text(text, encoding="utf-8", newline="\n")
    # With the formats for other programs, standard output contains only the tables.
    print(printable(message), file=sys.stdout if format == "rich" else sys.stderr)
    return 0


def _targets(
    groups: Groups, metric: str | None, levels: Sequence[float], better: str | None, warn: Warn
) -> list[Target]:
    """Return a target for each level. Without levels, return the target that :func:`choose_target` chooses."""
    first = choose_target(groups, metric=metric, level=levels[0] if levels else None, better=better, warn=warn)
    return [first, *(replace(first, level=check_level(groups, first.metric, level)) for level in levels[1:])]


def _overview(comparison: Comparison, warn: Warn) -> Figure:
    """Return the figure of the report: the metric against time and traffic, with lines at the targets."""
    target = comparison.target
    levels = [each.level for each in comparison.targets if each.level is not None]
    groups = prefer_evaluated(comparison.groups, warn, target.metric)
    groups = {f"{label} (diverged)" if label in comparison.diverged else label: runs for label, runs in groups.items()}
    return plots.overview(groups, target.metric, targets=levels, target_metric=target.selection_column)


def parse_levels(texts: Sequence[str] | None) -> list[float] | None:
    """Convert the values of the option ``--target``, such as ``["0.6", "0.7"]`` or ``["0.6,0.7"]``, to numbers.

    Raises:
        ConfigError: if a value is not a number.
    """
    levels: list[float] = []
    for word in ",".join(texts).split(",") if texts else ():
        try:
            levels.append(float(word))
        except ValueError:
            raise ConfigError(f"target={word}: must be a number, or several with commas between them") from None
    return list(dict.fromkeys(levels)) or None
