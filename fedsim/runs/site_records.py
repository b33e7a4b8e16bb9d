"""The entry ``sites`` in the summary of a deployment, and what summaries and reports say about it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from fedsim.core.errors import one_line
from fedsim.core.messages.name_lists import joined

SITES = "sites"
"""The key of the summary with the fields of a :class:`SiteRecord` for each client."""

IF_NOT_TRAINED = "valid only if no site trains on these rows"
"""What stands beside a metric of the server's test set, if the sites have their own data."""

MIXED_AT_SERVER = "mixed_at_server"
"""Key of a manifest: true for a deployment of peers, whose server has computed the gossip steps."""

NO_SITE_EVALUATES = (
    f"the metrics on the server's test set are {IF_NOT_TRAINED}; to evaluate at the sites, add problem.client_test=0.2"
)

MOST_SITES = 8
"""A line names at most so many sites."""


@dataclass
class SiteRecord:
    """What the server has seen of one site."""

    client: int
    updates: int = 0
    """Those that the strategy has used."""
    absences: int = 0
    absent_seconds: float = 0.0
    """Real time without a node, or with failing tasks, while the server ran."""
    own_data: bool = False
    evaluated: bool = False
    """Whether it is part of the newest evaluation at the sites."""
    findings: list[str] = field(default_factory=list)
    """What the check of its table has found."""
    unchecked: str = ""
    """Why the server has no result of that check."""


def site_records(summary: Mapping[str, Any]) -> list[SiteRecord]:
    """Return the records in a summary; none for a simulation or a damaged entry."""
    kinds = {name: type(default) for name, default in vars(SiteRecord(0)).items()}
    try:
        return [SiteRecord(**{name: kind(each[name]) for name, kind in kinds.items()}) for each in summary[SITES]]
    except (LookupError, TypeError, ValueError, OverflowError):
        return []


def named_clients(clients: Iterable[object]) -> str:
    """Return a text such as ``client 2`` or ``clients 0, 1 and 2``."""
    names = list(clients)
    if len(names) < 2:
        return f"client {names[0]}" if names else "no client"
    return f"clients {joined(names, MOST_SITES)}"


def evaluated_sites(summary: Mapping[str, Any]) -> str:
    """Return which sites the newest mean is of, such as ``1 of 3 sites: client 0``; empty if this is unknown."""
    sites = site_records(summary)
    if not (clients := [each.client for each in sites if each.evaluated]):
        return ""
    count = f"{len(clients)} of {len(sites)} sites"
    return count if len(clients) == len(sites) else f"{count}: {named_clients(clients)}"


def site_warnings(summary: Mapping[str, Any]) -> list[str]:
    """Return the lines of a report about the data and the evaluations of a deployment's sites."""
    sites = site_records(summary)
    lines = [f"client {site.client}: {each}" for site in sites for each in site.findings]
    for reason in dict.fromkeys(each.unchecked for each in sites if each.unchecked):
        clients = named_clients(each.client for each in sites if each.unchecked == reason)
        lines.append(f"the data of {clients} are unchecked: {reason}")
    if any(each.evaluated for each in sites) and not all(each.evaluated for each in sites):
        lines.append(f"the final mean at the sites is that of only {evaluated_sites(summary)}")
    return list(map(one_line, lines))
