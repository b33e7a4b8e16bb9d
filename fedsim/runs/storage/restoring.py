"""Loads the newest checkpoint of a run into a simulation that has not started."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedsim.core.errors import ConfigError, FedsimError, error_text
from fedsim.core.user_code.introspection import is_fedsim, is_users
from fedsim.runs.parts import objects_of, with_nested
from fedsim.runs.storage.added_state import complete_state
from fedsim.runs.storage.checkpoint import CheckpointFolder
from fedsim.runs.storage.directory import RunDirectory
from fedsim.runs.storage.given_model import GivenModel
from fedsim.runs.storage.renewed_files import renew_files
from fedsim.simulation.engine import Simulation


def checkpoint_folder(path: Path, sim: Simulation) -> CheckpointFolder:
    """Return the checkpoints in a run directory, for a simulation that has not started."""
    strategy, system = sim.strategy, sim.system
    # Checkpoints contain only the names of these objects. A resumed run builds them from its configuration.
    shared = {"federation": sim, "strategy": strategy, "problem": sim.problem, "system": system, "pool": sim.pool}
    shared |= {f"job {name}": rule for name, rule in strategy.jobs.items()}
    if sim.examples_at_server is not None:
        shared["server examples"] = sim.examples_at_server
    # The state of these components may contain objects of other classes that are defined in the same modules.
    # Of fedsim's objects within them, only those of `STATE_MODULES` may be saved.
    parts = objects_of(sim, saved=True)
    components = [*parts, *(each for each in with_nested(parts) if not is_fedsim(type(each).__module__))]
    model = GivenModel(sim.problem, sim.pool)
    layers = {type(each): each for module in model.modules.values() for each in module.modules()}
    components += [each for kind, each in layers.items() if is_users(kind)]
    folder = CheckpointFolder(path / "checkpoint", shared, components, sim.layout.device)
    if strategy.no_checkpoint_reason is None:
        saved = {"strategy": strategy, "selection": sim.selection, "availability": system.availability}
        folder.note_given(saved, model, {"privacy": sim.channel.privacy})
    return folder


def restore(
    sim: Simulation, saved: Any, directory: RunDirectory, checkpoints: CheckpointFolder, has_changed: bool
) -> dict[str, int]:
    """Restore a simulation, and return how many rows its appended tables have. No file is changed.

    Args:
        sim: the simulation.
        saved: the result of :meth:`CheckpointFolder.newest`.
        directory: the run directory, with the first rows of the tables.
        checkpoints: the folder that has read ``saved``.
        has_changed: whether code or settings may have changed since the checkpoint was saved.

    Raises:
        FedsimError: if the tables are damaged, or the checkpoint does not fit the simulation.
    """
    try:
        state = saved["state"]
        row_counts = {"events": state["tasks"]["rows"], "links": state["links"]["rows"]}
        events, links = (
            directory.read_parts(name, saved["parts"].get(name, 0), count) for name, count in row_counts.items()
        )
        if has_changed:
            from fedsim.formats.restoring import restoring

            with restoring(sim, state):
                complete_state(state, sim.snapshot(), checkpoints.shared.values())
                renew_files(state, sim)
                sim.restore(state, events, links)
        else:
            sim.restore(state, events, links)
        return row_counts
    except ConfigError:
        raise
    except (LookupError, TypeError, AttributeError, ValueError) as error:
        why = f"the checkpoint belongs to another run ({error_text(error)})"
        raise FedsimError(f"{checkpoints.path}: {why}") from error
