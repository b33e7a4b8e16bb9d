"""The file ``study.yaml`` in the folder of a study: the study as it was given, its overrides, and its Git commits."""

from __future__ import annotations

import contextlib
import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.core.disk.files import read_text, yaml_text
from fedsim.core.disk.git import commit_text, git
from fedsim.core.disk.outputs import is_output, output
from fedsim.core.errors import one_line
from fedsim.core.user_code.introspection import is_user_code
from fedsim.core.user_code.snapshot import current_snapshot
from fedsim.runs import print_warning
from fedsim.studies.definition.imports import imports_of
from fedsim.studies.definition.values import plain

GIVEN_FILES = ("study.yaml", "study.given.yaml")
"""The second name is for a folder in which the first is the user's own file."""

COMMIT, OVERRIDES = "# git commit: ", "# overrides: "


class GivenStudy(NamedTuple):
    """The arguments of a study: the name of its file or an empty text, its content, and its overrides."""

    source: str
    content: Mapping[str, Any]
    overrides: Sequence[str]

    def write(self, folder: Path, makes_runs: bool) -> None:
        """Write the file. It keeps the commits of earlier commands, and gets this one's if it ``makes_runs``."""
        free = [name for name in GIVEN_FILES if not os.path.lexists(folder / name) or is_output(folder, name)]
        if not free:
            print_warning(f"{folder / GIVEN_FILES[-1]}: was edited, so the study is not stored; rename or delete it")
            return
        path = folder / free[0]
        before = read_text(path) if path.exists() else ""
        commits = [line for line in before.splitlines() if line.startswith(COMMIT)]
        if makes_runs:
            present = _commit_lines(folder)
            commits = [line for line in commits if line not in present] + present
        lines = [f"# study: {self.source or 'a mapping in Python'}", f"{OVERRIDES}{shlex.join(self.overrides)}"]
        # By character, because `one_line` shortens a long text.
        comments = ["".join(map(one_line, line)).rstrip() for line in (*lines, *commits)]
        content = plain(self.content)
        text = "\n".join([*dict.fromkeys(comments), yaml_text(imports_of(content)[0] | content)])
        if text != before:
            with output(folder, path.name) as draft:
                draft.write_text(text, encoding="utf-8", newline="\n")


def warn_of_missing_overrides(path: Path, given: Sequence[str]) -> None:
    """Warn if a stored study is run again without the overrides that it had."""
    if path.name in GIVEN_FILES:
        keys = {"out", "overwrite", *(each.partition("=")[0] for each in given)}
        with contextlib.suppress(OSError, ValueError):  # the user has written or edited the file
            lines = [
                line.removeprefix(OVERRIDES) for line in read_text(path).splitlines() if line.startswith(OVERRIDES)
            ]
            words = [word for line in lines for word in shlex.split(line) if not word.startswith("hydra")]
            if missing := [word for word in words if word.partition("=")[0] not in keys]:
                print_warning(f"{path}: was run with {shlex.join(missing)}; add this to repeat the same study")


def _commit_lines(folder: Path) -> list[str]:
    """Return a line for the repository of the working directory, and for each other one with code of the study."""
    snapshot = current_snapshot()
    names = snapshot.files if snapshot else {}
    files = [Path(name).resolve() for name in names if name.endswith(".py") and is_user_code(name)]
    used: dict[str, list[Path]] = {}
    for place in dict.fromkeys([Path.cwd(), *(each.parent for each in files)]):
        if root := git(place, "rev-parse", "--show-toplevel"):
            used.setdefault(root, []).extend(each for each in files if each.parent == place)
    texts = {Path(root): commit_text(Path(root), own, folder.resolve()) for root, own in used.items()}
    return [f"{COMMIT}{text} ({root.name})" for root, text in texts.items() if text]
