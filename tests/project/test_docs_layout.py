"""A guide covers one task in about ten minutes of reading, and code blocks fit the page of the site."""

from __future__ import annotations

from support import ROOT, manual

COLUMNS = 88
"""The site shows 97 in a window of 1,100 pixels; this leaves room for wider fonts."""

LINES, WORDS = 320, 2200


def test_code_blocks_fit_the_page() -> None:
    widths = {f"{each.page}:{each.line}": max(map(len, each.text.split("\n"))) for each in manual.blocks()}
    assert {where: width for where, width in widths.items() if width > COLUMNS} == {}


def test_recipes_are_short() -> None:
    texts = {path.name: path.read_text() for path in ROOT.glob("docs/how-to/*.md")}
    sizes = {name: (len(text.splitlines()), len(text.split())) for name, text in texts.items()}
    assert sizes
    long = {name: (lines, words) for name, (lines, words) in sizes.items() if lines > LINES or words > WORDS}
    assert long == {}, "split the page, or move its cases to docs/reference/"
