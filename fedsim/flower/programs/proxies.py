"""Keeps the traffic between the processes of one machine away from its web proxy.

Flower's processes use HTTP, also on the loopback interface, and a node's own port has no TLS.
"""

from __future__ import annotations

from urllib.request import getproxies

LOOPBACK = ("127.0.0.1", "::1", "localhost")

EXPORT = f'export no_proxy="${{no_proxy:-${{NO_PROXY:-}}}},{",".join(LOOPBACK)}"'
"""The shell command that does the same for Flower's own commands."""


def without_proxy(*hosts: str) -> dict[str, str]:
    """Return the environment variables with which the loopback interface and ``hosts`` are reached directly.

    Other hosts keep their proxy, which a node may need to reach its superlink.
    """
    proxies = getproxies()
    exempt = [each.strip() for each in proxies.pop("no", "").split(",") if each.strip()]
    if not proxies or exempt == ["*"]:
        return {}
    direct = ",".join(dict.fromkeys([*exempt, *LOOPBACK, *(each.strip("[]") for each in hosts)]))
    # On macOS and Windows, Python ignores the system's proxies as soon as one of these variables is set.
    return {f"{scheme}_proxy": url for scheme, url in proxies.items()} | {"no_proxy": direct, "NO_PROXY": direct}
