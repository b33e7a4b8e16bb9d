"""The table of the hyperparameters that were tried."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping

from fedsim.report.computed.choice import NO_VALUES, Choice
from fedsim.report.computed.run_metrics import mean_or_nan
from fedsim.report.wording.tables import TextTable
from fedsim.runs.grouping.rounding import NONE
from fedsim.runs.meanings import label_or_key


def choice_table(choices: Mapping[str, Choice], labels: Mapping[str, str] | None = None) -> TextTable:
    """Return the table with a row for each candidate, given the choice of each method by its label.

    ``labels`` are the user's texts for settings and metrics.
    """
    texts = labels or {}

    def worded(text: str) -> str:
        return re.sub(r"[\w.]+(?==)", lambda key: texts.get(key[0], key[0]), text)

    has_paused = any(each.at_pause for each in choices.values())
    columns = ["method", "settings", "score", "criterion", "remark"]
    if has_paused:
        columns.append("score at the pause")
    rows = []
    for label, choice in choices.items():
        criterion = " ".join(label_or_key(word, texts) for word in str(choice.criterion).split(" "))
        at_pause = choice.criterion.for_runs([run for runs in choice.at_pause.values() for run in runs])
        for values, score, remark in choice.rows():
            row = [worded(label), worded(values) or NO_VALUES, _score_text(score), criterion, remark]
            if has_paused:
                row.append(_score_text(mean_or_nan(map(at_pause.score, choice.at_pause.get(values, ())))))
            rows.append(row)
    return TextTable("hyperparameters tried, mean over seeds", columns, rows)


def _score_text(score: float) -> str:
    return NONE if math.isnan(score) else f"{score:.4g}"
