"""Imports the libraries of the user's code once for a command, in a second fork server.

This server is forked from the first, which stays as it is for later commands. It never runs the user's modules, so each
run gets them fresh. After each import it checks that it can still be forked. If not, a new server takes its place,
and each run imports that package itself.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any

from fedsim.core.process.fork_server import SERVER_ERRORS, ForkServer
from fedsim.core.process.processes import fork_server
from fedsim.core.user_code.introspection import LIBRARIES, package_of
from fedsim.runs.parts import named_code
from fedsim.runs.provenance.code.given_code import GivenCode
from fedsim.sweeps.forking.import_checks import has_loaded, import_safely
from fedsim.sweeps.forking.libraries import libraries_of, modules_in
from fedsim.sweeps.forking.run_output import send_output

LIBRARY_SERVER: ContextVar[LibraryServer | None] = ContextVar("library_server", default=None)
"""That of the present command; None outside :func:`sharing_libraries`."""


@contextlib.contextmanager
def sharing_libraries() -> Iterator[None]:
    """Context of a command whose runs share the imports of libraries."""
    server = LibraryServer()
    token = LIBRARY_SERVER.set(server)
    try:
        yield
    finally:
        LIBRARY_SERVER.reset(token)
        server.retire()


class LibraryServer:
    """In the launcher, collects the libraries of runs, and keeps a server that has imported them."""

    def __init__(self) -> None:
        self._server: ForkServer | None = None
        self._wanted: dict[str, None] = {}
        self._imported: set[str] = set()
        self._own: set[str] = set()
        """Packages that define parts. The identity of a run covers their loaded modules, so no server may add any."""
        self._unsafe: set[str] = set()
        """Packages after whose import a server could not be forked."""
        self._searched: set[str | bytes] = set()

    def add_run(self, values: Mapping[str, Any], code: GivenCode | None) -> None:
        """Add the libraries of the code that a run's settings name, and of the classes of a notebook."""
        modules = [dotted.rpartition(".")[0] for _, dotted in named_code(values)]
        modules = [each for each in modules if package_of(each) != "fedsim" and each not in self._searched]
        self._searched.update(modules)
        own = set(map(package_of, modules)) - {*LIBRARIES, *sys.stdlib_module_names}
        if code is not None and code.pickled not in self._searched:
            self._searched.add(code.pickled)
            modules += modules_in(code.pickled)
        self.add(libraries_of(modules), own)

    def add(self, modules: Iterable[str], own: set[str]) -> None:
        """Add modules of libraries, and packages that count as the user's code."""
        self._wanted |= dict.fromkeys(modules)
        if not own <= self._own:
            self._own |= own
            if self._server is not None:
                with contextlib.suppress(*SERVER_ERRORS):
                    if self._server.call(has_loaded, own):
                        self.retire()

    def ready(self, is_cancelled: Callable[[], bool]) -> ForkServer | None:
        """Return a server that has imported all safe libraries; None if none can be started, or on cancellation."""
        if self._server and not (self._server.is_alive() and self._server.environment == dict(os.environ)):
            self.retire()
        while not is_cancelled():
            try:
                if self._server is None:
                    self._server = ForkServer(fork_server())
                    self._server.call(send_output, None)  # the launcher or a run has printed the same
            except SERVER_ERRORS:
                break
            if self._import_all(self._server, is_cancelled):
                return self._server
            self.retire()
        return None

    def _import_all(self, server: ForkServer, is_cancelled: Callable[[], bool]) -> bool:
        """Let a server import what it lacks, and return whether it can still be forked."""
        left_out = self._own | self._unsafe
        for name in [each for each in self._wanted if each not in self._imported and package_of(each) not in left_out]:
            with contextlib.suppress(*SERVER_ERRORS):  # a library may crash
                if server.call(import_safely, name, self._own, is_cancelled=is_cancelled):
                    self._imported.add(name)
                    continue
            self._unsafe.add(package_of(name))
            return False
        return True

    def retire(self) -> None:
        """Fork no further process from the present server."""
        if self._server is not None:
            self._server.retire()
        self._server, self._imported = None, set()
