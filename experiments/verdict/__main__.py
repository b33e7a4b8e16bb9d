"""Draws studies from the stored tables, and counts their right and wrong verdicts: python -m experiments.verdict."""

from __future__ import annotations

import argparse
from pathlib import Path

import pandas as pd

from experiments.summaries import fill_in
from experiments.verdict.pages import by_scenario, ranges
from experiments.verdict.studies import BEST_RATE, Studies
from experiments.verdict.tables import HERE, SETTINGS, make_table, read_table, write_table

DRAWS = 600


def evaluate(name: str, draws: int) -> pd.DataFrame:
    """Return the shares of a scenario, with a row for each target, number of seeds and criterion."""
    scenario, baseline = SETTINGS["scenarios"][name], next(iter(SETTINGS["methods"]))
    table, rows = read_table(HERE / f"{name}.parquet", scenario["settings"]["time_limit"]), []
    for target in scenario["targets"]:
        studies = Studies(table, f"val_{scenario['metric']}", target)
        for method, time in studies.true_times.items():
            print(f"{name}, {target}: {method} needs {time:.1f} s with local.lr={studies.best_rates[method]}")
        for seeds in (3, 5, 10):
            for by in ("final", "speed", BEST_RATE):
                case = {"scenario": name, "target": target, "seeds": seeds, "by": by}
                rows.append(case | studies.shares(by, baseline, seeds, draws))
    return pd.DataFrame(rows)


def main() -> None:
    """Write ``results.csv`` and the tables of the README."""
    parser = argparse.ArgumentParser(prog="python -m experiments.verdict", description=__doc__)
    parser.add_argument("--train", action="store_true", help="first make the tables again, in runs/verdict")
    if parser.parse_args().train:
        for name in SETTINGS["scenarios"]:
            write_table(make_table(name, SETTINGS["seeds"], Path("runs/verdict")), HERE / f"{name}.parquet")
    results = pd.concat([evaluate(name, DRAWS) for name in SETTINGS["scenarios"]])
    results.to_csv(HERE / "results.csv", index=False, float_format="%.4g")
    results = pd.read_csv(HERE / "results.csv")
    fill_in(HERE / "README.md", "scenarios", by_scenario(results, seeds=5))
    fill_in(HERE / "README.md", "error rates", ranges(results))
    print(ranges(results))


if __name__ == "__main__":
    main()
