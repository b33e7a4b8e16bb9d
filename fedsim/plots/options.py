"""What the user can choose in a figure: the look of methods, the band, smoothing, and the axes."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal, TypedDict, cast, get_args

from matplotlib.axes import Axes
from matplotlib.colors import Colormap

from fedsim.core.checks import check_choice, check_number, suggest
from fedsim.core.errors import ConfigError
from fedsim.plots.bands import Band

Limits = tuple[float | None, float | None]
"""The lower and the upper end of an axis, in the unit of its label; None for an end that fits the data."""

Scale = Literal["linear", "log"]


class CurveOptions(TypedDict, total=False):
    """Options of figures with curves; None means the default.

    Attributes:
        band: ``range`` of the seeds (default), 95 % t-``interval``, ``std`` for one sample standard deviation,
            ``stderr`` for one standard error, ``seeds`` for a thin line per seed, or ``none``.
        xlim: limits of the x axis.
        ylim: limits of the y axis.
        xscale: default: ``linear``.
        yscale: default: ``log`` for metrics other than accuracies that change by more than a factor of 50.
        smooth: a share from 0 (default, none) to 1. With 0.2, the point at 50 s is the mean from 40 s to 50 s.
        steps: True to hold each value until the next evaluation; default: straight lines between evaluations.
    """

    band: Band | None
    xlim: Limits | None
    ylim: Limits | None
    xscale: Scale | None
    yscale: Scale | None
    smooth: float | None
    steps: bool | None


class StyleOptions(TypedDict, total=False):
    r"""Options of all figures that show methods; None means the default.

    A *method* is the label of a group, such as ``fedbuff, buffer_size=5`` or ``FedAvg``, or else the name of a
    strategy for all its groups. A mapping may leave out methods. If it has all of them, it may have others,
    too. A list follows the order of the figure, and may leave out the references ``centralized`` and ``local``.

    Attributes:
        colors: a mapping by method, a list, one colour, or a colormap or palette such as ``tab10`` or ``viridis``.
        linestyles: a mapping, a list, or one line style.
        markers: a mapping, a list, or one marker; False for none.
        labels: a mapping or a list of texts for matplotlib, which may have formulas such as ``$\eta = 0.1$``.
            In the report of a study, a mapping may also name the setting of ``vary``.
        order: the methods that are drawn, in this order.
        legend: True for a legend also below the user's axes; False for no legend and no note.
    """

    colors: Mapping[str, Any] | Sequence[Any] | Colormap | None
    linestyles: Mapping[str, Any] | Sequence[Any] | bool | None
    markers: Mapping[str, Any] | Sequence[Any] | bool | None
    labels: Mapping[str, str] | Sequence[str] | None
    order: Sequence[str] | None
    legend: bool | None


class FigureOptions(CurveOptions, StyleOptions, total=False):
    """Both :class:`CurveOptions` and :class:`StyleOptions`."""


class CommandOptions(CurveOptions, total=False):
    """The :class:`FigureOptions` of commands. Their argument ``labels`` renames groups, also in tables."""

    colors: Mapping[str, str] | str | None
    linestyles: Mapping[str, str] | str | None
    markers: Mapping[str, str] | str | None
    math_labels: Mapping[str, str] | None
    order: Sequence[str] | None
    legend: bool | None


def figure_options(options: CommandOptions) -> FigureOptions:
    """Return the options that were given to a command, after checking them."""
    given = {"labels" if name == "math_labels" else name: each for name, each in options.items() if each is not None}
    check_figure_options(given)
    return cast("FigureOptions", given)


_OTHER_NAMES = {"palette": "colors", "cmap": "colors", "dashes": "linestyles", "hue_order": "order", "ls": "linestyles",
                "drawstyle": "steps", "errorbar": "band"}  # fmt: skip
"""The names that some options have in seaborn and matplotlib."""


def check_style(options: Mapping[str, Any], allowed: Collection[str] = tuple(FigureOptions.__annotations__)) -> None:
    """Check the names of options. The values by method can only be checked with the groups.

    Raises:
        ConfigError: naming the option that is wrong.
    """
    for name in (name for name in options if name not in allowed):
        raise ConfigError(f"{name}={options[name]}: no such option, {suggest(_OTHER_NAMES.get(name, name), allowed)}")
    if options.get("legend") not in (None, True, False):
        raise ConfigError(f"legend={options['legend']}: must be True or False")


def style_of(options: Mapping[str, Any]) -> StyleOptions:
    """Return the :class:`StyleOptions` that are given among options."""
    names = StyleOptions.__annotations__
    return cast("StyleOptions", {name: options[name] for name in names if options.get(name) is not None})


def check_figure_options(options: Mapping[str, Any]) -> None:
    """Check :class:`FigureOptions`."""
    check_style(options)
    check_options({name: each for name, each in options.items() if name in CurveOptions.__annotations__})


def check_options(options: Mapping[str, Any]) -> None:
    """Check the names and values of :class:`CurveOptions`.

    Raises:
        ConfigError: naming the option that is wrong.
    """
    check_style(options, CurveOptions.__annotations__)
    for name, value in options.items():
        if value is None:
            continue
        if name.endswith("lim"):
            _check_limits(name, value, logarithmic=options.get(f"{name[0]}scale") == "log")
        elif name == "smooth":
            if not 0 <= check_number(name, value) <= 1:
                raise ConfigError(f"smooth={value}: must be a share from 0 to 1, such as 0.2 for the last fifth")
        elif name == "steps":
            if value not in (True, False):
                raise ConfigError(f"steps={value}: must be True or False")
        else:
            check_choice(name, value, get_args(Band if name == "band" else Scale))


def _check_limits(name: str, limits: Any, logarithmic: bool) -> None:
    if not isinstance(limits, Sequence) or isinstance(limits, str) or len(limits) != 2:
        raise ConfigError(f"{name}={limits}: must be a lower and an upper limit, such as (0, 300) or (0.5, None)")
    given = [check_number(name, each) for each in limits if each is not None]
    if len(given) == 2 and given[0] >= given[1]:
        raise ConfigError(f"{name}={given[0]:g},{given[1]:g}: the lower limit must be less than the upper one")
    if logarithmic and given and given[0] <= 0:
        raise ConfigError(
            f"{name}={given[0]:g}: must be > 0 on a logarithmic axis; raise it, or add --{name[0]}scale linear"
        )


def set_limits(ax: Axes, options: CurveOptions) -> None:
    """Set the limits that the options have.

    Raises:
        ConfigError: if the axis cannot have them.
    """
    for name, limits, scale, automatic, apply in (
        ("xlim", options.get("xlim"), ax.get_xscale(), ax.get_xlim(), ax.set_xlim),
        ("ylim", options.get("ylim"), ax.get_yscale(), ax.get_ylim(), ax.set_ylim),
    ):
        if limits is None:
            continue
        _check_limits(name, limits, logarithmic=scale == "log")
        low, high = (own if given is None else given for given, own in zip(limits, automatic, strict=True))
        if low >= high:  # matplotlib would reverse the axis
            raise ConfigError(
                f"{name}: the data are between {automatic[0]:.3g} and {automatic[1]:.3g}; give both limits"
            )
        apply(low, high)
