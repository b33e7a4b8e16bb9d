"""Keeps a run from being tested on examples on which its initial model was trained.

Runs store no rows, so this compares what decides on the held-out rows: the data, the seed and the settings of splits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.core.records.release_keys import DRAWN_NUMBERS, UNSOUND
from fedsim.core.settings.arguments import settings_of
from fedsim.data.tables.settings import as_list
from fedsim.problems.examples.held_out import BY_EXAMPLE, SPLIT_SEED
from fedsim.problems.given.options import GivenSplit
from fedsim.problems.labelled import LabelledProblem, data_facts
from fedsim.problems.supervised import Supervised
from fedsim.runs.loading import load
from fedsim.runs.meanings import TEST_CAVEAT, is_evaluated_at_sites
from fedsim.runs.provenance.identity import base_sha256
from fedsim.runs.provenance.initial_privacy import UNREADABLE
from fedsim.runs.provenance.traits import LABELS
from fedsim.runs.results import Run
from fedsim.runs.trained.saved_encoding import _run_of, has_started
from fedsim.simulation.engine import Simulation

_OTHER_ROWS = "its run held out other rows; to test on those, set"
_TEST_FILE = "keep the test rows in a test file"
_OF_THE_TEST_SET = tuple(f"data.{each}" for each in ("fold", "folds", "test_share", "group", "time", "hold_out"))
_SHARES = ("validation", "server_examples")
_OF_THE_CLIENTS = ("clients", "data.client", "data.group", "data.time", *(f"problem.{each}" for each in _SHARES))


def split_to_keep(problem: Supervised, clients: int, seed: int, initial: Any, resumed: Any) -> GivenSplit | None:
    """Return the split of the run of ``initial`` if only its seed differs; in a resume, the one taken at the start."""
    try:
        if initial is not None and has_started(resumed):
            return GivenSplit(int(load(resumed).manifest[SPLIT_SEED]))
        if (folder := _run_of(initial)) is None or getattr(problem.partition, "seed", None) is not None:
            return None
        earlier = load(folder)
        if _seed_of_split(earlier) == seed or not _divides_alike(problem, clients, earlier.settings):
            return None
        return GivenSplit(int(_seed_of_split(earlier)), base_sha256(earlier.manifest))
    except UNREADABLE:
        return None


def _divides_alike(problem: Supervised, clients: int, stored: Mapping[str, Any]) -> bool:
    """Return whether a problem has the partition, the clients and the server's shares of some stored settings."""
    own = {
        f"partition.{key}": each
        for key, each in settings_of(problem.partition).items()
        if key not in ("_target_", "seed")
    }
    own |= {f"problem.{key}": getattr(problem, key) for key in _SHARES} | {"clients": clients}
    is_same_class = str(stored.get("partition._target_")).rpartition(".")[2] == type(problem.partition).__name__
    return is_same_class and all(stored[key] == own[key] for key in own.keys() & stored.keys())


def with_checked_tests(sim: Simulation, config: Mapping[str, Any], identity: dict[str, Any]) -> dict[str, Any]:
    """Return the identity of a new run with ``initial``. One that evaluates nothing passes a doubt on to later runs.

    Raises:
        ConfigError: if the run evaluates on rows on which the run of ``initial`` may have trained.
    """
    run = Run(None, config, identity, finished=False)
    initial = run.setting("initial")
    try:
        if (folder := _run_of(initial)) is None:
            return identity
        reason = _why_trained(sim, run, load(folder))
    except UNREADABLE:
        return identity
    if not reason:
        return identity
    line = f"initial={initial}: may have been trained on the test rows, because {reason}"
    if sim.evaluation.every:
        raise ConfigError(f"{line}; for unrelated data, copy it and encoding.json to another folder")
    return identity | {TEST_CAVEAT: line}


def _why_trained(sim: Simulation, run: Run, earlier: Run) -> str:
    """Return the reason and the remedy; empty if all test rows are given, or were held out before."""
    if not _has_same_kind(run, earlier):
        return ""
    is_drawn = isinstance(sim.problem, LabelledProblem) and data_facts(sim.problem).draws_test
    of_clients = run.setting("problem.client_test")
    if (is_drawn or of_clients) and (TEST_CAVEAT in earlier.summary or TEST_CAVEAT in earlier.manifest):
        return f"its run has started from such a model; {_TEST_FILE}"
    # Nodes may bring their own data without a setting of the server, which only shows when they connect.
    is_at_sites = sim.evaluation.is_at_sites or (sim.clock == "wall" and is_evaluated_at_sites(earlier))
    if not (is_at_sites and is_evaluated_at_sites(earlier)) and (reason := _of_test_set(run, earlier, is_drawn)):
        return reason
    if not of_clients:
        return ""
    if is_at_sites:
        return _at_sites(run, earlier)
    return _at_clients(run, earlier) or _of_numbers(sim, earlier)


def _of_numbers(sim: Simulation, earlier: Run) -> str:
    """Return a reason if the sites had other numbers, by which their held-out rows are drawn."""
    if DRAWN_NUMBERS not in earlier.manifest:
        return ""
    now, before = (list(each.get("natural_client", ())) for each in (sim.problem.client_table(), earlier.clients))
    return "" if now == before else f"its sites had other numbers; {_TEST_FILE}, and set problem.client_test=0"


def _of_test_set(run: Run, earlier: Run, is_drawn: bool) -> str:
    sites, before = (set(map(str, as_list(each.setting("data.hold_out")))) for each in (run, earlier))
    known = set(earlier.sites.get("natural_client", ()))
    are_untrained = sites <= before or (bool(known) and known.isdisjoint(sites - before))
    if _has_same_rows(run, earlier) or (not is_drawn and are_untrained):
        return ""
    return _changed(run, earlier, _OF_THE_TEST_SET) or f"its run had other data; {_TEST_FILE}"


def _at_sites(run: Run, earlier: Run) -> str:
    if run.setting("data.group") or run.setting("data.time"):
        return ""  # nodes draw no rows then
    if not is_evaluated_at_sites(earlier):
        return (
            "its run held no rows out at the sites; give each site a test file with new rows, and set "
            "problem.client_test=0 client_eval_every=1"
        )
    if run.manifest.get(SPLIT_SEED, run.seed) != earlier.manifest.get(SPLIT_SEED, earlier.seed):
        return f"{_OTHER_ROWS} seed={earlier.manifest.get(SPLIT_SEED, earlier.seed)}"
    return _changed(run, earlier, _larger_share(run, earlier))


def _at_clients(run: Run, earlier: Run) -> str:
    has_other_rule = run.manifest.get(BY_EXAMPLE) != earlier.manifest.get(BY_EXAMPLE) or UNSOUND in earlier.manifest
    partition = ["partition"] if run.settings.get("partition") != earlier.settings.get("partition") else []
    partition = partition or [key for key in run.settings if re.match(r"partition\.(?!_|seed$)", key)]
    keys = [*partition, *_OF_THE_CLIENTS, *_larger_share(run, earlier)]
    if changed := _changed(run, earlier, keys):
        return changed
    if has_other_rule or is_evaluated_at_sites(earlier) or not _has_same_rows(run, earlier):
        return f"its clients had other examples; {_TEST_FILE}, and set problem.client_test=0"
    if "data_use" in earlier.manifest and _validates_at_server(run) != _validates_at_server(earlier):
        return "only one of the runs validates at the server; give both the same problem.client_validation, such as 0.1"
    if _seed_of_split(run) != _seed_of_split(earlier):
        return f"{_OTHER_ROWS} partition.seed={_seed_of_split(earlier)}"
    return ""


def _validates_at_server(run: Run) -> bool:
    """Return whether validation rows were set aside before the partition, which then gives clients other examples."""
    return "validation" in run.manifest.get("data_use", {}).get("held_out", ())


def _seed_of_split(run: Run) -> Any:
    seed = run.setting("partition.seed")
    return run.manifest.get(SPLIT_SEED, run.seed) if seed is None else seed


def _has_same_kind(run: Run, earlier: Run) -> bool:
    """Return False for transfer learning from other classes, or from or to another of fedsim's own data sets."""
    if run.manifest.get("label_names") != earlier.manifest.get("label_names"):
        return False
    if LABELS in run.manifest:
        return LABELS in earlier.manifest or run.setting("data._target_") == earlier.setting("data._target_")
    return _has_same_rows(run, earlier)


def _has_same_rows(run: Run, earlier: Run) -> bool:
    """Return whether both runs have the same training and test examples, with any scaling and augmentation."""
    if base_sha256(run.manifest) == base_sha256(earlier.manifest):
        return True
    if LABELS in run.manifest:
        return bool(run.manifest[LABELS] == earlier.manifest.get(LABELS))
    keys = [key for key in run.settings if re.match(r"data($|\.(?!augment$|mean$|std$))", key)]
    return LABELS not in earlier.manifest and not _changed(run, earlier, keys)


def _larger_share(run: Run, earlier: Run) -> list[str]:
    """A smaller share holds out some of the same rows, unless groups or shared examples are held out as a whole."""
    key = "problem.client_test"
    is_tied = BY_EXAMPLE in run.manifest or run.setting("data.group")
    return [key] if is_tied or run.setting(key) > (earlier.setting(key) or 0) else []


def _changed(run: Run, earlier: Run, keys: Iterable[str]) -> str:
    now, before = run.settings, earlier.settings
    values = {key: before.get(key) for key in keys if (now.get(key) or None) != (before.get(key) or None)}
    words = " ".join(f"{key}={'null' if value is None else value}" for key, value in values.items())
    return words and f"{_OTHER_ROWS} {words}"
