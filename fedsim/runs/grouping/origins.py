"""Warnings about runs that come from different releases, libraries, code or processors."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import combinations, product, starmap
from pathlib import Path
from typing import Any

from fedsim.core import __version__
from fedsim.core.messages.name_lists import shortened
from fedsim.core.messages.warning_kinds import Warned, about
from fedsim.core.records.gpu_keys import GPU_KEYS, PRECISION_KEYS, SERVER_DEVICE
from fedsim.core.records.release_keys import BEGUN_BY, FALSE_EPSILON
from fedsim.runs.grouping.compared_settings import settings_of
from fedsim.runs.grouping.folds import fold_of
from fedsim.runs.grouping.run_values import DATA_HASH
from fedsim.runs.provenance.program import Allowed, shared_values
from fedsim.runs.provenance.stored_files import (
    STRATEGIES,
    CodeVersion,
    code_versions,
    entry_of,
    stored_files,
    strategy_hashes,
)
from fedsim.runs.results import Run
from fedsim.runs.settings import is_command

MAXIMUM_NAMED = 3
"""Maximum number of groups that a warning names."""

EARLIER_RELEASE = "runs are from an earlier release; CHANGELOG.md lists the results that were corrected since"

_OF_GPUS = (*GPU_KEYS, *PRECISION_KEYS, "fused_attention")
_EVEN_IF_MISSING = ("fedsim", "python", "machine", "code", *_OF_GPUS)


def named_groups(labels: Sequence[str]) -> str:
    """Return the beginning of a warning about some groups, such as ``groups fedavg; fedbuff``."""
    return f"group{'s' if len(labels) > 1 else ''} {shortened(labels, MAXIMUM_NAMED, '; ')}"


def origin_warnings(groups: Mapping[str, Sequence[Run]]) -> list[str]:
    """Return a warning for each version or processor in which runs differ; only one if they differ in fedsim's code."""
    groups = dict(sorted(groups.items()))  # the same lines for any order, so that a report has each once
    all_runs = [run for runs in groups.values() for run in runs]
    warnings: list[str] = []
    for label, runs in groups.items():
        if hashes := _different_data(runs):
            line = f"group {label}: runs differ in data, not only in the seed ({', '.join(sorted(hashes))})"
            warnings.append(Warned(line, "different data within a group"))
        if names := _different_values(runs):
            line = f"group {label}: runs are averaged as seeds, though they differ in {shortened(names)}"
            warnings.append(Warned(line, "different values within a group"))
    for name, commits in _versions_of(all_runs, "hub_commit", "model.name", "model.revision").items():
        warnings.append(f"runs differ in the hub's commit of {name} ({commits}); set model.revision to one commit")
    warnings += _rewritten(all_runs)
    warnings += _version_warnings(groups, all_runs)
    return warnings


def release_warnings(groups: Mapping[str, Sequence[Run]]) -> list[str]:
    """Return a line for each false epsilon and each change of release within a run, and one for earlier releases."""
    labels: dict[str, dict[str, None]] = defaultdict(dict)
    earlier: dict[str, None] = {}
    for label, runs in groups.items():
        for run in runs:
            release = run.manifest.get("fedsim")
            if FALSE_EPSILON in run.summary:
                labels[f"epsilon is false: {run.summary[FALSE_EPSILON]}; make the runs again"][label] = None
            if begun_by := run.manifest.get(BEGUN_BY):
                verb = "finished" if run.finished else "continued"
                labels[f"a run was begun by fedsim {begun_by}, and {verb} by fedsim {release}"][label] = None
            elif changes := run.manifest.get("changed_on_resume"):
                labels[f"a run was resumed after changes ({'; '.join(map(str, changes))})"][label] = None
            if (begun_by or release) not in (None, __version__):
                earlier[label] = None
    if earlier:
        labels[EARLIER_RELEASE] = earlier
    return [about(named_groups(list(each)), line) for line, each in labels.items()]


def _version_warnings(groups: Mapping[str, Sequence[Run]], all_runs: Sequence[Run]) -> list[str]:
    """Return the warnings about releases, libraries, processors and code."""
    origins, within = [_origin(run) for run in all_runs], _mixed_groups(groups)
    texts = _differences(origins)
    if "code" in texts and "code" not in within:
        # Runs with classes of users always differ in code, so only runs without such classes are compared.
        del texts["code"]
        fedsim_runs = filter(_has_only_fedsim_classes, (runs[0] for runs in groups.values()))
        texts |= _differences([{"code": _origin(run).get("code")} for run in fedsim_runs])
    if files := _edited_files(groups, all_runs):
        texts["code"] = f"{texts.get('code', 'code')} of {', '.join(files)}"
    # Another release comes with other code, formats and often other libraries, which is one fact for the reader.
    if any(name in texts and _has_several(name, origins) for name in ("fedsim", "code")):
        return [_difference_line(texts, within)]
    return [_difference_line({name: text}, within) for name, text in texts.items()]


def _mixed_groups(groups: Mapping[str, Sequence[Run]]) -> dict[str, list[str]]:
    """Return the labels of the groups whose own runs differ in an entry of their origin, by the entry's name."""
    within: dict[str, list[str]] = {}
    for label, runs in groups.items():
        for name in _differences([_origin(run) for run in runs]):
            within.setdefault(name, []).append(label)
    return within


def _edited_files(groups: Mapping[str, Sequence[Run]], all_runs: Sequence[Run]) -> list[str]:
    """Return the user's files that differ within a group, or between runs of commands, and the edited strategies."""
    # A script that starts one method after the other is among the files of its runs, and differs on purpose.
    of_commands = [run for run in all_runs if is_command(run.config)]
    names = {name for runs in (*groups.values(), of_commands) for name in _changed_own_files(runs)}
    first: dict[tuple[str, str], CodeVersion] = {}
    for run, role in product(all_runs, ("defining", "imported")):
        for name, version in strategy_hashes(run.manifest, role).items():
            if not first.setdefault((str(run.manifest.get("fedsim")), name), version).matches(version):
                names.add(name)
    return sorted(names)


def _has_several(name: str, origins: Sequence[Mapping[str, Any]]) -> bool:
    return len({str(each[name]) for each in origins if name in each}) > 1


def _difference_line(texts: Mapping[str, str], within: Mapping[str, Sequence[str]]) -> str:
    """Return one warning about some :func:`_differences`, given the :func:`_mixed_groups`."""
    labels = list(dict.fromkeys(label for name in texts for label in within.get(name, ())))
    subject = f"{named_groups(labels)}: runs" if labels else "groups"
    return Warned(f"{subject} differ in {', '.join(texts.values())}", f"different {', '.join(texts)}")


def _different_values(runs: Sequence[Run]) -> list[str]:
    """Return the names of the values in the user's modules in which some runs differ."""
    values = shared_values([run.manifest for run in runs])
    columns = {name: [each.get(name) for each in values] for own in values for name in own}
    seeds = [str(run.seed) for run in runs]
    names = [name for name, column in columns.items() if len(set(column)) > 1 and column != seeds]
    folders: dict[Path | None, Allowed] = {}
    return [name for name in names if not any(name in Allowed.of(run, folders).uncounted for run in runs)]


def _different_data(runs: Sequence[Run]) -> set[str]:
    """Return the short hashes of the data, if runs that should have the same data do not."""
    by_fold: dict[Any, list[str]] = {}
    for run in runs:
        if DATA_HASH in run.manifest:
            by_fold.setdefault(fold_of(run), []).append(str(run.manifest[DATA_HASH])[:8])
    # If the data depended on the seed, all runs would differ. Those of folds never do.
    return next((set(known) for fold, known in by_fold.items() if 1 < len(set(known)) < len(known) + bool(fold)), set())


def _versions_of(runs: Sequence[Run], key: str, *settings: str) -> dict[str, str]:
    """Return the short hashes ``key`` of each input that changed between runs, by the ``settings`` that name it."""
    found: dict[str, set[str]] = {}
    for run in runs:
        if key in run.manifest:
            values = settings_of(run).values
            name = "@".join(str(values[each]) for each in settings if values.get(each) is not None)
            found.setdefault(name, set()).add(str(run.manifest[key])[:8])
    return {name: ", ".join(sorted(hashes)) for name, hashes in sorted(found.items()) if name and len(hashes) > 1}


def _rewritten(runs: Sequence[Run]) -> list[str]:
    """Return a warning for each file that had several contents, except a partition that was written for each seed."""
    versions: dict[tuple[str, str], set[tuple[Any, str]]] = {}
    for run in runs:
        for key, sha256, path in stored_files(run):
            versions.setdefault((path, key), set()).add((run.seed, sha256[:8]))
    lines: dict[str, str] = {}
    for (path, _), pairs in sorted(versions.items()):
        seeds, hashes = map(set, zip(*pairs, strict=True))
        is_by_seed = len(seeds) == len(hashes) == len(pairs)
        if len(hashes) > 1 and not (is_by_seed and any(str(run.setting("partition.path")) == path for run in runs)):
            lines.setdefault(path, f"runs differ in the content of {path} ({', '.join(sorted(hashes))})")
    return list(lines.values())


def _changed_own_files(runs: Sequence[Run]) -> list[str]:
    """Return the names of the user's files of which runs have used several versions."""
    versions: dict[str, set[CodeVersion]] = {}
    for run in runs:
        for name, version in code_versions(run.manifest).items():
            if name != run.setting("data._target_"):  # the name of a program's data set depends on its position
                versions.setdefault(name, set()).add(version)
    return [name for name, used in versions.items() if not all(starmap(CodeVersion.matches, combinations(used, 2)))]


def _differences(origins: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Return a text such as ``torch (2.12.0, 2.13.0)`` for each entry that has several values, by name."""
    texts = {}
    for name in dict.fromkeys(name for origin in origins for name in origin):
        # A run records only the libraries that it has used, but the lack of a GPU is a difference.
        values = sorted({str(each.get(name)) for each in origins if name in each or name in _EVEN_IF_MISSING})
        if name == "fedsim":  # 0.9.0 before 0.10.0
            values.sort(key=lambda version: [each.zfill(9) for each in version.split(".")])
        if len(values) > 1:
            texts[name] = f"{name} ({', '.join(values)})"
    return texts


def _origin(run: Run) -> dict[str, Any]:
    """Return versions of libraries, properties of the processor, and eight digits of the hash of the code of a run."""
    manifest = run.manifest
    versions, execution = manifest.get("versions"), manifest.get("execution")
    origin = {name: manifest[name] for name in ("fedsim", "python", "machine") if name in manifest}
    origin |= dict(versions) if isinstance(versions, Mapping) else {}
    origin["instruction set"] = manifest.get("instruction_set")
    origin["matrix products"] = manifest.get("matrix_products")
    origin["kernel"] = execution.get("kernel") if isinstance(execution, Mapping) else None
    origin |= _gpus(manifest)
    if isinstance(execution, Mapping) and "device" in execution:
        origin["the server's device"] = execution.get(SERVER_DEVICE, "cpu")
    if "code_sha256" in manifest:  # strategies are compared one by one, because each run uses only some
        origin["code"] = str(entry_of(manifest, STRATEGIES).get("others_sha256", manifest["code_sha256"]))[:8]
    return origin


def _gpus(manifest: Mapping[str, Any]) -> dict[str, str]:
    """Return the models and libraries of the GPUs that a run and its workers have used; nothing without a GPU."""
    pool = manifest.get("pool")
    workers = pool.get("workers") if isinstance(pool, Mapping) else None
    kinds = [manifest.get("execution"), *(workers if isinstance(workers, list) else ())]
    values = {
        key: sorted({str(each[key]) for each in kinds if isinstance(each, Mapping) and key in each}) for key in _OF_GPUS
    }
    return {key: " and ".join(each) for key, each in values.items() if each}


def _has_only_fedsim_classes(run: Run) -> bool:
    """Return whether all classes in the configuration of a run are defined in fedsim."""
    classes = [str(value) for key, value in settings_of(run).values.items() if key.rpartition(".")[2] == "_target_"]
    return all(each.startswith("fedsim.") for each in classes)
