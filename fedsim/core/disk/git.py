"""Reads Git repositories without running a program that their settings name."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable
from pathlib import Path


def git(folder: Path, *words: str) -> str:
    """Return the output of a command of Git; empty if it fails, or if Git is not installed."""
    of_caller = "GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR", "GIT_CONFIG"
    environment = {name: value for name, value in os.environ.items() if name not in of_caller}
    # A repository's settings can name programs that watch its files, or that fetch its missing objects.
    command = ["git", "-C", str(folder), "-c", "core.fsmonitor=", *words]
    environment["GIT_ALLOW_PROTOCOL"] = ""
    try:
        done = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return os.fsdecode(done.stdout).removesuffix("\n")


def commit_text(root: Path, used: Iterable[Path], output: Path) -> str:
    """Return the commit of a work tree, with a mark if it has changes; empty without a commit.

    Args:
        root: the top folder of the work tree.
        used: files within it, which are a change if Git does not track them.
        output: a folder whose changes do not count, unless it has one of these files.
    """
    if not (commit := git(root, "rev-parse", "--verify", "HEAD")):
        return ""
    used = list(used)
    # A comparison of files would run the repository's filters, and those of its submodules.
    keys = git(root, "config", "-z", "--name-only", "--get-regexp", r"^filter\.").split("\0")
    words = [word for key in keys if key for word in ("-c", f"{key}=")]
    words += ["--no-optional-locks", "status", "--porcelain", "--branch", "-uno", "--ignore-submodules=dirty"]
    if root in output.parents and not any(output in each.parents for each in used):
        words += ["--", f":(exclude,literal){output.relative_to(root)}"]
    if any("=" in key for key in keys) or not (status := git(root, *words)):  # `-c` cannot name such a key
        return f"{commit}, not checked for changes"
    tracked = {root / name for name in git(root, "ls-files", "-z").split("\0")}
    if status.splitlines()[1:] or not tracked.issuperset(used):
        return f"{commit}, with uncommitted changes"
    return commit
