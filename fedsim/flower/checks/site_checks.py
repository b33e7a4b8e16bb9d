"""The check of a site's table against the run's encoding: what the node sends, and what the server makes of it.

The checks are those of ``fedsim predict``. Their messages quote values, so they stay in the node's output. The server
only gets the kinds of findings, and names of columns that it has sent itself.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from flwr.app import ConfigRecord, RecordDict

from fedsim.core.checks import check_bool, plain_name
from fedsim.core.errors import ConfigError
from fedsim.data.encoding import Encoding
from fedsim.data.findings import MISFITS, Misfit, MisfitError
from fedsim.data.summary import listed
from fedsim.data.tables.settings import as_list
from fedsim.problems import Problem

FINDINGS = "findings"
"""The name of a record in a description, with the columns of each kind in ``MISFITS``, or with ``unchecked``."""

SHARE = "share-findings"
"""The setting by which a node sends its findings in a private run."""

UNCHECKED = {
    "loader": "they come from a loader or a reader of your own",
    "private": f"in a private run, findings stay in the node's output, unless its --node-config has {SHARE}=true",
}


def may_share(is_private: bool, node_config: Mapping[str, Any]) -> bool:
    """Return whether a node sends its findings."""
    return check_bool(SHARE, node_config.get(SHARE, not is_private))


def findings_record(problem: Problem, has_loader: bool, shares: bool) -> ConfigRecord:
    """Print the findings in a node's own data, and return their record."""
    findings = None if has_loader else getattr(getattr(problem, "data", None), "findings", None)
    if findings is None or findings.misfits is None:
        return ConfigRecord({"unchecked": "loader"})
    columns: dict[str, Any] = {}
    for each in findings.misfits:
        print(f"fedsim: data check: {each.details}", file=sys.stderr, flush=True)
        columns.setdefault(each.kind, []).append(each.column)
    return ConfigRecord(columns if shares else {"unchecked": "private"})


def without_values(error: ConfigError, path: str, encoding: Encoding, shares: bool) -> ConfigError:
    """Print why a node cannot read its table, and return an error for the server that quotes nothing of the file."""
    print(f"fedsim: {error}", file=sys.stderr, flush=True)
    misfit = error.misfit if isinstance(error, MisfitError) and shares else Misfit("", "", "")
    columns = [each for each in _columns(encoding) if plain_name(each) == plain_name(misfit.column)]
    what = _line(misfit.kind, columns[:1]) if misfit.kind and columns else "it does not fit the run's data"
    return ConfigError(f"data={path}: {what}; the node's output has the details")


def received_findings(description: RecordDict, encoding: Encoding) -> tuple[list[str], str]:
    """Return a line for each kind of finding in a node's description, and why its table is unchecked, if it is."""
    record = description.config_records.get(FINDINGS, ConfigRecord({"unchecked": ""}))
    if "unchecked" in record:
        return [], UNCHECKED.get(str(record["unchecked"]), "the node gives no known reason")
    known = ["", *_columns(encoding)]  # the first for findings about whole rows
    sent = {kind: set(as_list(record.get(kind))) for kind in MISFITS}
    found = {kind: [each for each in known if each in columns] for kind, columns in sent.items()}
    return [_line(kind, columns) for kind, columns in found.items() if columns], ""


def _columns(encoding: Encoding) -> list[str]:
    inputs = encoding.inputs
    names = *(each["name"] for each in inputs.get("columns", ())), *as_list(inputs.get("text"))
    return [str(each) for each in (*names, *as_list(inputs.get("label")))]


def _line(kind: str, columns: list[str]) -> str:
    noun = "columns" if len(columns) > 1 else "column"
    return MISFITS[kind].format(f"{noun} {listed(columns, 20)}")
