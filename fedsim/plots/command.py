"""The command ``fedsim plot``, and the table of its figures."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Unpack

from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from fedsim.core.checks import check_choice, check_number
from fedsim.core.disk.outputs import check_outputs
from fedsim.core.errors import ConfigError, FedsimError, error_text
from fedsim.core.messages.terminal import print_wrapped
from fedsim.plots.calibration import calibration
from fedsim.plots.client_curves import chosen_metric, client_legend, client_metrics
from fedsim.plots.clients import distinct_partitions, participation, partition, topology
from fedsim.plots.curves import (
    XAxis,
    consensus,
    draw_curves,
    metric_against_bytes,
    metric_against_computation,
    metric_against_rounds,
    metric_against_time,
    metric_against_updates,
)
from fedsim.plots.distributions import client_accuracy, staleness
from fedsim.plots.event_values import draw_events, events
from fedsim.plots.legends import add_legend, explain, explain_lines
from fedsim.plots.lines import Looks
from fedsim.plots.options import (
    CommandOptions,
    CurveOptions,
    FigureOptions,
    StyleOptions,
    check_figure_options,
    figure_options,
    set_limits,
    style_of,
)
from fedsim.plots.panels import case_curves, case_looks, data_of
from fedsim.plots.single_run import with_lowest_seed
from fedsim.plots.style import (
    COLUMN,
    FORMATS,
    figure_of,
    format_logarithmic_ticks,
    new_figure,
    prepare_for_colorbars,
    save,
    share_y,
    title_size,
    titled,
)
from fedsim.plots.text import CHARACTERS_PER_INCH, literal, wrapped
from fedsim.plots.theme import magnification, setting
from fedsim.plots.timeline import client_timeline, draw_timeline, timeline_legend
from fedsim.runs.grouping.group_list import notice_of
from fedsim.runs.grouping.groups import (
    Groups,
    Labels,
    as_groups,
    common_folder,
    prefer_evaluated,
    prefer_finished,
    relabelled,
    without_references,
)
from fedsim.runs.grouping.listed_cases import has_scenarios, listed_cases


@dataclass(frozen=True)
class FigureType:
    """A figure that ``fedsim plot`` can draw.

    Attributes:
        draw: a function that draws the figure on axes.
        about: one line for the help text.
        one_group: whether ``draw`` can show only one group. The figure then has a panel for each group.
        takes_metric: whether the user can choose the metric.
        needs_clients: whether the figure needs the table ``clients``, which exists when a run is finished.
        height: height of a panel that is as wide as a column of a paper (inches).
        minimum_width: minimum width of a panel (inches).
        legend: for a figure with a panel for each group: returns the entries of the legend, given the panels. None for
            no legend.
        x: for curves of a metric, the column on the x axis.
        options: names of the :class:`~fedsim.plots.CurveOptions` that the figure takes.
    """

    draw: Callable[..., Axes]
    about: str
    one_group: bool = False
    takes_metric: bool = False
    needs_clients: bool = False
    height: float = 2.2
    minimum_width: float = 1.6
    legend: Callable[[Iterable[Axes]], Sequence[Artist]] | None = None
    x: XAxis | None = None
    options: Sequence[str] = ()


def _curves(draw: Callable[..., Axes], about: str, x: XAxis, takes_metric: bool = True) -> FigureType:
    return FigureType(draw, about, takes_metric=takes_metric, x=x, options=tuple(CurveOptions.__annotations__))


LIMITS = ("xlim", "ylim")

FIGURES: dict[str, FigureType] = {
    "time": _curves(metric_against_time, "a metric against virtual time", "time"),
    "rounds": _curves(metric_against_rounds, "a metric against rounds", "round"),
    "updates": _curves(metric_against_updates, "a metric against updates received", "updates"),
    "bytes": _curves(metric_against_bytes, "a metric against traffic, up plus down", "bytes"),
    "computation": _curves(metric_against_computation, "a metric against the clients' computation", "computation"),
    "staleness": FigureType(staleness, "staleness of the applied updates", options=LIMITS),
    "events": FigureType(
        events, "a column of the events against time or another column", options=(*LIMITS, "xscale", "yscale")
    ),
    "timeline": FigureType(
        client_timeline,
        "tasks of each client and versions of the model over time",
        one_group=True,
        height=3,
        minimum_width=2.6,
        legend=timeline_legend,
        options=("xlim",),
    ),
    "participation": FigureType(
        participation, "updates applied from each client over time", one_group=True, needs_clients=True
    ),
    "partition": FigureType(
        partition, "training examples of each class at each client", one_group=True, needs_clients=True
    ),
    "client_accuracy": FigureType(
        client_accuracy,
        "final accuracy on held-out examples of clients",
        takes_metric=True,
        needs_clients=True,
        options=LIMITS,
    ),
    "client_metrics": FigureType(
        client_metrics,
        "a metric of each client against rounds (client_eval_every=5)",
        one_group=True,
        takes_metric=True,
        height=2.4,
        minimum_width=2.2,
        options=LIMITS,
    ),
    "calibration": FigureType(calibration, "observed share against predicted probability", height=3, options=LIMITS),
    "consensus": _curves(consensus, "distance of the peers' models from their mean", "time", takes_metric=False),
    "topology": FigureType(topology, "messages between peers", one_group=True, needs_clients=True, height=2.6),
}
"""The figures of ``fedsim plot``, by name."""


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
    **options: Unpack[CommandOptions],
) -> int:
    """Draw a figure of the runs in ``directories`` and write it to files.

    Args:
        name: key of ``FIGURES``.
        directories: run directories, or folders with runs.
        out: file that ends with .png, .pdf or .svg; default: ``figures/NAME.png`` and ``figures/NAME.pdf`` in the
            folder of the runs.
        metric: column to draw, for figures of a metric and for ``events``.
        x: for ``events``, the column on the x axis.
        width: width of the figure in inches; default: a column of a paper. The curves of a study with scenarios have
            a panel for each, and the width of a page.
        overwrite: also replace files that the user has written or changed. Figures of fedsim are always replaced.
        labels: new labels of groups.
        options: the band, limits and scales of the axes, and the looks of methods.

    Returns:
        The exit status 0.

    Raises:
        ConfigError: if an argument is wrong, the runs have no data for the figure, or a file may not be replaced.
        FedsimError: if the figure cannot be written.
    """
    check_choice("plot", name, FIGURES)
    if width is not None:
        check_number("width", width, minimum=1.5, maximum=30)
    kind = FIGURES[name]
    if metric is not None and not kind.takes_metric and kind.draw is not events:
        raise ConfigError(f"metric={metric}: the figure {name} does not show a metric; leave it out")
    if x is not None and kind.draw is not events:
        raise ConfigError(f"x={x}: has no effect on the figure {name}, only on events; leave it out")
    given = figure_options(options)
    _check_options(name, given)

    def figure() -> Figure:
        if kind.x and kind.takes_metric and has_scenarios(directories):
            cases = [
                replace(each, metric=metric or each.metric, targets=()) for each in listed_cases(directories, labels)
            ]
            if cases:
                stated: Any = {key: each for key, each in cases[0].figure.items() if key == "band"} | dict(given)
                _check_options(name, stated)
                curves = case_curves(cases, [kind.x], stated, case_looks(cases, given), width)
                return titled(curves, notice_of(each.groups for each in cases))
        groups = relabelled(as_groups(directories, unfinished=not kind.needs_clients), labels)
        return titled(draw(name, groups, metric=metric, x=x, width=width, **given), notice_of([groups]))

    return write_figure(name, directories, out, overwrite, figure)


def write_figure(
    name: str, directories: Sequence[str], out: str | None, overwrite: bool, make: Callable[[], Figure]
) -> int:
    """Check the place for a figure, and then ``make`` and write it; other arguments and result as for :func:`main`."""
    if out is not None and Path(out).suffix.lower().lstrip(".") not in FORMATS:
        raise ConfigError(f"out={out}: must end with .png, .pdf or .svg")
    folder = common_folder(directories) if out is None else Path(out).parent
    if folder is None:
        raise ConfigError("out: the runs have no common folder; name a file for the figure with --out")
    names = [f"figures/{name}.png", f"figures/{name}.pdf"] if out is None else [Path(out).name]
    check_outputs(folder, names, overwrite)
    figure = make()
    for each in names:
        save(figure, folder, each)
    print_wrapped(f"figure: {' '.join(str(folder / each) for each in names)}")
    return 0


def _check_options(name: str, options: Mapping[str, Any]) -> None:
    check_figure_options(options)
    kind = FIGURES[name]
    style = ("labels", "order", "legend") if kind.one_group else StyleOptions.__annotations__
    for key, value in options.items():
        if value is not None and key not in (*kind.options, *style):
            raise ConfigError(f"{key}={value}: has no effect on the figure {name}; leave it out")


def draw(
    name: str,
    groups: Groups,
    *,
    metric: str | None = None,
    x: str | None = None,
    width: float | None = None,
    **options: Unpack[FigureOptions],
) -> Figure:
    """Return a figure of several groups.

    Args:
        name: key of ``FIGURES``.
        groups: runs by label.
        metric: column to draw, for figures of a metric and for ``events``.
        x: for ``events``, the column on the x axis.
        width: width of the figure in inches; default: a column of a paper.
        options: the band, limits and scales of the axes, and the looks of methods.

    Raises:
        ConfigError: if the runs have no data for the figure, or it does not take an option.
    """
    _check_options(name, options)
    looks = Looks(groups, options)
    kind, groups = FIGURES[name], looks.select(groups)
    own_width, own_height = setting("figure.figsize", (COLUMN * magnification(), None))
    height, width = None if width else own_height, (width or own_width) / magnification()
    if kind.needs_clients:
        groups = prefer_finished(groups)
    elif kind.takes_metric:
        groups = prefer_evaluated(groups)
    if name in ("consensus", "topology"):  # in a comparison with methods that have a server, only the peers are drawn
        groups = {label: runs for label, runs in groups.items() if runs[0].has_metric("consensus")} or groups
    if kind.draw is client_metrics:
        return _figure_of_clients(kind, groups, metric, looks, width, options)
    if kind.one_group:
        return _figure_of_groups(kind, without_references(groups), looks, width, options)
    height = height / magnification() if height else kind.height if width <= 5.5 else 0.4 * width
    ax = new_figure(width, height).subplots()
    with _readable_records(groups):
        if kind.x is not None:
            groups = prefer_evaluated(groups)
            note = draw_curves(ax, groups, kind.x, metric if kind.takes_metric else name, options, looks=looks)
            explain_lines(ax, groups, looks, note, True)
        elif kind.draw is events:
            _draw_events(ax, groups, metric, x or "time", looks, options)
        else:
            chosen = {} if metric is None else {"metric": metric}
            style = {**looks.options, "legend": None} if style_of(options) else {}
            kind.draw(groups, ax, **chosen, **style)
            lines = ax.get_legend_handles_labels()[0]
            explain(ax, lines if len(lines) > 1 or looks.legend else [], "", True, looks.legend)
            set_limits(ax, options)
    return figure_of(ax)


def _draw_events(ax: Axes, groups: Groups, metric: str | None, x: str, looks: Looks, options: CurveOptions) -> None:
    ax.set(xscale=options.get("xscale") or "linear", yscale=options.get("yscale") or "linear")
    draw_events(ax, groups, metric, x, looks, is_new=True)
    set_limits(ax, options)
    format_logarithmic_ticks(ax)


def _figure_of_groups(kind: FigureType, groups: Groups, looks: Looks, width: float, options: CurveOptions) -> Figure:
    """Return a figure with a panel for each group, and its legend."""
    with _readable_records(groups):
        if kind.draw is partition:
            groups = distinct_partitions(groups)
        figure, panels = _figure_with_panels(kind, groups, looks, width, options)
    if kind.legend is not None and looks.legend is not False:
        add_legend(figure, kind.legend(panels))
    return figure


def _figure_of_clients(
    kind: FigureType, groups: Groups, metric: str | None, looks: Looks, width: float, options: CurveOptions
) -> Figure:
    """Return the clients' curves, with one metric for all groups and references, and one y axis for each data set."""
    with _readable_records(groups):
        metric = chosen_metric(with_lowest_seed(next(iter(groups.values()))), metric)
        kind = replace(kind, draw=partial(client_metrics, metric=metric))
        figure, panels = _figure_with_panels(kind, groups, looks, width, options)
    data = [data_of([runs]) for runs in groups.values()]
    for each in set(data):
        share_y([panel for panel, its in zip(panels, data, strict=True) if its == each], link=False)
    for panel in panels:
        set_limits(panel, options)
    if looks.legend is not False:
        add_legend(figure, client_legend(panels))
    return figure


def _figure_with_panels(
    kind: FigureType, groups: Groups, looks: Looks, width: float, options: CurveOptions
) -> tuple[Figure, Sequence[Axes]]:
    """Return a figure with a panel for each group, and the panels, without a legend."""
    columns = _columns_of_panels(kind, groups, width)
    rows = math.ceil(len(groups) / columns)
    titles = [looks.texts.get(label) or literal(label) if len(groups) > 1 else "" for label in groups]
    titles = [wrapped(title, _title_width(width / columns)) for title in titles]
    title_height = 0.14 * max(title.count("\n") for title in titles)  # of the second and further lines
    panel_height = kind.height * (1 if columns == 1 else 0.75)  # narrow panels are lower
    figure = new_figure(width, (panel_height + title_height) * rows)
    if kind.draw in (participation, partition):
        prepare_for_colorbars(figure)
    cells = figure.subplots(rows, columns, squeeze=False).flat
    panels = list(cells[: len(groups)])
    for cell in cells[len(groups) :]:
        cell.remove()
    for number, (panel, label, title) in enumerate(zip(panels, groups, titles, strict=True)):
        if kind.draw is client_timeline:  # each panel shows another part of its run, and all share a legend
            note = draw_timeline(panel, with_lowest_seed(groups[label]), options.get("xlim"))
            explain(panel, [], note, False, looks.legend)
        else:
            kind.draw({label: groups[label]}, panel)
        panel.set_title(title, fontsize=title_size())
        # All panels have the same kinds of axes, so labels are only needed at the edges of the figure.
        if number % columns:
            panel.set_ylabel("")
        if number + columns < len(groups):
            panel.set_xlabel("")
        is_rightmost = number % columns == columns - 1 or number == len(groups) - 1
        for image in panel.images:
            if image.colorbar is not None and not is_rightmost:
                image.colorbar.set_label("")
    return figure, panels


def _columns_of_panels(kind: FigureType, groups: Groups, width: float) -> int:
    """Return how many panels fit side by side, so that none is too narrow, and no word of a title is broken."""
    columns = min(len(groups), max(1, int(width / kind.minimum_width)))
    longest_word = max(len(word) for label in groups for word in label.split())
    while columns > 1 and _title_width(width / columns) * CHARACTERS_PER_INCH < longest_word:
        columns -= 1
    return columns


@contextlib.contextmanager
def _readable_records(groups: Groups) -> Iterator[None]:
    """Context in which tables with unexpected content lead to a FedsimError that names the groups."""
    try:
        yield
    except FedsimError:
        raise
    except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError) as error:
        raise FedsimError(f"{', '.join(groups)}: its records cannot be drawn ({error_text(error)})") from error


def _title_width(panel_width: float) -> float:
    """Return the maximum width of a panel's title, given the width of the panel (both in inches).

    A title may be as wide as the axes, which are 0.8 inches narrower than the panel. The factor 0.85 is for the font of
    titles, which is larger than the font of legends that :data:`CHARACTERS_PER_INCH` refers to.
    """
    return 0.85 * (panel_width - 0.8)
