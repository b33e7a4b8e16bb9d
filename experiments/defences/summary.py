"""Prints the table of this experiment: python experiments/defences/summary.py runs/defences."""

from __future__ import annotations

import sys
from collections import defaultdict

from fedsim.runs import load_all
from fedsim.runs.grouping.groups import over_seeds

ATTACKS = ("none", "noise", "sign_flip", "alie")


def main(folders: list[str]) -> None:
    """Print the final accuracy for each aggregation rule, strategy and attack, over all seeds."""
    accuracy: dict[tuple[str, str, str], list[float]] = defaultdict(list)
    for run in load_all(folders):
        chosen = run.manifest["choices"]
        accuracy[chosen["aggregator"], chosen["strategy"], chosen["attack"]].append(run.metrics.accuracy.iloc[-1])
    print(f"| aggregator | strategy | {' | '.join(ATTACKS)} |")
    print(f"| :-- | :-- | {' | '.join(['--:'] * len(ATTACKS))} |")
    for rule, strategy in sorted({key[:2] for key in accuracy}):
        cells = [over_seeds(accuracy[rule, strategy, attack]) for attack in ATTACKS]
        print(f"| {rule} | {strategy} | {' | '.join(f'{each.mean:.3f} ± {each.half:.3f}' for each in cells)} |")


if __name__ == "__main__":
    main(sys.argv[1:])
