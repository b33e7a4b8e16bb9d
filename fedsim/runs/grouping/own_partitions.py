"""Lets runs with a user's partition for each seed be seeds of one method, as with the partitions that fedsim draws."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from fedsim.runs.grouping.evidence import Evidence, add_evidence
from fedsim.runs.grouping.run_values import DATA_HASH, ComparedSettings
from fedsim.runs.provenance.loaded_data import EXAMPLES

BY_SEED = "one for each seed"
"""The beginning of the value that replaces the partitions of such runs."""


def has_partition_by_seed(settings: ComparedSettings) -> bool:
    """Return whether :func:`join_partitions` has replaced the partition of a run."""
    return any(each.startswith(BY_SEED) for each in settings.texts.values())


def join_partitions(settings: Sequence[ComparedSettings], evidence: Sequence[Evidence]) -> None:
    """Give equal settings to runs that differ only in seed and partition, if each seed has a partition of its own."""
    runs = [each.run for each in evidence]
    examples = {str(run.manifest.get(DATA_HASH)): run.manifest[EXAMPLES] for run in runs if EXAMPLES in run.manifest}
    masks = {at: mask for at, own in enumerate(settings) if (mask := _without_partition(own.values, examples))}
    partitions = {at: repr([settings[at].values[key] for key in sorted(mask)]) for at, mask in masks.items()}
    for at, mask in masks.items():
        for key in [key for key in evidence[at].values if key.rpartition(".")[0] in mask]:  # the rows of an argument
            del evidence[at].values[key]
    masked = [settings[at].values | mask for at, mask in masks.items()]
    add_evidence(masked, [evidence[at] for at in masks])
    methods = defaultdict(list)
    for at, values in zip(masks, masked, strict=True):
        methods[json.dumps(values, sort_keys=True, default=str)].append(at)
    # Methods are compared seed by seed, so those with other partitions for the same seeds keep other settings.
    series: list[tuple[dict[str, str], list[int]]] = []
    for members in sorted(methods.values(), key=len, reverse=True):
        pairs = {(str(runs[at].seed), partitions[at]) for at in members}
        if len(set(dict(pairs).values())) < len(pairs):
            continue
        for known, joined in series:
            fits = all(known.get(seed, each) == each for seed, each in pairs) and masks[joined[0]] == masks[members[0]]
            if fits and (len(pairs) > 1 or pairs <= known.items()):
                known.update(pairs)
                joined += members
                break
        else:
            series += [(dict(pairs), members)] if len(pairs) > 1 else []
    for _, members in series:
        first = min(members, key=lambda at: str(runs[at].seed))
        for key in masks[first]:
            if len({settings[at].as_json(key) for at in members}) > 1:
                value, text = settings[first].as_json(key), settings[first].as_text(key)
                for at in members:
                    settings[at].values[key], settings[at].texts[key] = f"{BY_SEED} {value}", f"{BY_SEED} from {text}"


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
