"""Finds out whether a run may be tested on examples on which its initial model was trained.

Runs store no rows, so this compares what decides on the held-out rows: the data, the seed and the settings of splits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from fedsim.runs.loading import load
from fedsim.runs.meanings import TEST_CAVEAT, is_evaluated_at_sites
from fedsim.runs.provenance.identity import base_sha256
from fedsim.runs.provenance.initial_privacy import UNREADABLE
from fedsim.runs.provenance.traits import LABELS
from fedsim.runs.results import Run
from fedsim.runs.trained.saved_encoding import _run_of

_OTHER_ROWS = "its run held out other rows; to test on those, set"
_OF_THE_TEST_SET = tuple(f"data.{each}" for each in ("fold", "folds", "test_share", "group", "time", "hold_out"))
_OF_THE_CLIENTS = ("clients", "problem.validation", "problem.server_examples")


def caveat_of_initial(run: Run, is_at_sites: bool) -> str | None:
    """Return a warning for a run with ``initial``; None if it has the same test rows, or the file is of no run."""
    initial = run.setting("initial")
    try:
        if (folder := _run_of(initial)) is None or (run.path and Path(run.path).resolve() == folder):
            return None
        earlier = load(folder)
        reason = _at_sites(run, earlier) if is_at_sites else _at_server(run, earlier)
        if not reason and TEST_CAVEAT in earlier.summary and _has_same_kind(run, earlier):
            reason = "that run had this warning, too"
    except UNREADABLE:
        return None
    if not reason:
        return None
    return f"initial={initial}: the test metrics are too good if this model was trained on the test rows: {reason}"


def _at_sites(run: Run, earlier: Run) -> str:
    if not run.setting("problem.client_test") or not _has_same_kind(run, earlier):
        return ""  # the sites' own test files stay what they are
    if not is_evaluated_at_sites(earlier):
        return "its run held no rows out at the sites; give each site a test file with new rows"
    return _changed(run, earlier, ["seed", *_larger_share(run, earlier)])


def _at_server(run: Run, earlier: Run) -> str:
    if base_sha256(run.manifest) != base_sha256(earlier.manifest):
        if LABELS not in run.manifest or not _has_same_kind(run, earlier):
            return ""
        if changed := _changed(run, earlier, _OF_THE_TEST_SET):
            return changed
        training, test = run.manifest[LABELS]
        trained, tested = earlier.manifest.get(LABELS, (None, None))
        if test != tested:
            return "its run had another test set; keep the test rows in a test file that both runs use"
        if training != trained and run.setting("problem.client_test"):
            return "its run had other training examples, from which problem.client_test draws; judge by the test set"
    if not run.setting("problem.client_test"):
        return ""
    if _seed_of_split(run) != (seed := _seed_of_split(earlier)):
        return f"{_OTHER_ROWS} partition.seed={seed}"
    partition = ["partition"] if run.settings.get("partition") != earlier.settings.get("partition") else []
    partition = partition or [key for key in run.settings if re.match(r"partition\.(?!_|seed$)", key)]
    return _changed(run, earlier, [*partition, *_OF_THE_CLIENTS, *_larger_share(run, earlier)])


def _seed_of_split(run: Run) -> object:
    return run.seed if (seed := run.setting("partition.seed")) is None else seed


def _has_same_kind(run: Run, earlier: Run) -> bool:
    """Return False for transfer learning from data with another reader or other classes."""
    first, second = ((each.setting("data._target_"), each.manifest.get("label_names")) for each in (run, earlier))
    return first == second


def _larger_share(run: Run, earlier: Run) -> list[str]:
    """A smaller share holds out some of the same rows."""
    key = "problem.client_test"
    return [key] if run.setting(key) > (earlier.setting(key) or 0) else []


def _changed(run: Run, earlier: Run, keys: Iterable[str]) -> str:
    now, before = run.settings, earlier.settings
    values = {key: before.get(key) for key in keys if (now.get(key) or None) != (before.get(key) or None)}
    words = " ".join(f"{key}={'null' if value is None else value}" for key, value in values.items())
    return words and f"{_OTHER_ROWS} {words}"
