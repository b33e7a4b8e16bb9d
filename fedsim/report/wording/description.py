"""Describes what was run: the methods with their seeds and budgets, and the settings that all of them share."""

from __future__ import annotations

from collections.abc import Mapping

from fedsim.plots.names import shown_label
from fedsim.report.computed.summaries import by_seed
from fedsim.report.wording.tables import TextTable
from fedsim.runs import Run, parts
from fedsim.runs.grouping.compared_settings import comparable_settings
from fedsim.runs.grouping.folds import of_each_seed
from fedsim.runs.grouping.groups import Groups, configuration_differences, distinctions, without_references
from fedsim.runs.grouping.labels import is_within, strategy_name, unused_keys
from fedsim.runs.grouping.rounding import NONE
from fedsim.runs.grouping.run_values import UNSET, short_name
from fedsim.runs.limits import LIMITS
from fedsim.runs.settings import is_command, record_of

PARTS = tuple(name for name in parts.PARTS if name not in parts.METHOD_PARTS or "local" in parts.with_owners(name))
"""The parts that a description names, in its order."""

DEFAULT_CHOICES = ("none", "faults")
"""Names of parts that do nothing. Runs from Python have the name of the class for ``faults``."""


def methods_table(groups: Groups) -> TextTable:
    """Return a table with the method, the seeds, the limits and the own settings of each group."""
    rows, differences = [], configuration_differences(groups)
    for index, ((label, runs), own) in enumerate(zip(groups.items(), distinctions(groups).values(), strict=True)):
        # Labels only compare the settings of equal parts, so they leave out the rates of different methods.
        skipped = {"strategy.name", *unused_keys(runs)}
        own |= {
            key: texts[index]
            for key, texts in differences.items()
            if is_within(key, parts.METHOD_PARTS) and not is_within(key, skipped)
            if texts[index] not in (UNSET, "null") and not key.endswith("._target_") and key not in own
        }
        limits = {key: runs[0].setting(key) for key in LIMITS}
        budget = ", ".join(f"{key}={str(value).removesuffix('.0')}" for key, value in limits.items() if value)
        endings = dict.fromkeys(str(run.summary.get("stopped", NONE)) if run.finished else "unfinished" for run in runs)
        settings = [f"{key}={text}" for key, text in own.items() if key not in ("strategy", *LIMITS)]
        seeds = ", ".join(of_each_seed(by_seed(runs))).replace("'", "")
        row = [label, shown_label(strategy_name(runs[0]), runs), seeds, budget, ", ".join(endings), ", ".join(settings)]
        rows.append([text or NONE for text in row])
    return TextTable("methods", ["group", "method", "seeds", "limits", "stopped by", "own settings"], rows)


def shared_table(groups: Groups) -> TextTable:
    """Return a table of the parts that all groups share, each with its shared settings."""
    first, *others = (_description(runs[0]) for runs in without_references(groups).values())
    rows = []
    for part, (name, settings) in first.items():
        if all(part in each for each in others):
            names = dict.fromkeys([name, *(each[part][0] for each in others)])
            shared = [text for text in settings if all(text in each[part][1] for each in others)]
            rows += [[part, " or ".join(names), ", ".join(shared)]] if shared or len(names) == 1 else []
    return TextTable("shared by all groups", ["part", "choice", "settings"], rows)


def _description(run: Run) -> dict[str, tuple[str, list[str]]]:
    """Return the name and the settings of each part that has an effect."""
    view = run.config if is_command(run.config) else record_of(run.manifest).settings
    settings, unused = comparable_settings([run])[0], unused_keys([run])
    found: dict[str, tuple[str, list[str]]] = {}
    found |= {key: (str(view[key]), []) for key in ("clients", "cohort") if key in view}
    for part in PARTS:
        section = view.get(part)
        if not isinstance(section, Mapping) or f"{part}._target_" not in settings.values:
            continue
        texts = [
            f"{name}={settings.as_text(key) if key in settings.values else value}"
            for name, value in section.items()
            if isinstance(value, int | float | str | list) and name != "_target_"
            if ((key := f"{part}.{name}") in settings.values or key == "data.path") and not is_within(key, unused)
        ]
        name = short_name(part, settings, run)
        if name not in DEFAULT_CHOICES or (part == "faults" and section.get("dropout")):
            found[part] = name, texts
    return {part: each for part, each in found.items() if part not in unused}
