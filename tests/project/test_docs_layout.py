"""Code blocks fit the page of the site."""

from __future__ import annotations

from support import manual

COLUMNS = 88
"""The site shows 97 in a window of 1,100 pixels; this leaves room for wider fonts."""


def test_code_blocks_fit_the_page() -> None:
    widths = {f"{each.page}:{each.line}": max(map(len, each.text.split("\n"))) for each in manual.blocks()}
    assert {where: width for where, width in widths.items() if width > COLUMNS} == {}
