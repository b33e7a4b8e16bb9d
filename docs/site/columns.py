"""The reference of the tables of a run, from the types and the docstrings of their columns."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping

from sphinx.pycode import ModuleAnalyzer

from docs.site.markup import join, prose, table
from fedsim.core.records import log
from fedsim.runs.storage import keys
from fedsim.runs.storage.assessment import site_table
from fedsim.runs.storage.client_metrics import ClientMetrics
from fedsim.runs.storage.summary import client_table

TABLES = {"metrics": "METRIC_COLUMNS", "events": "EVENT_COLUMNS", "links": "LINK_COLUMNS"}


def pages() -> dict[str, str]:
    """Return the page by its path."""
    docstrings = ModuleAnalyzer.for_module(log.__name__).find_attr_docs()
    parts = ["# Columns of the tables", "The tables are among the [files of a run](files.md)."]
    for name, constant in TABLES.items():
        parts += [f"## {name}", _described("\n".join(docstrings["", constant]), getattr(log, constant))]
    parts += ["## clients", _described(inspect.getdoc(client_table) or "", {})]
    parts += ["## client_metrics", _described(inspect.getdoc(ClientMetrics.table) or "", {})]
    parts += ["## sites", _described(inspect.getdoc(site_table) or "", {})]
    parts += ["## Keys of the summary and the manifest", _described(keys.__doc__ or "", {}, "key")]
    return {"docs/reference/columns.md": join(*parts)}


def _described(docstring: str, types: Mapping[str, str], head: str = "column") -> str:
    """Return a docstring as Markdown. Its lists of the form "- ``column``: meaning" become tables."""
    parts = []
    for paragraph in docstring.split("\n\n"):
        rows = re.findall(r"^- (``.+?``): (.*(?:\n  .*)*)", paragraph, re.M)
        if not rows:
            parts.append(prose(re.sub(r"^Return the", "The", paragraph)))
        elif rows[0][0].strip("`") in types:
            cells = [(names, types.get(names.strip("`"), ""), prose(meaning)) for names, meaning in rows]
            parts.append(table(("column", "type", "meaning"), cells))
        else:
            parts.append(table((head, "meaning"), [(names, prose(meaning)) for names, meaning in rows]))
    return join(*parts).replace("``docs/reference/files.md``", "[files of a run](files.md)")
