"""Classes of real devices, from phones to GPUs, and the compute model that draws one for each client."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_choice, check_number, without_omegaconf
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Draw
from fedsim.devices.flop_compute import FlopCompute


class DeviceClass(NamedTuple):
    """The measured speed and power of a kind of device. Powers without a source are NaN."""

    gflops: float
    """The speed if only FLOPs take time."""
    is_upper_bound: bool
    """Whether this speed is the peak of a benchmark. Models with few FLOPs per output are much slower."""
    source: str
    train_watts: float = math.nan
    idle_watts: float = math.nan
    with_outputs: tuple[float, float] | None = None
    """The speeds if the outputs of operations take time, too: the processor's peak in GFLOP/s, and the outputs per
    second that ``experiments/hardware`` fits to measured training."""


_FLASH = "FLASH (arXiv:2006.06983), device_util.py: {} ms for 10 examples of 102 MFLOP"
_REVIEWS = "geerlingguy/sbc-reviews, {}: Linpack, and watts at the wall"
_NVIDIA = "NVIDIA DeepLearningExamples: {} images/s of ResNet-50, 24.3 GFLOP each"

DEVICE_CLASSES = {
    "slow_phone": DeviceClass(0.62, False, _FLASH.format(1642)),
    "middle_phone": DeviceClass(1.7, False, _FLASH.format(588)),
    "fast_phone": DeviceClass(5.7, False, _FLASH.format(179)),
    "pi4": DeviceClass(11.8, True, _REVIEWS.format("Raspberry Pi 4"), 7.2, 1.6, (57.6, 43e6)),
    "pi5": DeviceClass(37.9, True, _REVIEWS.format("Raspberry Pi 5"), 13.8, 2.8, (153.6, 82e6)),
    "laptop": DeviceClass(89.0, True, _REVIEWS.format("Framework 13 AMD"), 42.0, 2.7),
    "desktop": DeviceClass(741.0, True, _REVIEWS.format("Core Ultra 7 265K"), 273.0, 35.0),
    "v100": DeviceClass(8_900.0, True, _NVIDIA.format(367)),
    "a100": DeviceClass(22_800.0, True, _NVIDIA.format(938)),
}
"""The classes by name. Clients draw them in this order, so new ones go to the end."""

_PHONES = {"slow_phone": 53.0, "middle_phone": 46.0, "fast_phone": 0.4}
"""The default mix of FLASH."""


class DeviceCompute(FlopCompute):
    """Each client is a device of a random class, and its time follows from the model and the batch.

    If ``flops`` is given, pi4 and pi5 are also charged for FLOPs alone, at their Linpack speeds of 11.8 and 37.9
    GFLOP/s.

    Args:
        mix: a class, a list of equally frequent classes, or classes with weights such as ``{pi4:3,laptop:1}``. Measured
            with many models, for FLOPs and memory traffic: pi4, pi5. Measured with one model, for FLOPs alone:
            slow_phone, middle_phone, fast_phone, and phones for these three as 53 : 46 : 0.4. With the peak of a
            benchmark as speed, for FLOPs alone: laptop, desktop, v100, a100.
    """

    def __init__(
        self,
        mix: str | list[str] | dict[str, float] = "phones",
        jitter: float = 0.0,
        jitter_law: str = "lognormal",
        **more: Any,
    ) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.mix = without_omegaconf(mix)
        _shares(self.mix)

    @override
    def draw_gflops(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        shares = _shares(self.mix)
        drawn = np.searchsorted(np.cumsum(list(shares.values()))[:-1], draw.uniform(), side="right")
        self._names, self._drawn = list(shares), drawn
        return self._of_clients("gflops")

    def _of_clients(self, field: str) -> NDArray[np.float64]:
        return np.array([getattr(DEVICE_CLASSES[name], field) for name in self._names], dtype=np.float64)[self._drawn]

    def _timing_outputs(self) -> dict[str, tuple[float, float]]:
        """Return ``with_outputs`` of the classes that use it. FLOPs and speeds that a user gives keep their meaning."""
        if self.flops is not None or self.redefines(DeviceCompute, "draw_gflops"):
            return {}
        return {name: speeds for name in _shares(self.mix) if (speeds := DEVICE_CLASSES[name].with_outputs)}

    @override
    def _cost_weights(self) -> NDArray[np.float64] | None:
        if not (timed := self._timing_outputs()):
            return None
        speeds = np.array([timed.get(name, (DEVICE_CLASSES[name].gflops, math.inf)) for name in self._names])
        return np.asarray(self._of_clients("gflops")[:, None] * [1, 1e9] / speeds[self._drawn])

    @override
    def watts(self) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        return self._of_clients("train_watts"), self._of_clients("idle_watts")

    @override
    def device_names(self) -> NDArray[Any]:
        return np.array(self._names, dtype=object)[self._drawn]

    @override
    def caveat(self) -> str:
        names = (name for name in _shares(self.mix) if name not in self._timing_outputs())
        peaks = ", ".join(name for name in names if DEVICE_CLASSES[name].is_upper_bound)
        return peaks and (
            f"compute.mix: the speed of {peaks} is the peak of a benchmark, and memory traffic takes no time; "
            "real training can take many times as long"
        )


def _shares(mix: Any) -> dict[str, float]:
    """Return the share of each class that occurs, in the order of ``DEVICE_CLASSES``."""
    if not isinstance(mix, (str, list, tuple, Mapping)):
        raise ConfigError(f"mix={mix}: must be a class such as laptop, a list, or weights such as {{pi4:3,laptop:1}}")
    given = (
        mix.items() if isinstance(mix, Mapping) else [(each, 1) for each in ([mix] if isinstance(mix, str) else mix)]
    )
    weights = dict.fromkeys(DEVICE_CLASSES, 0.0)
    for name, weight in given:
        parts = _PHONES if check_choice("mix", name, ["phones", *DEVICE_CLASSES]) == "phones" else {name: 1.0}
        for part, share in parts.items():
            weights[part] += check_number(f"mix.{name}", weight, minimum=0, maximum=1e100) * share / sum(parts.values())
    total = sum(weights.values())
    if not total:
        raise ConfigError(f"mix={mix}: needs a class with a weight above 0")
    return {name: weight / total for name, weight in weights.items() if weight}
