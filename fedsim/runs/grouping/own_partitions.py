"""Lets runs with a user's partition for each seed be seeds of one method, as with the partitions that fedsim draws."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from fedsim.runs.grouping.evidence import Evidence, add_evidence
from fedsim.runs.grouping.run_values import DATA_HASH, ComparedSettings
from fedsim.runs.provenance.loaded_data import EXAMPLES, compared_sha256

BY_SEED = "one for each seed"
"""The beginning of the value that replaces the partitions of such runs."""


class _Candidate(NamedTuple):
    """A run whose settings say which client has which examples."""

    settings: ComparedSettings
    evidence: Evidence
    mask: dict[str, Any]
    """The keys that say it, each with a value that no longer does."""
    seed: str
    partition: str
    """The values of these keys, as one text."""


def has_partition_by_seed(settings: ComparedSettings) -> bool:
    """Return whether :func:`join_partitions` has replaced the partition of a run."""
    return any(each.startswith(BY_SEED) for each in settings.texts.values())


def join_partitions(settings: Sequence[ComparedSettings], evidence: Sequence[Evidence]) -> None:
    """Give equal settings to runs that differ only in seed and partition, if each seed has a partition of its own."""
    candidates = _candidates(settings, evidence)
    for each in candidates:
        _drop_evidence_of_partition(each)
    for series in _with_same_partitions(_by_method(candidates)):
        _replace_partitions(series)


def _candidates(settings: Sequence[ComparedSettings], evidence: Sequence[Evidence]) -> list[_Candidate]:
    runs = [each.run for each in evidence]
    examples = {compared_sha256(run.manifest): run.manifest[EXAMPLES] for run in runs if EXAMPLES in run.manifest}
    candidates = []
    for own, each in zip(settings, evidence, strict=True):
        if mask := _without_partition(own.values, examples):
            partition = repr([own.values[key] for key in sorted(mask)])
            candidates.append(_Candidate(own, each, mask, str(each.run.seed), partition))
    return candidates


def _drop_evidence_of_partition(candidate: _Candidate) -> None:
    values = candidate.evidence.values
    for key in [key for key in values if key.rpartition(".")[0] in candidate.mask]:  # the rows of an argument
        del values[key]


def _by_method(candidates: Sequence[_Candidate]) -> list[list[_Candidate]]:
    """Return the runs that differ only in seed and partition, the method with the most runs first."""
    masked = [each.settings.values | each.mask for each in candidates]
    add_evidence(masked, [each.evidence for each in candidates])
    methods = defaultdict(list)
    for each, values in zip(candidates, masked, strict=True):
        methods[json.dumps(values, sort_keys=True, default=str)].append(each)
    return sorted(methods.values(), key=len, reverse=True)


def _with_same_partitions(methods: Sequence[list[_Candidate]]) -> list[list[_Candidate]]:
    """Return *series*: the runs of methods that have one partition for each seed, and agree on it."""
    # Methods are compared seed by seed, so those with other partitions for the same seeds keep other settings.
    series: list[tuple[dict[str, str], list[_Candidate]]] = []
    for runs in methods:
        pairs = {(each.seed, each.partition) for each in runs}
        if len(set(dict(pairs).values())) < len(pairs):  # a seed has two partitions, or a partition two seeds
            continue
        for known, joined in series:
            fits = all(known.get(seed, each) == each for seed, each in pairs) and joined[0].mask == runs[0].mask
            if fits and (len(pairs) > 1 or pairs <= known.items()):
                known.update(pairs)
                joined += runs
                break
        else:
            if len(pairs) > 1:
                series.append((dict(pairs), runs))
    return [runs for _, runs in series]


def _replace_partitions(series: Sequence[_Candidate]) -> None:
    """Give all runs of a series one value for their partitions, which names that of the first seed."""
    first = min(series, key=lambda each: each.seed)
    for key in first.mask:
        if len({each.settings.as_json(key) for each in series}) > 1:
            value, text = first.settings.as_json(key), first.settings.as_text(key)
            for each in series:
                each.settings.values[key], each.settings.texts[key] = f"{BY_SEED} {value}", f"{BY_SEED} from {text}"


def _without_partition(values: dict[str, Any], examples: dict[str, Any]) -> dict[str, Any]:
    """Return the keys that say which client has which examples, each with a value that no longer says it."""
    is_own = not str(values.get("partition._target_")).startswith("fedsim.")
    found = dict.fromkeys(
        key
        for key, value in values.items()
        if key == "partition.path" or (is_own and key.startswith("partition.") and _is_table(value))
    )
    return found | ({DATA_HASH: examples[data]} if (data := str(values.get(DATA_HASH))) in examples else {})


def _is_table(value: Any) -> bool:
    """Return whether a recorded argument is a list of lists, or so long that the record has only its hash."""
    if isinstance(value, list):
        return any(isinstance(each, list) or _is_table(each) for each in value)
    return isinstance(value, str) and re.fullmatch("#[0-9a-f]{12}", value) is not None
