"""Prints the table of this experiment: python -m experiments.merging.summary runs/merging/final."""

from __future__ import annotations

import sys
from collections import defaultdict

from experiments.summaries import duration, interval_text, table
from fedsim.runs import load_all
from fedsim.runs.grouping.groups import over_seeds

MERGE = 30 / 1600
"""The rate of gossip that sends as much in 100 rounds of 16 peers as one merge: 30 models."""

HEAD = (
    "rate beside the merge",
    "seeds",
    "merge: sent [MB]",
    "gossip: sent [MB]",
    "merge: accuracy",
    "gossip: peers' own models",
    "merge minus this",
    "gossip: mean of all models",
    "merge minus this",
)


def main(folders: list[str]) -> None:
    """Print traffic and final test accuracies with and without a merge, and their differences, paired by seed."""
    runs = load_all(folders)
    final: dict[float, dict[tuple[str, str], dict[int, float]]] = defaultdict(lambda: defaultdict(dict))
    for run in runs:
        method = "merge" if run.config["strategy"]["merge_from"] else "gossip"
        rate = abs(round(run.config["topology"]["rate"] - (MERGE if method == "gossip" else 0), 2))
        for column in ("up_bytes", "nodes_accuracy", "accuracy"):
            final[rate][method, column][run.seed] = float(run.column(column)[-1])
    rows = []
    for rate, values in sorted(final.items()):
        merged = values["merge", "accuracy"]
        sent = [[each / 1e6 for each in values[method, "up_bytes"].values()] for method in ("merge", "gossip")]
        cells = [*(interval_text(over_seeds(each), 2) for each in sent), interval_text(over_seeds([*merged.values()]))]
        for column in ("nodes_accuracy", "accuracy"):
            others = values["gossip", column]
            cells.append(interval_text(over_seeds([*others.values()])))
            cells.append(interval_text(over_seeds([merged[seed] - others[seed] for seed in merged]), sign="+"))
        rows.append([f"{rate:g}", str(len(merged)), *cells])
    print(f"{table(HEAD, rows, 0)}\n{duration(runs)}")


if __name__ == "__main__":
    main(sys.argv[1:])
