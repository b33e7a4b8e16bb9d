"""Divides a model into the part that clients send and the part that they keep."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.messages.name_lists import shortened
from fedsim.core.vectors import Layout
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.head import private_parameters
from fedsim.problems.preparing.model_settings import ModelSettings
from fedsim.problems.sharing import Sharing
from fedsim.problems.torch_modules.modules import warn_of_evaluation_mode


class ModelDivision(NamedTuple):
    """The attributes of :class:`~fedsim.problems.base.Problem` with these names."""

    sharing: Sharing | None
    layout: Layout
    counters: tuple[str, ...]
    remarks: tuple[str, ...]


def divide_model(
    settings: ModelSettings, flat: FlatModule, trial: Any, initial: Tensor, keeps_all_layers: bool
) -> ModelDivision:
    """Determine which part of the model clients send.

    Args:
        settings: those of the problem.
        flat: the module.
        trial: a batch, by which the head is found.
        initial: the initial values of the flat vector.
        keeps_all_layers: whether the strategy has clients keep their whole models.

    Raises:
        ConfigError: if the settings do not fit the module's parameters or running statistics.
    """
    layout = flat.layout
    private_names = private_parameters(flat.module, settings.private, trial)
    # Of the buffers that training changes, running statistics are in the flat vector, and counters are not.
    statistics = [name for name in flat.changed_buffers if name in layout.names]
    counters = tuple(name for name in flat.changed_buffers if name not in layout.names)
    if statistics:
        _check_statistics_are_allowed(settings, statistics)

    if keeps_all_layers:
        private_names = set(layout.names)
    elif private_names >= set(layout.names) - set(statistics):
        warn_once("problem.private: all parameters are private, so clients share none; take a model with more layers")

    remarks = []
    if settings.buffers == "local":
        if not statistics:
            raise ConfigError("problem.buffers=local: has no effect, the model has no running statistics")
        private_names |= set(statistics)
    elif statistics and not keeps_all_layers:
        remarks.append(f"the server averages the model's running statistics: {shortened(statistics, 4)}")
    if counters:
        remarks.append(f"reset in each task: {shortened(counters, 4)}")

    sharing, of_server = None, layout
    if private_names or statistics:
        sharing = Sharing(layout, initial, private_names)
        of_server = sharing.layout
        if private_names:
            items = f"{len(sharing.private_positions)} of {layout.size} numbers"
            remarks.append(f"clients do not send {items} of their models: {shortened(sharing.private_names, 4)}")
    return ModelDivision(sharing, of_server, counters, (*remarks, *warn_of_evaluation_mode(flat.module)))


def _check_statistics_are_allowed(settings: ModelSettings, statistics: Sequence[str]) -> None:
    if settings.buffers == "reject":
        raise ConfigError(
            f"problem.buffers=reject: the model has running statistics, {', '.join(statistics)}; use GroupNorm"
        )
    if settings.compile:
        raise ConfigError(
            f"problem.compile=true: needs a model without running statistics, this one has {statistics[0]}"
        )
