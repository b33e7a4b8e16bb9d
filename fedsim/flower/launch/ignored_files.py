"""Finds the files of a folder that Git ignores.

``git check-ignore`` cannot do this: it needs Git and a repository, and it reads no rule below an ignored folder. So
pathspec matches the patterns, and Git, if it is installed, only provides its settings and the tracked files.

The ``.gitignore`` files above and below the folder count, and so do ``.git/info/exclude`` and the global ignore file. A
rule that ignores the folder itself does not. As in Git, a tracked file is not ignored, unless the folder's own
``.gitignore`` lists it.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from fedsim.core.disk.git import git

_END = "\0"
"""Ends each pattern and path. Otherwise pathspec lets ``!folder`` include all files in the folder, unlike Git."""

_CLASSES = {"digit": "0-9", "lower": "a-z", "upper": "A-Z", "alpha": "a-zA-Z", "alnum": "a-zA-Z0-9"}
_CLASSES |= {"xdigit": "0-9a-fA-F", "blank": " \t", "space": " \t-\r", "cntrl": "\x01-\x1f\x7f", "print": " -~"}
_CLASSES |= {"graph": '"-~!', "punct": '"-.!:-@[-`{-~'}
"""Git's classes of characters, such as ``[[:digit:]]``, which pathspec lacks."""


class _IgnoreRule(NamedTuple):
    """A line of an ignore file, which applies below ``folder``."""

    folder: Path
    pattern: re.Pattern[str]
    ignores: bool
    only_folders: bool

    def matches(self, path: Path) -> bool:
        if not self.pattern.search(path.relative_to(self.folder).as_posix() + _END):
            return False
        return not self.only_folders or path.is_dir()


class IgnoredFiles:
    """The ignored paths below a resolved folder, without the rules that ignore this folder itself.

    Outside a repository, the ``.gitignore`` files of all folders above count.

    Raises:
        OSError: if a file of rules cannot be read.
    """

    def __init__(self, folder: Path) -> None:
        above = [folder, *folder.parents]
        top = next((each for each in above if os.path.exists(each / ".git")), above[-1])
        self._folder = folder
        self._flags = re.IGNORECASE if git(folder, "config", "--bool", "core.ignoreCase") == "true" else re.NOFLAG
        self._tracked = set(git(folder, "ls-files", "-z").split("\0"))
        rules: list[_IgnoreRule] = []
        for each in above[above.index(top) :: -1]:
            while (rule := _ignoring(rules, each)) is not None:
                rules = [other for other in rules if other is not rule]
            rules = self._with_rules_of(each, rules)
        self._rules = {folder: rules}
        # Flower never packs what an app's own .gitignore lists, so users may rely on that for tracked files, too.
        self._own = self._read(folder / ".gitignore", folder)

    def __contains__(self, path: Path) -> bool:
        name, folder = path.relative_to(self._folder), self._folder
        for part in name.parts:
            if folder not in self._rules:
                self._rules[folder] = self._with_rules_of(folder, self._rules[folder.parent])
            is_ignored = _ignoring(self._rules[folder], folder / part)
            if is_ignored and (name.as_posix() not in self._tracked or _ignoring(self._own, folder / part)):
                return True
            folder /= part
        return False

    def _with_rules_of(self, folder: Path, above: list[_IgnoreRule]) -> list[_IgnoreRule]:
        """Return the rules for the entries of a folder; later ones take precedence."""
        names = [".gitignore"]
        if os.path.exists(folder / ".git"):
            settings = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
            of_user = git(folder, "config", "--path", "core.excludesFile") or f"{settings}/git/ignore"
            names[:0] = of_user, git(folder, "rev-parse", "--git-path", "info/exclude") or ".git/info/exclude"
        return above + [rule for name in names for rule in self._read(folder / name, folder)]

    def _read(self, file: Path, folder: Path) -> list[_IgnoreRule]:
        if not os.path.isfile(file):
            return []
        rules = []
        for line in file.read_text("utf-8-sig", "surrogateescape").split("\n"):
            text = re.sub(r"(\\.)| +$", r"\1", line)  # spaces at the end count only after a backslash
            glob = re.sub(r"/\*\*$", "/**/*", text.removesuffix("/"))
            glob = re.sub(r"\[:(\w+):\]", lambda found: _CLASSES.get(found[1], found[0]), glob)
            with contextlib.suppress(ValueError, re.error):  # in Git, an invalid pattern matches nothing
                GitIgnoreSpec.from_lines([glob])  # a last backslash would escape `_END`
                for each in GitIgnoreSpec.from_lines([glob + _END]).patterns:
                    if each.regex is not None:
                        pattern = re.compile(each.regex.pattern, self._flags | re.DOTALL)
                        rules.append(_IgnoreRule(folder, pattern, bool(each.include), text.endswith("/")))
        return rules


def _ignoring(rules: list[_IgnoreRule], path: Path) -> _IgnoreRule | None:
    """Return the last rule that matches a path, unless it is a negation."""
    last = next((each for each in reversed(rules) if each.matches(path)), None)
    return last if last is not None and last.ignores else None
