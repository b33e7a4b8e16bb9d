"""Keeps jobs that have read different versions of a file from working on one study at the same time.

Each job locks a file with its hashes. It waits only for earlier jobs, so the latest one ends last.

A job keeps its Python and yaml files and its shared data as they were at its start. Each run itself reads other data,
the other files that settings name, those in ``strategies/``, and modules that are first imported during the training.
On a file system without locks, jobs do not wait, and the report warns of mixed versions.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import secrets
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO

import yaml

from fedsim.configuration.yaml_files import SUFFIXES
from fedsim.core.disk.files import is_held, lock_file
from fedsim.core.errors import FedsimError
from fedsim.core.user_code.snapshot import current_snapshot
from fedsim.runs import print_warning
from fedsim.runs.results import read_mapping
from fedsim.sweeps.one_run.members import WAIT_SECONDS

PREFIX = ".fedsim-job"
"""The beginning of the names of these files, in the study's folder."""


def job_versions(inputs: Mapping[str, str]) -> dict[str, str]:
    """Return the hashes of a study's inputs, and of the yaml files that the command has read."""
    versions, snapshot = dict(inputs), current_snapshot()
    # Runs do not import the script. Its definitions have their own hashes.
    versions.pop(os.path.basename(getattr(sys.modules["__main__"], "__file__", None) or ""), None)
    if snapshot is not None:
        for path, source in snapshot.files.items():
            if path.endswith(tuple(SUFFIXES)):
                with contextlib.suppress(yaml.YAMLError):  # no run uses such a file
                    without_comments = repr(list(yaml.parse(source.text, yaml.SafeLoader)))
                    versions[os.path.relpath(path)] = hashlib.sha256(without_comments.encode()).hexdigest()
    return versions


def other_versions(folder: Path, versions: Mapping[str, str]) -> dict[Path, set[str]]:
    """Return the names of the inputs in which living jobs differ, by the file of each such job."""
    found = {}
    for path in filter(is_held, folder.glob(f"{PREFIX}-*")):
        with contextlib.suppress(FedsimError):  # it has just ended
            theirs = read_mapping(path)
            if names := {key.partition("\t")[0] for key, each in versions.items() if theirs.get(key, each) != each}:
                found[path] = names
    return found


def conflict_text(folder: Path, others: Mapping[Path, set[str]]) -> str:
    """Return the beginning of a line about some :func:`other_versions`."""
    names = ", ".join(sorted(set().union(*others.values())))
    return f"{folder}: an earlier job is using another version of {names}"


@contextlib.contextmanager
def taking_turns(folder: Path, versions: Mapping[str, str]) -> Iterator[None]:
    """Context of a job. It begins when the earlier jobs with other :func:`job_versions` have ended."""
    with contextlib.ExitStack() as stack:
        others = {}
        with contextlib.suppress(OSError):  # the study reports a folder that it cannot write
            folder.mkdir(parents=True, exist_ok=True)
            with _locked(folder / f"{PREFIX}s"):  # so that of two jobs, exactly one is the earlier one
                others = other_versions(folder, versions)
                own = folder / f"{PREFIX}-{secrets.token_hex(8)}"
                file = stack.enter_context(_locked(own))
                stack.callback(own.unlink, missing_ok=True)
                os.write(file.fileno(), json.dumps(versions).encode())
                for path in folder.glob(f"{PREFIX}-*"):
                    if not is_held(path):  # that of a killed job
                        path.unlink(missing_ok=True)
        if others:
            print_warning(f"{conflict_text(folder, others)}; this one waits until that job has ended")
        while any(map(is_held, others)):
            time.sleep(WAIT_SECONDS)
        yield


def _locked(path: Path) -> IO[str]:
    with contextlib.suppress(FileExistsError):
        path.touch(exist_ok=False)
    while (file := lock_file(path)) is None:
        time.sleep(0.05)
    return file
