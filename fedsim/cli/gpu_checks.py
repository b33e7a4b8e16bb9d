"""``fedsim doctor --device cuda``: compares short runs on a GPU with the same runs on the CPU."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.client import LocalSGD
from fedsim.core.errors import ConfigError, FedsimError, error_text
from fedsim.core.randomness import torch_seeded
from fedsim.core.tensors.gpu import available_device
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import Iid
from fedsim.pool import InlinePool
from fedsim.problems.classification import Classification
from fedsim.problems.models import CharLstm, Mlp, Transformer
from fedsim.runs import Run
from fedsim.runs.simulate import simulate
from fedsim.simulation import Stop
from fedsim.strategy import Asynchronous

TOLERANCE = 0.01
"""The largest difference between the devices, as a share of the change of the model, and of the loss."""


def _convolutions(middle: Callable[[int], nn.Module]) -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 4, 3), middle(4), nn.Tanh(), nn.AvgPool2d(2), nn.Flatten(), nn.Linear(36, 4))


def _frozen() -> nn.Module:
    return nn.Sequential(_convolutions(nn.Identity).requires_grad_(False), nn.Linear(4, 4))


MODELS: dict[str, tuple[Any, str]] = {
    "linear layers in stacks": (Mlp(16), "images"),
    "convolutions in stacks": (partial(_convolutions, nn.Identity), "images"),
    "BatchNorm, examples read in batches": (partial(_convolutions, nn.BatchNorm2d), "lazy"),
    "a frozen backbone": (_frozen, "images"),
    "an LSTM": (CharLstm(4, 8), "tokens"),
    "a transformer": (Transformer(8, layers=1, heads=2), "tokens"),
}
"""A model and a kind of examples for each way in which a GPU trains. None has dropout, whose numbers differ."""


def gpu_checks(device: str) -> list[tuple[str, Callable[[], str]]]:
    """Return the name and the function of each check; none for the device ``cpu``.

    Raises:
        ConfigError: if this machine has no such device.
    """
    if available_device("--device", device) == "cpu":
        return []
    return [(f"{device}, {name}", partial(_compared, *each, device)) for name, each in MODELS.items()]


class _Mixing(Asynchronous):
    def on_reply(self, fed: Any, reply: Any) -> None:
        fed.publish(fed.model + 0.5 * reply["delta"], used=[reply])


def _run(model: Any, kind: str, device: str, lr: float = 0.05) -> tuple[Run, Any]:
    """Return a run, and the examples for a prediction."""
    with torch_seeded(0):
        x = torch.randint(4, (64, 6)) if kind == "tokens" else torch.randn(64, 1, 8, 8)
    y = torch.arange(64) % 4
    data = Dataset(x[:48], y[:48], x[48:], y[48:], 4)
    if kind == "lazy":
        pairs = list(zip(x, y.tolist(), strict=True))
        data = Dataset.from_examples(pairs[:48], pairs[48:], classes=4)
    strategy, problem = (
        _Mixing(LocalSGD(lr, batch_size=8, momentum=0.5)),
        Classification(data, model, Iid(), validation=0),
    )
    pool = InlinePool(device=device)
    return simulate(strategy, problem, pool=pool, stop=Stop(updates=6), clients=3, cohort=3), x[48:]


def _compared(model: Any, kind: str, device: str) -> str:
    """Train, evaluate and predict on both devices, and return the difference; raise an error if it is large."""
    (expected, x), untrained = _run(model, kind, "cpu"), _run(model, kind, "cpu", lr=0.0)[0]
    try:
        found, again = (_run(model, kind, device)[0] for _ in range(2))
        tables = [found.predict(x, device=each).filter(like="probability").to_numpy() for each in ("cpu", device)]
    except (ConfigError, RuntimeError) as error:  # torch raises RuntimeError for faults of the GPU and its driver
        raise FedsimError(error_text(error).partition("\n")[0]) from error
    differences = {
        "models": _distance(found.model, expected.model) / _distance(untrained.model, expected.model),
        "losses": float((found.metrics["loss"] / expected.metrics["loss"] - 1).abs().max(skipna=False)),
        "predictions": float(abs(tables[0] - tables[1]).max()),
    }
    for name, difference in differences.items():
        if not difference <= TOLERANCE:
            raise FedsimError(f"the {name} differ from the CPU's by {difference:.0e}")
    if found.manifest["model_sha256"] != again.manifest["model_sha256"]:
        raise FedsimError("the same run gave two different models")
    return f"repeatable, and within {max(differences.values()):.0e} of the CPU"


def _distance(one: dict[str, Tensor], other: dict[str, Tensor]) -> float:
    return float(torch.cat([(one[name] - other[name]).flatten().double() for name in one]).norm())
