"""Divides runs with equal settings by their programs, see :mod:`fedsim.runs.provenance.program`.

Runs that differ in code or release are other groups. So are those that differ in a value, unless their seeds are
distinct and the value differs in every one of them, as their folder does. Allowed changes divide no runs.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.core.settings.text_hashes import is_text_hash
from fedsim.runs.grouping.folds import run_key
from fedsim.runs.provenance.program import UNSET, Allowed, release_of, shared_code, shared_values
from fedsim.runs.results import Run
from fedsim.runs.settings import is_within, record_of

ALLOWS_CHANGES = "allows_changes"
"""Key in ``Run.in_memory``: whether the report averages the run with those of other programs."""

_CODE = "code of "
"""Precedes the name of a file or a definition among the keys of the evidence."""


class Evidence(NamedTuple):
    """What is known of a run besides the settings by which it is compared."""

    run: Run
    values: dict[str, Any]
    """By dotted key."""
    certain: Collection[str] = ()
    """The keys that are arguments of a part, and always tell runs apart."""
    changed: Collection[str] = ()
    """The keys whose values the run has changed. They only tell runs with the same seed apart."""


def add_evidence(settings: Sequence[dict[str, Any]], evidence: Sequence[Evidence]) -> None:
    """Add to each run's settings, by dotted key, the evidence that divides runs with equal settings."""
    alike, of_run = defaultdict(list), defaultdict(list)
    for own, each in zip(settings, evidence, strict=True):
        alike[json.dumps(own, sort_keys=True, default=str)].append(each)
        of_run[each.run].append(own)
    folders: dict[Path | None, Allowed] = {}
    groups = [group for runs in alike.values() for group in _divided(_with_programs(runs, folders), [])]
    dividing = dict.fromkeys(key for _, keys in groups for key in keys)
    numbers: dict[str, dict[str, str]] = defaultdict(dict)
    for runs, _ in groups:  # also those that a key has not divided, so that all labels have the same keys
        known = {key: [each.values[key] for each in runs if key in each.values] for key in dividing}
        shared = {key: values[0] for key, values in known.items() if len(set(map(repr, values))) == 1}
        for key in [key for key, value in shared.items() if is_text_hash(value) or key.startswith(_CODE)]:
            shared[key] = numbers[key].setdefault(shared[key], f"#{len(numbers[key]) + 1}")  # a hash says nothing
        for own in (own for each in runs for own in of_run[each.run]):
            own.update({key.removeprefix(_CODE): value for key, value in shared.items()})


def _with_programs(runs: Sequence[Evidence], folders: dict[Path | None, Allowed]) -> list[Evidence]:
    """Return the evidence of runs with equal settings, with their code, releases and the values in their modules.

    Each value is replaced by the one that stands for all that the run's folder has allowed.
    """
    identities = [each.run.manifest for each in runs]
    versions = shared_code([each.run for each in runs])
    found, first_strings = [], dict[tuple[Allowed, str], str]()
    for each, values, code in zip(runs, _values_by_release(identities), versions, strict=True):
        if each.run.in_memory.get(ALLOWS_CHANGES):
            found.append(each._replace(values={key: each.values[key] for key in each.certain if key in each.values}))
            continue
        allowed = Allowed.of(each.run, folders)
        certain = {_CODE + name: allowed.newest(name, version) for name, version in code.items()}
        certain["fedsim"] = allowed.newest("fedsim", release_of(each.run.manifest))
        program: dict[str, Any] = {}
        for name in [name for name in values | dict.fromkeys(allowed.names()) if name not in allowed.uncounted]:
            value = values.get(name, UNSET)
            if name in allowed.strings:
                value = first_strings.setdefault((allowed, name), value)
            if name not in code and name != "fedsim" and (value := allowed.newest(name, value)) != UNSET:
                program[name] = value
        found.append(each._replace(values=each.values | program | certain, certain={*each.certain, *certain}))
    return _comparable(found) if len({each.get("fedsim") for each in identities}) > 1 else found


def _values_by_release(identities: Sequence[Mapping[str, Any]]) -> list[dict[str, str]]:
    """Return the values of each run. One that an earlier release has not read still tells the later runs apart."""
    found: dict[int, dict[str, str]] = {}
    for release in {each.get("fedsim") for each in identities}:
        alike = {index: each for index, each in enumerate(identities) if each.get("fedsim") == release}
        found |= zip(alike, shared_values(list(alike.values())), strict=True)
    return [found[index] for index in range(len(identities))]


def _comparable(runs: Sequence[Evidence]) -> list[Evidence]:
    """Return the evidence of runs of several releases, without the values that only some have read, or hashed.

    Those that differ within one release stay.
    """
    forms = [{(key, is_text_hash(value)) for key, value in each.values.items()} for each in runs]
    kept = {key for key, _ in set.intersection(*forms)}.union(*(each.certain for each in runs))
    for release in {each.run.manifest.get("fedsim") for each in runs}:
        kept.update(differing([each for each in runs if each.run.manifest.get("fedsim") == release]))
    return [each._replace(values={key: value for key, value in each.values.items() if key in kept}) for each in runs]


def differing(runs: Sequence[Evidence]) -> dict[str, list[str | None]]:
    """Return the values of all runs as texts, for each key in which they differ; None where a run lacks the key."""
    if all(each.values == runs[0].values for each in runs):
        return {}
    keys = dict.fromkeys(key for each in runs for key in each.values)
    columns = {key: [repr(each.values[key]) if key in each.values else None for each in runs] for key in keys}
    unknown = {None} if any(record_of(each.run.manifest).is_partial for each in runs) else set()
    return {key: column for key, column in columns.items() if len(set(column) - unknown) > 1}


def without_copies(columns: dict[str, list[str | None]]) -> list[str]:
    """Return the first key of those with equal values. Several objects often keep one namespace."""
    first: dict[tuple[str | None, ...], str] = {}
    for key, column in columns.items():
        first.setdefault(tuple(column), key)
    return list(first.values())


def without_outputs(columns: dict[str, list[str | None]], runs: Sequence[Run]) -> dict[str, list[str | None]]:
    """Return the columns without the results that earlier runs had stored."""
    grown = {key for run in runs for key in record_of(run.manifest).grown}
    return {key: column for key, column in columns.items() if not (is_within(key, grown) and {None, "[]"} & {*column})}


def _divided(runs: Sequence[Evidence], keys: list[str]) -> Iterator[tuple[Sequence[Evidence], list[str]]]:
    """Yield the groups of runs with equal settings, each with the keys that have set it apart."""
    columns = differing(runs)
    # The key with the fewest values comes first. Within its groups, a time stamp differs in every run.
    ranks = {
        key: (rank, len(set(column)))
        for key, column in columns.items()
        if (rank := _rank(key, column, runs)) is not None
    }
    if not ranks:
        yield runs, keys
        return
    first = min(ranks.values())
    dividing = without_copies({key: columns[key] for key, rank in ranks.items() if rank == first})
    parts = defaultdict(list)
    for index, each in enumerate(runs):
        parts[tuple(columns[key][index] for key in dividing)].append(each)
    for part in parts.values():
        yield from _divided(part, [*keys, *dividing])


def _rank(key: str, column: list[str | None], runs: Sequence[Evidence]) -> int | None:
    """Return how surely a key divides runs, from 0 for the surest; None if it does not divide them."""
    seeds_of, values_of = defaultdict(set), defaultdict(set)
    for value, each in zip(column, runs, strict=True):
        seeds_of[value].add(run_key(each.run))
        values_of[run_key(each.run)].add(value)
    known = [seeds for value, seeds in seeds_of.items() if value is not None]
    is_shared, is_certain = max(map(len, known)) > 1, any(key in each.certain for each in runs)
    is_state = any(key in each.changed for each in runs)
    if len(known) > 1 and (is_certain or (is_shared and not is_state)):
        rank = 0 if is_certain else 1
        if None in seeds_of:
            rank += 2
        return rank
    # With the same code, an attribute that only some objects have was assigned by the program.
    is_one_code = len({str(each.run.manifest.get("code_sha256")) for each in runs}) == 1
    if None in seeds_of and is_one_code and not is_state and (is_certain or key.count(".") == 1):
        return 4
    if max(map(len, values_of.values())) > 1:
        return 5 if is_shared else 6
    return None
