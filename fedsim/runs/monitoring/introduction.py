"""The first and the last line that a single run prints: what it is, and a command that shows its result."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Any

from fedsim.core.disk.files import shown
from fedsim.core.errors import one_line
from fedsim.core.records.method_names import METHOD_NAMES
from fedsim.data.summary import counted
from fedsim.runs.choice_names import choice_of, has_other_class
from fedsim.runs.parts import find
from fedsim.runs.reference import is_reference
from fedsim.runs.results import Run
from fedsim.simulation.program import ServerProgram

if TYPE_CHECKING:
    from fedsim.simulation.engine import Simulation


@dataclass(frozen=True)
class Introduction:
    """Names the parts of a run as its command has chosen them, or in Python by their classes."""

    config: Mapping[str, Any] = field(default_factory=dict)
    choices: Mapping[str, str] = field(default_factory=dict)
    is_resumed: bool = False
    has_node_data: bool = False
    """Whether the nodes of a deployment have other data than its server."""

    def line(self, sim: Simulation) -> str:
        """Return a line with the method, the data, the model and the clients."""
        from fedsim.problems.labelled import LabelledProblem  # other problems do not import it

        parts, model = [], "problem"
        if isinstance(sim.problem, LabelledProblem) and find(sim, "data"):
            parts.append("data of the nodes" if self.has_node_data else f"data {self._name(sim, 'data')}")
            if find(sim, "model"):
                model = "model"
        if isinstance(sim.strategy, ServerProgram):
            parts = ["data and model of the app"]
        else:
            parts.append(f"{model} {self._name(sim, model)}")
        parts.append(counted(sim.clients, "peer" if find(sim, "topology") else "client"))
        verb = "Resuming" if self.is_resumed else "Running"
        return one_line(f"{verb} {self._name(sim, 'strategy')}: {', '.join(parts)}")

    def _name(self, sim: Simulation, part: str) -> str:
        given, choice = find(sim, part)[0], self.choices.get(part)
        kind = given if isinstance(given, (type, FunctionType)) else type(given)
        settings = self.config.get(part, {}) if choice else {}
        target = str(settings.get("_target_", f"{kind.__module__}.{kind.__name__}"))
        module, _, class_name = target.rpartition(".")
        if part == "strategy" and not target.startswith("fedsim."):
            return f"{class_name} (own)" if module == "__main__" else f"{class_name} (own: {module})"
        if not choice or has_other_class(part, self.choices, class_name):
            choice = choice_of(part, target) or class_name
        if part == "strategy":
            return METHOD_NAMES.get(choice, choice)
        if (part, choice) == ("data", "embedded"):
            return "embedded (part of Fashion-MNIST)"
        if (part, choice) == ("data", "Dataset"):
            return "from Python"
        if (part, choice) == ("model", "huggingface"):
            return str(settings.get("name", choice))
        if isinstance(path := settings.get("path"), str):
            return f"{choice} ({path})"
        return choice


def next_command(run: Run) -> str:
    """Return a line that suggests a command for a finished run with a folder."""
    path = shown(Path(str(run.path)))
    if path.startswith("-"):  # it would be a flag
        path = f"./{path}"
    command = "report" if is_reference(run) else "plot timeline"  # the times of a reference mean nothing
    return one_line(f"Next: fedsim {command} {shlex.quote(path)}")
