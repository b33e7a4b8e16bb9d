"""Decides which models of a run are written to its directory: the final one, the best one, and personal ones."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from torch import Tensor

from fedsim.core.tensors.budget import tensor_of
from fedsim.problems.architectures import architectures_of, each_model, problem_of_client
from fedsim.problems.sharing import PRIVATE
from fedsim.runs.storage.directory import BEST
from fedsim.runs.trained.model_files import COPIED_BYTES, final_tensors, write_model, write_pretrained
from fedsim.simulation.engine import Simulation
from fedsim.simulation.evaluating.personal_measure import clients_and_models, own_models
from fedsim.simulation.state.run_state import RunState

logger = logging.getLogger("fedsim")


class SavedModels:
    """Writes the models of one run.

    Args:
        sim: the simulation, before its start.
        folder: the run directory; None if no files are written.
        frozen_sha256: hash of the frozen weights; None if there are none.
        own_models: whether personal models are written, too.
    """

    def __init__(self, sim: Simulation, folder: Path | None, frozen_sha256: str | None, own_models: bool) -> None:
        self.sim, self.folder, self.frozen_sha256, self.own_models = sim, folder, frozen_sha256, own_models
        self.written: dict[str, weakref.ref[Tensor]] = {}
        """The models that are in files, by the prefix of the file's name."""
        if own_models:
            run: Any = weakref.ref(sim)  # the run holds this function, and a cycle would keep it after its end
            sim.evaluation.best.copy_own_models = lambda: _copy_own_models(run())

    def write_current(self) -> None:
        """Write the current and the best model, unless they are in their files already."""
        self._write("", self.sim.saved_model)
        self.write_best()

    def write_best(self) -> None:
        """Write the best model, unless it is in its file already."""
        if self.sim.evaluation.best.model is not None:
            self._write(BEST, self.sim.evaluation.best.model)

    def write_all(self) -> None:
        """Write all files of the final and of the best model, at the end of the run."""
        assert self.folder is not None
        sim, best, final = self.sim, self.sim.evaluation.best, self.sim.evaluation.global_model()
        self._write("", final)
        self.write_best()
        write_pretrained(self.folder / "pretrained", sim.problem, final)
        if best.model is not None:
            write_pretrained(self.folder / f"{BEST}pretrained", sim.problem, best.model, self.folder / "pretrained")
        elif best.row:
            logger.warning("the best model is not saved: an earlier fedsim trained it, in round %d", best.row["round"])
        self._write_architectures("", final)
        if best.model is not None:
            self._write_architectures(BEST, best.model)
        if self.own_models:
            self._write_own(self.folder / "own_models", personal_models(sim))
        if best.own_models is not None:
            self._write_own(self.folder / f"{BEST}own_models", best.own_models.items())
        elif self.own_models and best.model is not None:
            logger.warning("the best personalized models are not saved: checkpoint.own_models was false then")

    def in_memory(self) -> dict[str, dict[str, Tensor]]:
        """Return the state dicts ``model`` and ``best_model``, unless the latter is large and in a file."""
        models = {"model": self.sim.evaluation.global_model(), f"{BEST}model": self.sim.evaluation.best.model}
        tensors: dict[str, dict[str, Tensor]] = {}
        for name, model in models.items():
            if tensors and model is models["model"]:
                tensors[name] = tensors["model"]
            elif model is not None and not (tensors and self.folder and model.nbytes > COPIED_BYTES):
                file = self.folder and self.folder / f"{name}.safetensors"
                tensors[name] = final_tensors(self.sim.problem, model, file)
        return tensors

    def _write(self, prefix: str, model: Tensor) -> None:
        assert self.folder is not None
        if prefix not in self.written or self.written[prefix]() is not model:
            write_model(self.folder / f"{prefix}model.safetensors", self.sim.problem, model, self.frozen_sha256)
            self.written[prefix] = weakref.ref(model)

    def _write_architectures(self, prefix: str, model: Tensor) -> None:
        """Write a file for each of several architectures, which its own module can load."""
        assert self.folder is not None
        if architectures_of(self.sim.problem) and len(model):
            (folder := self.folder / f"{prefix}architectures").mkdir(exist_ok=True)
            for number, (problem, part) in enumerate(each_model(self.sim.problem)):
                write_model(folder / f"{number}.safetensors", problem, model[part])

    def _write_own(self, folder: Path, models: Iterable[tuple[int, Any]]) -> None:
        folder.mkdir(exist_ok=True)
        for client, model in models:
            name = f"{int(client)}.safetensors"  # a checkpoint from another person may have a path as a client
            write_model(
                folder / name, problem_of_client(self.sim.problem, client), tensor_of(model), self.frozen_sha256
            )


def personal_models(sim: RunState) -> Iterator[tuple[int, Tensor]]:
    """Yield each client that has a personal model, and this model ``[d]``.

    Personal models are the strategy's :meth:`~fedsim.Strategy.own_models`. If there are none, they are the current
    model, completed with the private parameters of each client that has trained such parameters.
    """
    shared = sim.strategy.views(sim).get("global", sim.current)
    models = own_models(sim) or dict.fromkeys(
        sim.states_on_demand(PRIVATE), shared if shared.ndim == 1 else sim.current
    )
    for _, clients, model in clients_and_models(sim, models):
        yield int(clients[0]), model


def _copy_own_models(sim: Simulation) -> dict[int, Any]:
    """Return copies of the personal models, which count towards ``checkpoint.client_gigabytes``."""
    budget = sim.tasks.client_states.budget
    copies = ((client, model.clone()) for client, model in personal_models(sim))
    return {client: model if budget is None else budget.keep({"": model})[""] for client, model in copies}
