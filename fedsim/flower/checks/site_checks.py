"""The check of a site's data against the run's encoding: what the node sends, and what the server makes of it.

The checks are those of ``fedsim predict``. Their messages quote values, so they stay in the node's output, as do other
errors. The server only gets their kinds, and names of columns that it has sent itself.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from flwr.app import ConfigRecord, RecordDict

from fedsim.core.checks import check_bool, plain_name
from fedsim.core.errors import CodeError, ConfigError
from fedsim.data.dataset import Dataset
from fedsim.data.findings import MISFITS, Misfit
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.summary import listed
from fedsim.data.tables.settings import as_list
from fedsim.flower.messages import MessageError
from fedsim.problems import Problem

FINDINGS = "findings"
"""The name of a record in a description, with the columns of each kind in ``MISFITS``, or with ``unchecked``."""

SHARE = "share-findings"
"""The setting by which a node sends its findings in a private run."""

ALLOW = "allow-far-values"
"""The setting by which a node joins although a column of its table is far from the server's range."""

UNCHECKED = {
    "loader": "they come from a loader or a reader of your own",
    "private": f"in a private run, findings stay in the node's output, unless its --node-config has {SHARE}=true",
}


class SiteError(ConfigError):
    """A node cannot train. The message quotes nothing of its data, so the server may get it."""


def may_quote_data(error: Exception) -> bool:
    """Return False for the errors of a node whose messages are known to have no file name and no value of its data."""
    is_missing_code = isinstance(error, CodeError) and error.__cause__ is None
    return not (is_missing_code or isinstance(error, (MessageError, SiteError)))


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


def check_units(data: Dataset, time: Any, encoding: Encoding, node_config: Mapping[str, Any], shares: bool) -> None:
    """Reject a table with a column other than ``time`` that seems to have another unit, unless the node allows it."""
    misfits = getattr(data.findings, "misfits", None) or ()
    far = [each for each in misfits if each.is_mostly_far and plain_name(each.column) != plain_name(time or "")]
    if not check_bool(ALLOW, node_config.get(ALLOW, False)) and far:
        what = named_misfits(far, encoding, shares) if shares else MISFITS["range"].format("a column")
        remedy = f"or admit the site by {ALLOW}=true in its --node-config, or all by deployment.allow_far_values=true"
        raise without_values("; ".join(each.details for each in far), f"{what}, {remedy}")


def check_order(own: Encoding, server: Encoding) -> None:
    """Reject a loader's data in which one of the server's features or classes has another position."""
    remedies = {
        "features": "give its table the server's columns and categories, in the same order",
        "classes": "pass the server's classes to it as classes=",
    }
    names = {"features": map(_features, (own, server)), "classes": (own.label_names or (), server.label_names or ())}
    for kind, (of_loader, of_server) in names.items():
        places = {name: at for at, name in enumerate(of_server) if isinstance(name, str)}
        if moved := [name for at, name in enumerate(of_loader) if places.get(name, at) != at]:
            summary = f"the {kind} of its loader are in another order than the server's; {remedies[kind]}"
            raise without_values(f"loader: has the {kind} {listed(moved)} in other places than the server", summary)


def _features(encoding: Encoding) -> list[str]:
    """Return the name of each input of a table's model, such as ``age`` or ``smoker=yes``."""
    if encoding.inputs["kind"] != "table":
        return []
    names = []
    for column in encoding.inputs.get("columns", ()):
        values = column.get("categories") or range(column.get("width", 1))
        names += [f"{column['name']}={each}" for each in values] if len(values) > 1 else [column["name"]]
    return names


def named_misfits(misfits: Sequence[Misfit], encoding: Encoding, shares: bool) -> str:
    """Return a line for the server about misfits of one kind. It names columns only if the node ``shares`` them."""
    names = {plain_name(each.column) for each in misfits}
    columns = [each for each in _columns(encoding) if plain_name(each) in names]
    return _line(misfits[0].kind, columns) if shares and columns else "its table does not fit the run's data"


def without_values(details: str, summary: str) -> SiteError:
    """Print why a node cannot use its data, and return an error for the server with only the summary."""
    print(f"fedsim: {details}", file=sys.stderr, flush=True)
    return SiteError(f"{summary}; the node's output has the details")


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
