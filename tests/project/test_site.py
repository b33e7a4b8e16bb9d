"""The site has every page in its navigation, and its links lead where those of the Markdown do."""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path

import pytest
from support import ROOT

REPOSITORY = {
    "README.md": "# Top\n\n[manual](docs), ![curve](experiments/new/curve.png), [code](experiments/code)",
    "docs/README.md": "# Index\n\n## Learn\n\n- [b](how-to/b.md#part)\n- [a](how-to/a.md), [top](../README.md)",
    "docs/how-to/a.md": "# How to add\n\n[notebook](../../experiments/notebooks/n.py) [gone](gone.md) `f[0](x)`",
    "docs/how-to/b.md": "# B\n\n[deep](../../experiments/new/more/deep.md)",
    "docs/how-to/forgotten.md": "# How to be left out of the index",
    "experiments/code/run.py": "",
    "experiments/new/README.md": "# New",
    "experiments/new/curve.png": "picture",
    "experiments/new/more/deep.md": "# Deep",
    "experiments/new/report.md": "| a table | without a title |",
    "experiments/notebooks/n.py": "",
}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    monkeypatch.syspath_prepend(ROOT)
    for name, text in REPOSITORY.items():
        (tmp_path / "repository" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "repository" / name).write_text(text)
    texts = import_module("docs.site.pages").collect(tmp_path / "repository", tmp_path / "source")
    return import_module("docs.site.navigation").with_contents(texts)


def test_every_page_is_in_the_navigation_once(site: dict[str, str]) -> None:
    entries = re.findall(r"(?:^| <)/([^>\n]*)", "\n".join(site.values()), re.M)
    assert sorted(entries) == sorted(name for name in REPOSITORY if name.endswith(".md") and name != "README.md")
    assert ":caption: Learn\n\n/docs/how-to/b.md\nAdd </docs/how-to/a.md>\n" in site["index.md"]
    assert ":caption: How to\n\nBe left out of the index </docs/how-to/forgotten.md>\n" in site["index.md"]
    assert "/experiments/new/report.md" in site["experiments/new/README.md"]
    assert site["experiments/new/report.md"].startswith("# new: report\n")


def test_links_lead_to_the_pages_of_the_site(site: dict[str, str], tmp_path: Path) -> None:
    assert "[manual](docs/README.md), ![curve](experiments/new/curve.png), code\n" in site["index.md"]
    assert (tmp_path / "source/experiments/new/curve.png").read_text() == "picture"
    assert "[b](how-to/b.md#part)" in site["docs/README.md"]
    assert "[top](../index.md)" in site["docs/README.md"]
    assert "[notebook](../../experiments/notebooks/n.md) [gone](gone.md) `f[0](x)`" in site["docs/how-to/a.md"]


def test_the_terms_of_the_glossary_become_entries_of_the_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT)
    rows = "| **global model** | a **`b`** |\n| **edge**, **held-out** | c |\n"
    page = import_module("docs.site.pages").with_terms_indexed(f"# Glossary\n\n{rows}")
    assert re.findall(r"^ +! (.*)", page, re.M) == ["global model", "edge", "held-out"]
    assert page.startswith("# Glossary\n")
    assert page.endswith(f"\n\n{rows}")


@pytest.fixture
def moved(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    monkeypatch.syspath_prepend(ROOT)
    return import_module("docs.site.redirects").moved_pages()


def test_redirects_lead_from_removed_pages_to_existing_ones(moved: dict[str, str]) -> None:
    assert [old for old in moved if (ROOT / "docs" / old).exists()] == []
    assert [new for new in moved.values() if not (ROOT / "docs" / new).is_file()] == []
