"""The command ``fedsim plot``: the figures of :mod:`fedsim.plots`, and those that need the statistics of a report."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Unpack

from matplotlib.figure import Figure

from fedsim import plots
from fedsim.core.checks import check_choice, check_number
from fedsim.core.errors import ConfigError
from fedsim.plots.command import write_figure
from fedsim.plots.options import CommandOptions, figure_options, set_limits, style_of
from fedsim.plots.style import titled
from fedsim.report.command import parse_levels
from fedsim.report.making import make_report
from fedsim.report.writing.figures import FIGURES, RATIOS
from fedsim.runs.grouping.groups import Labels


def main(
    name: str,
    directories: Sequence[str],
    *,
    out: str | None = None,
    metric: str | None = None,
    x: str | None = None,
    width: float | None = None,
    overwrite: bool = False,
    labels: Labels | None = None,
    target: str | None = None,
    baseline: str | None = None,
    late_share: str | None = None,
    **options: Unpack[CommandOptions],
) -> int:
    """Draw a figure as :func:`fedsim.plots.main` does. ``target`` and ``baseline`` are for the ratios.

    ``late_share`` is for the figures that need a report.
    """
    check_choice("plot", name, [*plots.FIGURES, *FIGURES])
    unused = {} if name == RATIOS else {"target": target, "baseline": baseline}
    if name not in FIGURES:
        unused["late_share"] = late_share
    given = figure_options(options)
    style = style_of(given)
    if name in FIGURES:
        limit = "xlim" if name == RATIOS else "ylim"
        unused |= {"x": x} | {key: str(value) for key, value in given.items() if key not in (limit, *style)}
        if name != RATIOS and "band" in unused:
            check_choice("band", unused.pop("band"), ("interval", "std"))
    for key, value in unused.items():
        if value is not None:
            raise ConfigError(f"{key}={value}: has no effect on the figure {name}; leave it out")
    if name not in FIGURES:
        return plots.main(
            name, directories, out=out, metric=metric, x=x, width=width, overwrite=overwrite, labels=labels, **options
        )
    if width is not None:
        check_number("width", width, minimum=3, maximum=30)
    levels = parse_levels(None if target is None else [target])
    if levels and len(levels) > 1:
        raise ConfigError(f"target={target}: must be one level; draw a figure for each")

    def draw() -> Figure:
        report = make_report(
            directories, target=levels, metric=metric, baseline=baseline, labels=labels, late_share=late_share
        )
        figure = FIGURES[name](report._outcomes, width, report._panels_and_options(None, None, given)[1])
        for ax in figure.axes:
            set_limits(ax, options)
        return titled(figure, report._notice)

    return write_figure(name, directories, out, overwrite, draw)
