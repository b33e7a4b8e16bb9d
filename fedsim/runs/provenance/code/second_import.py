"""Imports the user's modules once more, in a new Python, to learn what their values depend on."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from importlib import import_module
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import NamedTuple

from fedsim.core.process.processes import start_new_python, without_main_script
from fedsim.core.user_code.snapshot import Snapshot, adopt_snapshot, current_snapshot
from fedsim.runs.provenance.code.module_values import ModuleValues, differences, imported_values, values_in
from fedsim.runs.provenance.code.shifted_clock import shift_clock
from fedsim.runs.provenance.program import Change


class Findings(NamedTuple):
    """How new imports of some modules differ from the loaded ones.

    Attributes:
        varying: the names of the values that follow from the clock, or differ between any two imports.
        changed: the other differences, as after an assignment, or an edit of a file that a module reads.
        has_failed: whether a module could not be imported.
    """

    varying: set[str]
    changed: list[Change]
    has_failed: bool = False


def import_again(modules: Collection[str], subsets: Iterable[Collection[str]] = ()) -> Findings:
    """Compare some loaded modules with new imports. Usually one is enough.

    Args:
        modules: their names.
        subsets: those that a run imports without the others, which may have filled a registry that they share.
    """
    own = {name: values for name, values in imported_values().items() if name in modules}
    if not any(own.values()):
        return Findings(set(), [])
    shifted = _new_values(own, shifts_clock=True)
    alone = list(map(_new_values, subsets))
    if shifted.keys() == own.keys() and not any(differences(each, own) for each in (shifted, *alone)):
        return Findings(set(), [])
    # A value varies if it differs from an earlier and from a later import. An edit of a file changes it only once.
    plain = _new_values(own)
    varying = _differing(own, shifted) & _differing(shifted, plain)
    for each in alone:
        varying |= _differing(own | shifted, each) & _differing(each, plain)
    changed = [each for each in differences(plain, own) if each.name not in varying]
    return Findings(varying, changed, has_failed=plain.keys() != own.keys())


def modules_with(changes: Sequence[Change]) -> set[str]:
    """Return the loaded modules that some values may belong to."""
    return {module for module in imported_values() if any(each.name.startswith(f"{module}.") for each in changes)}


def varying_names(changes: Sequence[Change]) -> set[str]:
    """Return the names of those changed values that do not count; see :class:`Findings`."""
    return import_again(modules_with(changes)).varying & {each.name for each in changes}


def _differing(first: ModuleValues, second: ModuleValues) -> set[str]:
    return {each.name for each in differences(first, second)}


def _new_values(modules: Collection[str], shifts_clock: bool = False) -> ModuleValues:
    """Return the values of those modules that a new process can import.

    Forks would be quicker, but they share the order of sets, which would then look like an edit.
    """
    ours, theirs = Pipe(duplex=False)
    with ours:
        with theirs, without_main_script():
            process = start_new_python(partial(_send_values, list(modules), current_snapshot(), shifts_clock), [theirs])
        try:
            return dict(ours.recv())
        except EOFError:
            return {}
        finally:
            process.kill()
            process.join()


def _send_values(modules: Sequence[str], snapshot: Snapshot | None, shifts_clock: bool, pipe: Connection) -> None:
    for stream in (1, 2):  # the user has seen what an import prints
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
    adopt_snapshot(snapshot)
    if shifts_clock:
        shift_clock()
    for name in modules:
        with contextlib.suppress(Exception):  # the runs will report the error
            import_module(name)
    pipe.send({name: values_in(sys.modules[name]) for name in modules if name in sys.modules})
