"""Prints the table of this experiment: python -m experiments.coding.summary runs/coding/final."""

from __future__ import annotations

import sys
from collections import defaultdict

from experiments.summaries import interval_text, table
from fedsim.runs import load_all
from fedsim.runs.grouping.groups import over_seeds

Setting = tuple[float, str, int, int, int]
"""Seconds per step, method, W, B and the number of late workers."""


HEAD = ("seconds per step", "method", "W", "B", "late workers", "virtual time [s]", "share of GC's time")


def main(folders: list[str]) -> None:
    """Print the time of each method, and its share of the time of the fastest gradient code with the same devices."""
    times: dict[Setting, dict[int, float]] = defaultdict(dict)
    for run in load_all(folders):
        strategy, method = run.config["strategy"], run.manifest["choices"]["strategy"]
        method = "uncoded" if strategy["late"] == 0 else method
        key = (
            run.config["compute"]["mean"],
            method,
            strategy.get("window", 1),
            strategy.get("burst", 1),
            strategy["late"],
        )
        times[key][run.config["seed"]] = run.summary["time"]
    rows = []
    for key, by_seed in sorted(times.items()):
        codes = [each for other, each in times.items() if other[:2] == (key[0], "gc")]
        shares = [time / min(each[seed] for each in codes) for seed, time in by_seed.items()]
        cells = [interval_text(over_seeds(list(by_seed.values())), 0), interval_text(over_seeds(shares), 2)]
        rows.append([*map(str, key), *cells])
    print(table(HEAD, rows, 2), end="")


if __name__ == "__main__":
    main(sys.argv[1:])
