"""What the notebooks claim in prose they assert in code. `make docs` runs them."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
from support import ROOT

FOLDER = ROOT / "experiments/notebooks"
NOTEBOOKS = sorted(FOLDER.glob("*.py"))


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_is_in_percent_format_and_holds_itself_to_its_claims(path: Path) -> None:
    text = path.read_text()
    assert "formats: py:percent" in text.partition("# %%")[0]
    assert text.count("\n# %% [markdown]\n") >= 4
    assert any(isinstance(node, ast.Assert) for node in ast.walk(ast.parse(text)))


def test_the_readme_names_every_notebook() -> None:
    readme = (FOLDER / "README.md").read_text()
    assert NOTEBOOKS
    for path in NOTEBOOKS:
        assert f"({path.name})" in readme
