"""What the user can choose in a figure: the band, smoothing, and the limits and scales of the axes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict, get_args

from matplotlib.axes import Axes

from fedsim.core.checks import check_choice, check_number, suggest
from fedsim.core.errors import ConfigError
from fedsim.plots.bands import Band

Limits = tuple[float | None, float | None]
"""The lower and the upper end of an axis, in the unit of its label; None for an end that fits the data."""

Scale = Literal["linear", "log"]


class CurveOptions(TypedDict, total=False):
    """Options of figures with curves; None means the default.

    Attributes:
        band: ``range`` of the seeds (default), 95 % t-``interval``, ``stderr`` for one standard error, ``seeds`` for a
            thin line per seed, or ``none``.
        xlim: limits of the x axis.
        ylim: limits of the y axis.
        xscale: default: ``linear``.
        yscale: default: ``log`` for metrics other than accuracies that change by more than a factor of 50.
        smooth: a share from 0 (default, none) to 1. With 0.2, the point at 50 s is the mean from 40 s to 50 s.
    """

    band: Band | None
    xlim: Limits | None
    ylim: Limits | None
    xscale: Scale | None
    yscale: Scale | None
    smooth: float | None


def check_options(options: Mapping[str, Any]) -> None:
    """Check the names and values of :class:`CurveOptions`.

    Raises:
        ConfigError: naming the option that is wrong.
    """
    for name, value in options.items():
        if name not in CurveOptions.__annotations__:
            raise ConfigError(f"{name}={value}: no such option, {suggest(name, CurveOptions.__annotations__)}")
        if value is None:
            continue
        if name.endswith("lim"):
            _check_limits(name, value, logarithmic=options.get(f"{name[0]}scale") == "log")
        elif name == "smooth":
            if not 0 <= check_number(name, value) <= 1:
                raise ConfigError(f"smooth={value}: must be a share from 0 to 1, such as 0.2 for the last fifth")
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
