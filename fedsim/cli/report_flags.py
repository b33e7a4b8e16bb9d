"""The flags that ``fedsim report`` and ``fedsim plot`` share: labels of groups, and the look of figures."""

from __future__ import annotations

import argparse


def add_figure_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags for the arguments ``labels`` and those of :class:`~fedsim.plots.CurveOptions`."""
    parser.add_argument(
        "--label",
        action="append",
        dest="labels",
        metavar="GROUP=TEXT",
        help="another label for a group or a strategy, such as 'fedavg=Our baseline'; may be repeated",
    )
    parser.add_argument(
        "--band",
        metavar="KIND",
        help="range of the seeds (default), interval (95 %% confidence interval), stderr, seeds (a line each) or none",
    )
    parser.add_argument(
        "--smooth",
        type=float,
        metavar="SHARE",
        help="moving average: with 0.2, each point is the mean over the last fifth of the run up to it",
    )
    for axis in "xy":
        parser.add_argument(
            f"--{axis}lim", type=_limits, metavar="LOW,HIGH", help=f"ends of the {axis} axis; one may be left out"
        )
        parser.add_argument(f"--{axis}scale", metavar="linear|log", help=f"scale of the {axis} axis")


def _limits(word: str) -> tuple[float | None, float | None]:
    try:
        low, high = (float(each) if each.strip() else None for each in word.split(","))
    except ValueError:
        raise argparse.ArgumentTypeError(f"{word} must be LOW,HIGH, such as 0,300, or 0.5, for one end") from None
    return low, high
