"""The flags of ``fedsim report`` and ``fedsim plot`` for labels of groups, and for the look of tables and figures."""

from __future__ import annotations

import argparse
import re
from typing import Any

from typing_extensions import override

TABLE_HELP = "below the verdict, a table of methods by settings with mean and standard deviation"


def add_table_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags for ``Report.table``."""
    parser.add_argument("--table", action="store_true", help=TABLE_HELP)
    parser.add_argument("--columns", metavar="KEY,...", help="settings in the columns of --table (data,partition)")
    parser.add_argument(
        "--value",
        help="for --table: late (mean over the end of the budget; default), final, best on validation data, "
        "or rounds, time, bytes, computation or joules to the target",
    )


def add_late_flag(parser: argparse.ArgumentParser) -> None:
    """Add the flag for the argument ``late_share``."""
    parser.add_argument(
        "--late-share",
        metavar="SHARE",
        help="last part of the budget over which late averages (0.2), such as 50/300 for the last 50 of 300 rounds",
    )


def add_figure_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags for the arguments ``labels`` and ``style``, and those of ``CommandOptions``."""
    parser.add_argument(
        "--label",
        action="append",
        dest="labels",
        metavar="GROUP=TEXT",
        help="another label for a group, strategy, varied setting or value, such as 'fedavg=Baseline'; may be repeated",
    )
    parser.add_argument(
        "--band",
        metavar="KIND",
        help="range of the seeds (default), interval (95 %% confidence interval), std (standard deviation), stderr, "
        "seeds (a line each) or none",
    )
    parser.add_argument("--steps", action="store_const", const=True, help="hold each value until the next evaluation")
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
    for name, example in (
        ("color", "fedavg=tab:red, or a palette"),
        ("linestyle", "fedavg=--"),
        ("marker", "fedavg=s"),
    ):
        about = f"such as {example}; may be repeated; without GROUP for all"
        parser.add_argument(f"--{name}", action=_ByGroup, dest=f"{name}s", metavar=f"GROUP={name.upper()}", help=about)
    parser.add_argument(
        "--math-label",
        action=_ByGroup,
        dest="math_labels",
        metavar="GROUP=TEXT",
        help=r"a label with mathematics, for figures only, such as 'fedprox=FedProx, $\mu=1$'; may be repeated",
    )
    parser.add_argument(
        "--order",
        action="extend",
        type=re.compile(",(?! )").split,  # labels have a space after their commas
        metavar="GROUP,...",
        help="the groups to draw, in this order",
    )
    parser.add_argument("--no-legend", action="store_const", const=False, dest="legend", help="no legend and no note")
    parser.add_argument("--style", metavar="NAME|FILE", help="a matplotlib style, such as ggplot or paper.mplstyle")


class _ByGroup(argparse.Action):
    """Collects the words GROUP=VALUE in a mapping. A single word without a group is kept as it is."""

    @override
    def __call__(
        self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, word: Any, flag: str | None = None
    ) -> None:
        group = word.partition("$")[0].rpartition("=")[0]  # both labels of groups and formulas may contain =
        earlier = getattr(namespace, self.dest)
        if isinstance(earlier, str) or (not group and (earlier or self.dest == "math_labels")):
            raise argparse.ArgumentError(self, f"{earlier if group else word} must be {self.metavar}")
        setattr(namespace, self.dest, {**(earlier or {}), group: word[len(group) + 1 :]} if group else word)


def _limits(word: str) -> tuple[float | None, float | None]:
    try:
        low, high = (float(each) if each.strip() else None for each in word.split(","))
    except ValueError:
        raise argparse.ArgumentTypeError(f"{word} must be LOW,HIGH, such as 0,300, or 0.5, for one end") from None
    return low, high
