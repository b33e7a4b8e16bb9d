"""Rejects commands that have a wrong form, with a message that names the right one."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

from fedsim.core.checks import similar_name
from fedsim.core.errors import ConfigError
from fedsim.core.records.method_names import METHOD_NAMES

USUAL_COMMANDS = {
    ("status", "progress", "ls", "ps"): "`fedsim list DIR` shows how far the runs in a folder are",
    ("train", "simulate", "start"): "`fedsim run strategy=fedavg rounds=20` starts a run",
    ("sweep", "multirun"): "`fedsim run -m seed=0,1` starts a sweep",
    ("study", "tune", "benchmark"): "`fedsim compare FILE` tunes and compares methods",
    ("results", "show", "summary"): "`fedsim report DIR` shows the results in a folder",
    ("continue", "restart"): "`fedsim resume DIR` continues a run",
    ("version",): "write `fedsim --version`",
}


def check_form(given: Sequence[str], commands: Sequence[str], figures: Sequence[str]) -> None:
    """Raise a :class:`ConfigError` if the words after ``fedsim`` are a usual mistake."""
    if not given or given[0].startswith("-"):
        return
    name, *words = given
    if name not in commands:
        raise ConfigError(f"{name}: unknown command; {_command_hint(given, commands)}")
    if words and not {"-h", "--help"} & set(words):
        _check_arguments(name, words, figures)


def _check_arguments(name: str, words: Sequence[str], figures: Sequence[str]) -> None:
    first, shown = words[0], shlex.quote(words[0])
    if name == "plot" and os.path.isdir(first) and first not in figures:
        figure = next((each for each in words[1:2] if each in figures), "time")
        raise ConfigError(
            f"{first}: name a figure first, as in `fedsim plot {figure} {shown}`; `fedsim plot --help` lists all"
        )
    if name == "plot" and first in ("accuracy", "loss"):
        raise ConfigError(f"{first}: is a metric, not a figure; write `fedsim plot time DIR --metric {first}`")
    if name in ("report", "compare") and "--format html" in " ".join(words).replace("=", " "):
        raise ConfigError("--format=html: is not printed; write --html, which adds the file report.html")
    methods = list(takewhile(METHOD_NAMES.__contains__, words))
    if name == "compare" and len(methods) > 1:
        sweep = f"fedsim run -m strategy={','.join(methods)}"
        raise ConfigError(f"{' '.join(methods)}: must be one study; list the methods in its file, or write `{sweep}`")
    if name in ("resume", "compare") and _is_study(first) and not (name == "compare" and _is_included(first)):
        raise ConfigError(
            f"{first}: is the folder of a study; to continue it, run the same `fedsim compare ... --out {shown}` again"
        )
    if name in ("run", "resume") and first.endswith((".yaml", ".yml")) and os.path.isfile(first) and "=" not in first:
        raise ConfigError(
            f"{first}: is a file; `fedsim compare {shown}` starts or continues a study, "
            f"and `fedsim run experiment={shown}` reads the settings of one run"
        )


def _command_hint(given: Sequence[str], commands: Sequence[str]) -> str:
    if "=" in given[0]:
        return f"write `fedsim run {shlex.join(given)}`"
    for names, hint in USUAL_COMMANDS.items():
        if given[0] in names:
            return hint
    if similar := similar_name(given[0], commands):
        return f"did you mean `fedsim {similar}`?"
    return "`fedsim --help` lists all"


def _is_study(folder: str) -> bool:
    from fedsim.runs.grouping.stored_study import is_study  # late, because help texts must be quick

    try:
        return is_study(Path(folder), os.listdir(folder), is_named=False)
    except (OSError, ValueError):
        return False


def _is_included(name: str) -> bool:
    from fedsim.configuration.included_studies import included_studies  # late, because it imports Hydra

    return name in included_studies()
