"""Writes the sources of the site to OUT/source, and builds OUT/html from them. Each warning of Sphinx is an error."""

from __future__ import annotations

import argparse
import re
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from sphinx.cmd.build import build_main

from docs.site import api, columns, commands, navigation, notebooks, pages, settings, strategies

FOLDER = Path(__file__).parent
ROOT = FOLDER.parents[1]


def write_sources(source: Path, execute: bool) -> None:
    """Write all pages and their files into the folder ``source``; with ``execute``, notebooks have their outputs."""
    scripts = sorted(ROOT.glob("experiments/notebooks/*.py"))
    with ThreadPoolExecutor(2) as threads:  # each waits for the process of a notebook
        running = threads.map(lambda script: notebooks.page(script, source / "experiments/notebooks", execute), scripts)
        texts = pages.collect(ROOT, source)
        for part in (commands, settings, strategies, columns, api):
            texts |= part.pages()
        texts |= {f"experiments/notebooks/{path.stem}.md": text for path, text in zip(scripts, running, strict=True)}
    texts |= {name: strategies.with_links(texts[name]) for name in strategies.TABLES}
    texts[pages.GLOSSARY] = pages.with_terms_indexed(texts[pages.GLOSSARY])
    for name, text in navigation.with_contents(texts).items():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text(text)


def foreign_requests(html: Path) -> list[str]:
    """Return the addresses on other hosts that a browser would load with the pages in a folder."""
    loaded = re.compile(r"""(?:<\w[^<>]* src=|<link[^<>]* href=|url\(|@import )["']?((?:https?:)?//[^\s"')>]+)""")
    files = [*html.rglob("*.html"), *html.rglob("*.css")]
    return [f"{path.relative_to(html)}: {address}" for path in files for address in loaded.findall(path.read_text())]


def main() -> int:
    """Build the site and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m docs.site", description=__doc__)
    parser.add_argument("--out", type=Path, default=ROOT / "build/docs", help="default: build/docs")
    parser.add_argument("--no-execute", action="store_true", help="show the notebooks without running them")
    options = parser.parse_args()
    source, html, cache = (options.out.resolve() / name for name in ("source", "html", "doctrees"))
    for folder in (source, html, cache):  # Sphinx would keep removed pages, and not repeat its warnings
        shutil.rmtree(folder, ignore_errors=True)
    write_sources(source, execute=not options.no_execute)
    flags = ["--fail-on-warning", "--quiet", "--conf-dir", str(FOLDER), "--doctree-dir", str(cache)]
    if status := build_main([*flags, str(source), str(html)]):
        return status
    if found := foreign_requests(html):
        print("The site must work offline, but loads:", *found, sep="\n", file=sys.stderr)
        return 1
    print(f"Open {html / 'index.html'}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
