"""What both sides of a comparison share: tiny data, a tiny model, and weights as one vector."""

from __future__ import annotations

import runpy
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import chdir
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, patch

import numpy as np
import torch
import yaml
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import fedsim
from experiments.authors.comparison import Weights
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import LabelTable, Partition
from fedsim.devices.availability import Slotted
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.network import NoNetwork

SIDE = 7
CLASSES = 10


@cache
def images(number: int, split: str = "train") -> TensorDataset:
    """Return the first images of fedsim's Fashion-MNIST, shrunk to ``[1, SIDE, SIDE]``, with their labels."""
    with (files("fedsim.data") / "embedded" / "fashion_mnist.npz").open("rb") as file, np.load(file) as stored:
        x, y = torch.tensor(stored[f"x_{split}"][:number]), torch.tensor(stored[f"y_{split}"][:number])
    return TensorDataset(nn.functional.adaptive_avg_pool2d(x[:, None] / 127.5 - 1, SIDE), y.long())


def mlp(batch_norm: bool = False) -> nn.Module:
    """Return a network of about 500 weights. It has no ReLU, at whose kink rounding could change a gradient."""
    norm = [nn.BatchNorm1d(8)] if batch_norm else []
    return nn.Sequential(nn.Flatten(), nn.Linear(SIDE**2, 8), *norm, nn.Tanh(), nn.Linear(8, CLASSES))


def flat(state: Mapping[str, Tensor]) -> Weights:
    """Return the floats of a ``state_dict`` as one vector."""
    return torch.cat([each.detach().flatten() for each in state.values() if each.is_floating_point()]).numpy()


def loaded(module: nn.Module, weights: Weights) -> nn.Module:
    """Give a module the weights that :func:`flat` has returned, and return the module."""
    tensors = [each for each in module.state_dict().values() if each.is_floating_point()]
    for tensor, part in zip(tensors, torch.tensor(weights).split([each.numel() for each in tensors]), strict=True):
        tensor.copy_(part.view_as(tensor))
    return module


def positions(sizes: Sequence[int]) -> list[NDArray[np.int64]]:
    """Return the positions of each client's examples, if the clients take them in order."""
    return np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])


class InOrder(Partition):
    """The partition of :func:`positions`."""

    def __init__(self, sizes: Sequence[int]) -> None:
        self.sizes = list(sizes)

    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> NDArray[np.int64]:
        return np.repeat(np.arange(clients), self.sizes)


def problem(module: nn.Module, sizes: Sequence[int], **settings: Any) -> fedsim.Classification:
    """Return the problem in which clients with these numbers of :func:`images` train a module."""
    data = fedsim.Dataset.from_torch(images(sum(sizes)), images(50, "test"), scaling="none")
    return fedsim.Classification(data, module, InOrder(sizes), validation=0, **settings)


class _Table(Slotted):
    def __init__(self, table: NDArray[np.bool_]) -> None:
        super().__init__(slot=1)
        self.table = table

    def states(self, ids: NDArray[np.int64], slot_number: int, before: NDArray[np.bool_] | None) -> NDArray[np.bool_]:
        return self.table[slot_number % len(self.table)].copy()


def replayed(online: NDArray[np.bool_], steps: int) -> fedsim.System:
    """Return devices that are online as in ``online [rounds, clients]``, and need a second for a round's steps."""
    return fedsim.System(ConstantCompute(1 / steps), NoNetwork(), _Table(online))


def preset(name: str) -> dict[str, Any]:
    """Return the arguments that one of fedsim's presets gives to its strategy."""
    return yaml.safe_load((files("fedsim.conf") / "strategy" / f"{name}.yaml").read_text("utf-8"))["strategy"]


def importable(folder: Path, unused: Iterable[str] = ()) -> None:
    """Let this process import a program from its folder, without writing there.

    Args:
        folder: The folder with the program's top-level modules.
        unused: Modules that the program needs only to download data or to write logs. They are replaced by mocks.
    """
    sys.dont_write_bytecode = True
    sys.path.insert(0, str(folder))
    sys.modules.update({name: MagicMock() for name in unused})


def run_script(script: Path, arguments: str, folders: Iterable[str] = ()) -> dict[str, Any]:
    """Run a script in a temporary folder, and return its variables. It may write to ``folders``, such as ../logs."""
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary) / "work"
        for name in (".", *folders):
            (work / name).mkdir(parents=True, exist_ok=True)
        with chdir(work), patch.object(sys, "argv", [script.name, *arguments.split()]):
            return runpy.run_path(str(script), run_name="__main__")
