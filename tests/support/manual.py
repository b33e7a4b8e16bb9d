"""The code blocks of the README and of docs/, and the folder in which a reader runs them."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import pytest
from markdown_it import MarkdownIt

from support import ROOT

PAGES = ["README.md", *sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("docs/**/*.md"))]

SUFFIXES = {"python": "py", "yaml": "yaml", "csv": "csv", "toml": "toml", "ini": "service"}
"""The languages of blocks that may show a file, and the suffix of its name."""


class Block(NamedTuple):
    """A code block. An indented one has the language ``sh``; ``file`` is the name under which readers save it."""

    page: str
    line: int
    language: str
    text: str
    file: str | None

    @property
    def commands(self) -> list[str]:
        """The commands of a shell block, without comments."""
        lines = re.sub(r"\s*\\\n\s*", " ", self.text).splitlines() if self.language == "sh" else []
        return [command for line in lines if (command := re.sub(r"(^|\s)#.*", "", line).strip())]

    def run(self, **names: Any) -> dict[str, Any]:
        """Run a Python block as a script in which only ``names`` are defined, and return its names."""
        script = ModuleType("__main__").__dict__ | names
        exec(compile("\n" * self.line + self.text, str(ROOT / self.page), "exec", dont_inherit=True), script)
        return script


def parse(text: str, page: str) -> list[Block]:
    """Return the blocks of a page. A block is a file if the paragraph before it names one and ends with a colon."""
    found, before = [], ""
    for token in MarkdownIt().parse(text):
        if token.type in ("fence", "code_block") and token.map:
            language = token.info if token.type == "fence" else "sh"
            names = re.findall(rf"`([\w/]+\.{SUFFIXES[language]})`", before) if language in SUFFIXES else []
            file = names[-1] if names and before.endswith(":") else None
            found.append(Block(page, token.map[0] + 1, language, token.content, file))
        if token.content:
            before = token.content if token.type == "inline" else ""
    return found


@cache
def blocks(*pages: str) -> list[Block]:
    """Return the blocks of some pages, by default of the whole manual."""
    return [block for page in pages or PAGES for block in parse((ROOT / page).read_text(), page)]


def commands(*pages: str) -> list[str]:
    return [command for block in blocks(*pages) for command in block.commands]


def command_with(part: str, *pages: str) -> str:
    """Return the first command that contains ``part``."""
    return next(command for command in commands(*pages) if part in command)


def snippet_with(part: str, *pages: str) -> Block:
    """Return the first Python block that contains ``part``."""
    return next(block for block in blocks(*pages) if block.language == "python" and part in block.text)


def save(block: Block) -> None:
    assert block.file
    Path(block.file).parent.mkdir(parents=True, exist_ok=True)
    Path(block.file).write_text(block.text)


@contextmanager
def readers_folder(path: Path) -> Iterator[Path]:
    """Work in a folder with all files that the manual shows, and the experiments of a clone."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(path)
        patch.syspath_prepend(path)
        Path("experiments").symlink_to(ROOT / "experiments")
        shown = [block for block in blocks() if block.file]
        for block in shown:
            save(block)
        yield path
        for block in shown:  # another folder has its own copy of the module
            if block.language == "python":
                sys.modules.pop(Path(str(block.file)).stem, None)
