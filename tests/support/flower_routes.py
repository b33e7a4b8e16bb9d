"""The routes that the web applications of Flower's programs really have."""

from __future__ import annotations

import re
from importlib import import_module

from fastapi.routing import iter_route_contexts


def routes_of(program: str) -> list[tuple[str, str]]:
    """The method and path of each route of ``superlink`` or ``supernode``. A websocket or a mounted app fails here."""
    app = import_module(f"flwr.{program}.main").create_app()
    found = []
    for route in iter_route_contexts(app.routes):
        assert route.methods, route
        found += [(method, re.sub(r"\{.*?\}", "x", route.path)) for method in sorted(route.methods)]
    return found
