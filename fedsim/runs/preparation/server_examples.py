"""Gives the server of a run its examples, from a share of the training set or from a file, and times its work."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.batching.examples import Examples
from fedsim.data.files import TableFile
from fedsim.data.hashing import content_sha256
from fedsim.data.summary import UNLABELLED
from fedsim.data.tables.reading.folders import find_files
from fedsim.problems.architectures import each_model
from fedsim.problems.evaluating.example_sets import ExampleSet, example_set
from fedsim.problems.flops.counter import FlopCounter, PassFlops
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import evaluator_of, examples_of
from fedsim.problems.uses.server_examples import Charge, ExamplesAtServer, server_share, server_source
from fedsim.runs.preparation.example_files import read_examples
from fedsim.runs.provenance.record import source_settings
from fedsim.runs.trained.stored_parts import build_part
from fedsim.simulation.engine import Simulation
from fedsim.simulation.state.run_state import weakly


def prepare_server_examples(sim: Simulation) -> None:
    """Set ``sim.examples_at_server`` if the problem has ``server_examples``.

    Raises:
        ConfigError: if the file cannot be read, or ``compute.server_gflops`` is set without such examples.
    """
    problem, speed = sim.problem, sim.system.compute.server_gflops
    if not isinstance(problem, Supervised) or (source := server_source(problem)) is None:
        if speed is not None and sim.strategy.has_server:
            raise ConfigError(
                f"compute.server_gflops={speed:g}: times the work on the server's examples, and it has none; set "
                "problem.server_examples, or give the server's time by compute.server_step"
            )
        return
    if isinstance(source, str):
        examples, why_unlabelled = _read(problem, source)
        examples = _without_held_out(problem, examples, source)
    else:
        examples, why_unlabelled = server_share(problem), ""
    charge = None if speed is None or sim.clock != "virtual" else _timing(sim, problem, speed)
    sim.examples_at_server = ExamplesAtServer(problem, examples, charge, why_unlabelled)


def _read(problem: Supervised, path: str) -> tuple[ExampleSet, str]:
    """Return the examples of a file as the problem's models take them, and why they have no labels, if so."""
    encoding, like = problem.encoding, examples_of(problem).training
    assert encoding is not None
    if _is_part_of_data(problem, Path(path)):
        raise ConfigError(
            f"problem.server_examples={path}: is data.path or a part of it, which has validation or test examples; "
            "give another file, or a share such as 0.1"
        )
    try:
        data = read_examples(Path(path), source_settings(problem.data), encoding, build_part)
    except ConfigError as error:
        why = str(error).replace("data.path=", "")  # the reader takes every file for the run's data
        inputs = _unlabelled(problem, path, why)
        return example_set(inputs, like.y[:1].expand(len(inputs), *like.y.shape[1:])), why
    for note in data.notes:
        if UNLABELLED in note:
            warn_once(f"problem.server_examples={path}: {note}; to use all rows, remove the column of labels")
    data = problem.model.adapt(data) if hasattr(problem.model, "tokenized") else data
    data, dtype = evaluator_of(problem).label_fit.scaled(data), problem.layout.dtype
    if data.is_lazy != like.is_lazy:
        raise ConfigError(f"problem.server_examples={path}: has another form than the data; give a file of their kind")
    x = data.train_x
    inputs = x.to(dtype) if isinstance(x, Examples) else _like(x, problem)
    return example_set(inputs, data.train_y.to(like.y.dtype)), ""


def _unlabelled(problem: Supervised, path: str, why: str) -> Tensor:
    """Return the inputs in a file that cannot be read with labels, for the reason ``why``."""
    from fedsim.runs.trained.new_inputs import read_inputs  # late, because pandas takes half a second

    assert problem.encoding is not None
    try:
        batches = list(read_inputs(path, problem.encoding, problem.interface, problem.model, None).batches)
    except ConfigError as error:
        raise ConfigError(f"problem.server_examples={path}: cannot be read ({error})") from None
    if not all(isinstance(each, Tensor) for each in batches):
        raise ConfigError(f"problem.server_examples={path}: texts need a column of labels, with any classes ({why})")
    inputs = torch.cat(batches)
    return inputs.to(problem.layout.dtype) if problem.interface.is_lazy else _like(inputs, problem)


def _like(inputs: Tensor, problem: Supervised) -> Tensor:
    assert problem.encoding is not None
    takes_integers = problem.interface.takes_integers
    return inputs.long() if takes_integers else problem.encoding.as_floats(inputs, problem.layout.dtype)


def _is_part_of_data(problem: Supervised, path: Path) -> bool:
    """Return whether a path is that of the problem's data, or one of the tables that they are read from."""
    if not isinstance(own := getattr(problem.data, "path", None), (str, Path)):
        return False
    parts = [Path(own)]
    if isinstance(problem.data, TableFile):
        from fedsim.data.tables.reading.parts import FILE  # late, because pandas takes half a second

        tables = find_files(str(own), problem.data.client == FILE)
        parts += [*tables.train, *tables.test]
    return path.resolve() in {each.resolve() for each in parts}


def _without_held_out(problem: Supervised, examples: ExampleSet, path: str) -> ExampleSet:
    """Leave out the rows whose inputs are those of a validation or test example."""
    train, test, clients = examples_of(problem).training, evaluator_of(problem).test, np.arange(problem.clients)
    rows = [torch.from_numpy(problem.val_rows), *(problem.part_rows(clients, part) for part in problem.client_parts)]
    held_out = {*_keys(test), *_keys(train.subset(torch.cat(rows)))}
    if not train.is_lazy:  # Unrelated rows of a table are often equal. Reading all lazy examples would take long.
        held_out -= set(_keys(train.subset(problem.training_rows(clients))))
    kept = [row for row, key in enumerate(_keys(examples)) if key not in held_out]
    if not kept:
        raise ConfigError(f"problem.server_examples={path}: has only validation and test examples; give other data")
    if len(kept) == len(examples):
        return examples
    warn_once(f"problem.server_examples={path}: {len(examples) - len(kept)} validation or test examples are left out")
    return examples.subset(torch.tensor(kept))


def _keys(examples: ExampleSet) -> Iterator[int | str]:
    """Yield a hash of the inputs of each example. Lazy ones are read alone, so that they have no padding."""
    batches = torch.split(torch.arange(len(examples)), 1 if examples.is_lazy else 1024) if len(examples) else ()
    for inputs, _ in map(examples.read, batches):
        if isinstance(inputs, Tensor):
            yield from (hash(row.tobytes()) for row in inputs.flatten(1).contiguous().view(torch.uint8).numpy())
        else:
            yield content_sha256(inputs)


def _timing(sim: Simulation, problem: Supervised, gflops: float) -> Charge:
    """Return the function that occupies the server for the FLOPs of a pass."""
    counters, run = [FlopCounter(own) for own, _ in each_model(problem)], weakly(sim)

    @cache
    def cost(architecture: int, kind: str) -> PassFlops:
        return counters[architecture].count(kind)

    def charge(architecture: int, direction: str, examples: int) -> None:
        forward = cost(architecture, "loss").of(1, examples)
        flops = forward if direction == "forward" else cost(architecture, "gradient").of(1, examples) - forward
        run.occupy_server(flops / (1e9 * gflops))

    return charge
