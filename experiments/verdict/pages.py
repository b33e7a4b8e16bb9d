"""The tables of the README, from the rows of ``results.csv``."""

from __future__ import annotations

import pandas as pd

from experiments.summaries import table

OUTCOMES = {
    "true_winner": "the true winner is named",
    "false_winner": "a false winner is named",
    "false_difference": "any false difference",
    "winner_if_equal": "a winner, if all methods are equally fast",
    "difference_if_equal": "any difference, if all are equally fast",
    "contained": "an interval contains the true speed-up",
}


def ranges(results: pd.DataFrame) -> str:
    """Return the lowest and the highest percentage of each outcome, over all scenarios and targets."""
    rows = []
    for outcome, text in OUTCOMES.items():
        first = text
        for seeds, of_seeds in results.groupby("seeds"):
            cells = [_range(each[outcome]) for _, each in of_seeds.groupby("by", sort=False)]
            rows.append([first, str(seeds), *cells])
            first = ""
    return table(["", "seeds", *map(_heading, results.by.unique())], rows, numbers_from=1).rstrip()


def by_scenario(results: pd.DataFrame, seeds: int) -> str:
    """Return a row for each scenario, target and criterion, with this number of seeds."""
    rows = []
    for each in results[results.seeds == seeds].to_dict("records"):
        shares = [f"{100 * each[name]:.0f}" for name in ("time_lost", *OUTCOMES)]
        rows.append([f"{each['scenario']}, {each['target']:g}", _heading(each["by"]), *shares])
    return table(["scenario and target", "tuning", "time lost", *OUTCOMES.values()], rows, numbers_from=2).rstrip()


def _heading(by: str) -> str:
    return by if " " in by else f"`{by}`"


def _range(shares: pd.Series[float]) -> str:
    low, high = (f"{100 * each:.0f}" for each in (shares.min(), shares.max()))
    return low if low == high else f"{low} to {high}"
