"""Wall time of two CNNs on all cores with and without ``channels_last``, beside a hand-written loop in both formats.

The programs are those of ``any_class.py``.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from experiments.benchmarks.any_class import both, check_agreement
from experiments.benchmarks.tables import Report, markdown

ROWS = {
    "last_resnet20": ("ResNet-20", 3),
    "last_mobilenet": ("torchvision's MobileNetV2", 2),
}
"""The description and the measured rounds of each row."""

OPTION = "--channels-last"

HEADS = (
    "", "difference, share of the change", "loop, s", "loop, channels last, s", "fedsim, s", "fedsim, channels last, s",
    "speed against the loop", "against the loop with channels last",
)  # fmt: skip


def measure_channels_last(report: Report, names: Sequence[str], folder: Path) -> None:
    """Check and measure some of the ``ROWS``, and add them to the report."""
    lines = []
    for name in names:
        row, (description, rounds) = name.removeprefix("last_"), ROWS[name]
        difference = check_agreement(row, folder, OPTION)
        (loop, ours), (loop_last, ours_last) = both(row, rounds, folder), both(row, rounds, folder, OPTION)
        seconds = [f"{each:.1f}" for each in (loop, loop_last, ours, ours_last)]
        speeds = [f"{each / ours_last:.2f}" for each in (loop, loop_last)]
        lines.append([f"{description}, {rounds} rounds", f"{difference:.0e}", *seconds, *speeds])
        report.results[name] = loop / ours_last
    report.add(
        "## Channels last on all cores: wall time of a program, measured once; speeds are fedsim's in this format",
        markdown(HEADS, lines),
    )
