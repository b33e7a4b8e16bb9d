"""Figures of runs for papers: functions for Python, and the command ``fedsim plot``.

There is a function for each figure, ``plots.NAME(runs, ax=None)``. It draws on the axes ``ax``, or by default on a new
figure that is as wide as a column of a paper::

    plots.staleness("runs/mine").figure.savefig("staleness.pdf")

``runs`` is a run directory, a folder with runs, a :class:`~fedsim.Run`, several of these, or a mapping from labels to
any of these. Runs that differ only in their seed form a *group*. The functions in ``curves`` and ``distributions``
draw a line for each group. Those in ``clients``, ``client_curves`` and ``timeline`` show the clients of one run.
Figures that show methods take :class:`StyleOptions`, and all follow the user's matplotlib style.
"""

from fedsim.plots.calibration import calibration
from fedsim.plots.client_curves import client_metrics
from fedsim.plots.clients import participation, partition, topology
from fedsim.plots.command import FIGURES, draw, main
from fedsim.plots.curves import (
    consensus,
    metric_against,
    metric_against_bytes,
    metric_against_computation,
    metric_against_rounds,
    metric_against_time,
    metric_against_updates,
    overview,
)
from fedsim.plots.distributions import client_accuracy, staleness
from fedsim.plots.event_values import events
from fedsim.plots.options import CurveOptions, FigureOptions, StyleOptions
from fedsim.plots.style import COLOURS, FONT, GREY
from fedsim.plots.timeline import client_timeline

__all__ = [
    "COLOURS",
    "FIGURES",
    "FONT",
    "GREY",
    "CurveOptions",
    "FigureOptions",
    "StyleOptions",
    "calibration",
    "client_accuracy",
    "client_metrics",
    "client_timeline",
    "consensus",
    "draw",
    "events",
    "main",
    "metric_against",
    "metric_against_bytes",
    "metric_against_computation",
    "metric_against_rounds",
    "metric_against_time",
    "metric_against_updates",
    "overview",
    "participation",
    "partition",
    "staleness",
    "topology",
]
