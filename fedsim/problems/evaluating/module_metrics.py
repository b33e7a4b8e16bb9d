"""Metrics that a user's function computes from a copy of the module, as for ``problem.evaluate_fn``."""

from __future__ import annotations

import inspect
import reprlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from fedsim.core.errors import ConfigError, SimulationError
from fedsim.core.randomness import seeded
from fedsim.core.tensors.numbers import one_number
from fedsim.problems.scoring.measures import measure_name


@dataclass(frozen=True)
class ModuleMetric:
    """A metric for ``add_metric`` that needs no examples of the problem, and may have several columns.

    A run computes it only for its global model, because such a function may take longer than a round of training.
    """

    function: Callable[[nn.Module], Any]

    def __post_init__(self) -> None:
        if not callable(self.function) or isinstance(self.function, type):
            raise ConfigError(
                f"evaluate_fn={self.function}: must be a function of the module; in yaml, {{_target_: FILE.NAME}}"
            )
        try:
            inspect.signature(self.function).bind(None)
        except ValueError:  # a compiled function may have no signature
            pass
        except TypeError as error:
            raise ConfigError(
                f"evaluate_fn={measure_name(self.function)}: must take only the module ({error}); give its other "
                "arguments values"
            ) from None

    def measure(self, copy_module: Callable[[], nn.Module], gpu: torch.device | None) -> dict[str, float]:
        """Return the function's numbers by column.

        Args:
            copy_module: returns a new copy of the module, which the function may change.
            gpu: the run's GPU, to which the function may move its copy; None without one.

        Raises:
            ConfigError: if the function returns anything but numbers.
        """
        # Each call has the same random numbers, so that results differ only because models differ. The generators
        # are restored afterwards, and the strategy and the training draw what they would without this function.
        with torch.inference_mode(False), torch.enable_grad(), seeded(0, gpu):
            returned = self.function(copy_module())
        try:
            return self._numbers(returned)
        except SimulationError as error:
            raise ConfigError(f"problem.evaluate_fn={measure_name(self.function)}: {error}") from None

    def _numbers(self, returned: Any) -> dict[str, float]:
        has_names = isinstance(returned, Mapping) and all(isinstance(name, str) and name for name in returned)
        if not has_names:
            raise SimulationError(
                f"returns {reprlib.repr(returned)}, must return a dict of numbers by name, such as "
                '{"sharpness": 1.5}, or {} for no values'
            )
        numbers = {name: one_number(value, f"its entry '{name}'") for name, value in returned.items()}
        return {name: float(number) for name, number in numbers.items() if number is not None}
