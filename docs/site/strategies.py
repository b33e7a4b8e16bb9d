"""A page for each strategy: the header of its file, its settings, what it works with, and its class."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType

from docs.site.markup import block, join, prose, table, unmarked
from docs.site.settings import choices, settings_table, target
from fedsim import LocalSGD
from fedsim.configuration.choices import preset, settings, summary
from fedsim.configuration.own_defaults import describe_defaults
from fedsim.core.records.method_names import FAMILIES

TABLES = ("docs/reference/strategies.md", "docs/reference/compatibility.md")
COMPATIBILITY = Path(__file__).parents[2] / TABLES[1]

PROSE = ("Symbols", "State", "Traffic", "Defaults", "Departures", "Released", "Variants", "Why")
"""Entries of a header that are running text. In the others, line breaks and columns are part of the algorithm."""

INDENT = 12
"""The column in which the entries of a header begin, after their labels."""


def pages() -> dict[str, str]:
    """Return the pages by their paths."""
    documented: set[str] = set()
    files = choices("strategy")
    in_order = sorted(files, key=lambda name: preset(files[name]) is not None)  # a class is not on a preset's page
    return {f"docs/reference/strategy/{name}.md": _page(name, files, documented) for name in in_order}


def with_links(text: str) -> str:
    """Return a page with a table of all strategies, with a link to the page of each."""
    for name in choices("strategy"):
        in_first_column = rf"^(\| [^|\n]*)`{name}`"
        text = re.sub(in_first_column, rf"\1[`{name}`](strategy/{name}.md)", text, count=1, flags=re.M)
    return text


def _page(name: str, files: dict[str, Path], documented: set[str]) -> str:
    changes = preset(files[name])
    base = name
    while (inner := preset(files[base])) is not None:
        base = inner.strategy
    class_name = str(target(files[base]))
    module = import_module(class_name.rpartition(".")[0])
    title, _, header = (inspect.getdoc(module) or "").partition("\n\n")
    parts = [f"# `strategy={name}`", _with_papers(prose(summary(files[name]))) + "."]
    if changes is not None:
        chosen = "".join(f" `{group}={choice}`" for group, choice in changes.choices.items())
        parts.append(f"This is a preset of [`strategy={changes.strategy}`]({changes.strategy}.md){chosen}.")
    for family, names in FAMILIES.items():
        if name in names:
            others = ", ".join(f"[`{each}`]({each}.md)" for each in names if each != name)
            parts.append(f"Its [family](../strategies.md) is *{family}*, with {others}.")
    parts += ["## Algorithm", _with_papers(prose(title)), *_header(header), "## Settings"]
    rows = {each.key: each for path in (files[base], files[name]) for each in settings("strategy", path)}
    parts += [settings_table(rows.values()), "Local training is set by [`local`](../settings/local.md)."]
    if name != "flower" and changes is None:
        parts += [f"It {line}." for line in describe_defaults(name)]
    parts += [*_works_with(name), "## In Python"]
    if class_name in documented or not class_name.startswith("fedsim.strategies."):
        return join(*parts, f"{{py:class}}`{class_name}`")
    classes = [each for each in (class_name, *_local_rules(module)) if each not in documented]
    documented.update(classes)
    entries = (f".. autoclass:: {each}\n   :members:\n   :show-inheritance:" for each in classes)
    return join(*parts, block("\n\n".join(entries), "{eval-rst}"))


def _local_rules(module: ModuleType) -> Iterator[str]:
    """Yield the full names of the local rules in a module or its file ``_steps``: the halves of clients."""
    for name, each in inspect.getmembers(module, inspect.isclass):
        is_own = each.__module__ in (module.__name__, f"{module.__name__}_steps")
        if issubclass(each, LocalSGD) and is_own and each.__name__ == name:
            yield f"{each.__module__}.{name}"


def _with_papers(text: str) -> str:
    text = re.sub(r"DOI (10\.[^()\s]+)", r"[\g<0>](https://doi.org/\1)", text)
    return re.sub(r"arXiv (\d{4}\.\d{4,5})", r"[\g<0>](https://arxiv.org/abs/\1)", text)


def _header(text: str) -> Iterator[str]:
    """Yield the entries and paragraphs of a header as Markdown."""
    for paragraph in filter(None, text.split("\n\n")):
        if paragraph.startswith("- "):
            yield "\n".join(map(prose, re.split(r"\n(?=- )", paragraph)))
            continue
        if not re.match(r"\S.{0,9}  +\S", paragraph):
            is_formatted = re.search(r"^ ", paragraph, re.M)
            yield _formulas(paragraph) if is_formatted else _with_papers(prose(paragraph.replace("::", ":")))
            continue
        for entry in re.split(r"\n(?=\S)", paragraph):
            label, body = entry[:INDENT].strip(), " " * INDENT + entry[INDENT:]
            if entry[INDENT - 1 : INDENT] != " ":
                yield _formulas(entry)
            elif label in PROSE:
                yield f"**{label}.** {_with_papers(prose(body))}"
            else:
                yield f"**{prose(label)}**\n\n{_formulas(body)}"


def _formulas(text: str) -> str:
    return block(unmarked(textwrap.dedent(text)))


def _works_with(name: str) -> list[str]:
    """Return a section with the strategy's row in the table of what works with what; empty if it has none."""
    generated = COMPATIBILITY.read_text().partition("\n## Other limits")[0]
    lines = re.findall(rf"^\| (?:strategy |[^|\n]*`{name}`).*", generated, re.M)
    if len(lines) != 2:
        return []
    headings, row = (line.strip("| ").split(" | ")[1:] for line in lines)
    return [
        "## Works with",
        table(("with", "works"), zip(headings, row, strict=True)),
        "See [what works with what](../compatibility.md).",
    ]
