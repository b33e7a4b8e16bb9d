"""Undoes what the trials of a module have done to its buffers and its extra state.

Only an initialisation stays, such as that of ActNorm from its first batch. Its flag would be reset for each task, so
that each client would initialise the layer again.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

import torch
from torch import nn

from fedsim.core.randomness import seeded
from fedsim.data.batching.batches import map_tensors
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import move_weights, restoring
from fedsim.problems.torch_modules.frozen import EXTRA_STATE
from fedsim.problems.torch_modules.layer_state import LayerState
from fedsim.problems.torch_modules.modules import evaluation_mode, train_mode


def undo_trials(module: nn.Module, before: LayerState, batch: Batch, set_weights: Collection[str]) -> list[str]:
    """Restore the state that a module had ``before``, given the weights that the trials have set once.

    Returns:
        Those of the restored buffers that training changes. The first trial may have hidden this, as for a maximum.
    """
    if not (changed := before.changed()):
        return []
    in_motion = set(map(_layer_of, _changing_again(module, batch)))
    settled = [name for name in changed if _layer_of(name) not in in_motion]
    initialised = [*set_weights, *_set_only_once(module, before, batch, settled)]
    kept = [name for name in settled if any(each.startswith(_layer_of(name)) for each in initialised)]
    restored = [name for name in changed if name not in kept]
    before.restore(restored)
    with restoring(module, batch._loss.function):
        _train(module, batch)
        return [name for name in before.changed() if name in restored and not name.endswith(EXTRA_STATE)]


def _layer_of(name: str) -> str:
    """Return how the names of all tensors in the layer of an entry begin."""
    return name[: name.rfind(".") + 1]


def _changing_again(module: nn.Module, batch: Batch) -> list[str]:
    """Return the entries that further evaluations change, and the extra state that training changes."""
    with restoring(module, batch._loss.function):
        state = LayerState(module)
        _evaluate(module, batch)
        names = state.changed()
        with suppress(Exception):  # a module may fail for other values than its own
            # The range of an observer only grows for larger values.
            move_weights(module.parameters())
            larger = map_tensors(batch.inputs, lambda each: 2 * each if each.is_floating_point() else each)
            _evaluate(module, replace(batch, inputs=larger))
        names += state.changed()
    with restoring(module, batch._loss.function):
        state = LayerState(module)
        _train(module, batch)
        return names + [name for name in state.changed() if name.endswith(EXTRA_STATE)]


def _set_only_once(module: nn.Module, before: LayerState, batch: Batch, names: Collection[str]) -> list[str]:
    """Return the entries that an evaluation does not set again if they alone are restored, since a flag prevents it."""
    found = []
    for key in {name.removeprefix(_layer_of(name)) for name in names}:  # in all layers at once, for fewer calls
        group = [name for name in names if name == _layer_of(name) + key]
        with restoring(module, batch._loss.function), suppress(Exception):
            before.restore(group)
            _evaluate(module, batch)
            group = sorted(set(group) - set(before.changed()))
        found += group
    return found


def _evaluate(module: nn.Module, batch: Batch) -> None:
    with evaluation_mode(module):
        batch.forward(module)


def _train(module: nn.Module, batch: Batch) -> None:
    # The batch is one for evaluations, which may be too small for training.
    with suppress(Exception), seeded(0), torch.no_grad():
        batch.forward(train_mode(module))
