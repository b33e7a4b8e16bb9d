"""The Markdown pages of the repository, and the files that they link to."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

from docs.site.markup import index, join

GLOSSARY = "docs/glossary.md"
PATTERNS = ("*.md", "docs/**/*.md", "experiments/*.md", "experiments/*/*.md")
LINK = re.compile(r"\[([^\[\]]*)\]\(([^)#\s]+)(#[^)\s]*)?\)")
"""Text, target and anchor of a link or an image."""


def collect(root: Path, source: Path) -> dict[str, str]:
    """Return the text of each page by its path in the site, and copy the files that they link to into ``source``."""
    found = sorted(path for pattern in PATTERNS for path in root.glob(pattern))
    texts = {}
    for path in found:  # grows by the pages that are linked
        text = _with_site_links(path, root, source, found)
        has_title = re.match(r"(\s|<!--.*?-->)*# ", text, re.S)
        texts[_place(path, root).as_posix()] = text if has_title else f"# {path.parent.name}: {path.stem}\n\n{text}"
    return texts


def with_terms_indexed(text: str) -> str:
    """Return a page so that a search for one of its terms in bold type finds it first. Terms in code are left out."""
    title, rest = text.split("\n", 1)
    return join(title, index(re.findall(r"\*\*(\w[\w -]*)\*\*", rest)), rest.strip())


def _place(path: Path, root: Path) -> Path:
    """Return the path of a file in the site."""
    if path == root / "README.md":
        return Path("index.md")
    is_notebook = path.match("experiments/notebooks/*.py")
    return (path.with_suffix(".md") if is_notebook else path).relative_to(root)


def _with_site_links(page: Path, root: Path, source: Path, found: list[Path]) -> str:
    def replace(link: re.Match[str]) -> str:
        target = Path(os.path.normpath(page.parent / link[2]))
        if not target.exists() or not target.is_relative_to(root):  # an address, or an error that Sphinx reports
            return link[0]
        if target.is_dir():
            target /= "README.md"
            if not target.exists():
                return link[1]
        place = _place(target, root)
        if place.suffix != ".md":
            (source / place).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(target, source / place)
        elif target.suffix == ".md" and target not in found:
            found.append(target)
        return f"[{link[1]}]({os.path.relpath(root / place, page.parent)}{link[3] or ''})"

    return LINK.sub(replace, page.read_text())
