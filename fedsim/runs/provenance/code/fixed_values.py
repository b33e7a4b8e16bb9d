"""The values of a sweep or study, as they are at its start. Each of its runs must find the same."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from fedsim.core.errors import FedsimError
from fedsim.runs.provenance.code.module_values import ModuleValues, differences, imported_values, values_in
from fedsim.runs.provenance.code.plain_values import as_text
from fedsim.runs.provenance.program import UNCOUNTED, named


class OtherValuesError(FedsimError):
    """A run has found other values than its command has fixed. The only argument has the changes."""

    def __str__(self) -> str:
        return f"found other values than at the start of the command ({named(self.args[0])})"


@dataclass
class FixedValues:
    """What a command sends to its runs.

    Attributes:
        modules: the values in the user's modules.
        varying: the names of those that do not count, such as time stamps.
        of_nodes: the names of those that the user has allowed to differ on a node.
        steering: the forms in which a flag may have each argument of the call, by the argument's name.
    """

    modules: ModuleValues = field(default_factory=dict)
    varying: set[str] = field(default_factory=set)
    of_nodes: set[str] = field(default_factory=set)
    steering: dict[str, list[Any]] = field(default_factory=dict)

    def note_call(self, *, is_dry: bool, estimate: bool, jobs: int | None, seeds: Sequence[Any], out: Any) -> None:
        """Keep the arguments that only steer fedsim."""
        self.steering = {"dry_run": [is_dry], "estimate": [estimate], "jobs": [jobs], "out": [out]}
        if estimate:  # an estimate is a dry run even with `dry_run=False`
            self.steering["dry_run"].append(False)
        self.steering["seeds"] = [list(seeds), tuple(seeds), ",".join(map(str, seeds))]
        if list(seeds) == list(range(len(seeds))):
            self.steering["seeds"].append(len(seeds))

    def flags_in(self, values: Mapping[str, str], folder: str | None) -> set[str]:
        """Return the names of the values that have both the name and the value of such an argument."""
        texts = {key: [as_text(each, folder) for each in forms] for key, forms in self.steering.items()}
        return {name for name, text in values.items() if text in texts.get(name.rpartition(".")[2], ())}

    def of_run(self) -> ModuleValues:
        """Return the values in the process of a run, with ``UNCOUNTED`` for those that do not count.

        Raises:
            OtherValuesError: if one that counts is not the command's.
        """
        own = imported_values()
        own |= {name: self._with_later_imports(name, own[name]) for name in own.keys() & self.modules.keys()}
        changes = [each for each in differences(self.modules, own) if each.name not in self.varying]
        unexpected = [each for each in changes if each.name not in self.of_nodes]
        if unexpected:
            raise OtherValuesError(tuple(unexpected))
        uncounted = self.varying | {each.name for each in changes}
        marked = {}
        for module, values in own.items():
            names = (values | self.modules.get(module, {})).keys()
            marked[module] = values | dict.fromkeys(sorted(names & uncounted), UNCOUNTED)
        return marked

    def _with_later_imports(self, module: str, noted: dict[str, str]) -> dict[str, str]:
        """Return the values of a module. A later import may have assigned those that the command has."""
        theirs = self.modules[module]
        if noted == theirs:
            return noted
        return noted | dict(values_in(sys.modules[module]).items() & theirs.items())


_OF_COMMAND: ContextVar[FixedValues | None] = ContextVar("values of the command", default=None)
_OF_RUN: ContextVar[FixedValues | None] = ContextVar("values of the run's command", default=None)


@contextlib.contextmanager
def fixing_values() -> Iterator[None]:
    """Context of a sweep or study."""
    token = _OF_COMMAND.set(FixedValues())
    try:
        yield
    finally:
        _OF_COMMAND.reset(token)


def fixed_values() -> FixedValues:
    """Return the values of the present command, with the modules that it has imported so far."""
    fixed = _OF_COMMAND.get() or FixedValues()
    fixed.modules = imported_values()
    return fixed


@contextlib.contextmanager
def working_for(command: FixedValues) -> Iterator[None]:
    """Context of a run whose command has these values, and has compared them with the folder.

    Raises:
        OtherValuesError: as :meth:`FixedValues.of_run`. Later imports are checked with the run's identity.
    """
    command.of_run()
    token = _OF_RUN.set(command)
    try:
        yield
    finally:
        _OF_RUN.reset(token)


def command_of_run() -> FixedValues | None:
    """Return the argument of :func:`working_for`; None outside of it."""
    return _OF_RUN.get()
