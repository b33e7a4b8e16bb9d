"""Gradient inversion: reconstructs training examples from updates, to test how well noise or compression hides them.

An :class:`Inversion` is an ``observer`` of ``fedsim.simulate``. It stores updates of some clients in the form in which
the server receives them, that is, after noise and compression. After the run, :meth:`Inversion.attack` searches for
examples that would lead to the same updates::

    inversion = Inversion(clients=[0])
    run = fedsim.simulate(FedAvg(LocalSGD(steps=1, batch_size=1)), clients=10, observer=inversion)
    reconstruction = inversion.attack()[0]
    reconstruction.psnr                      # in dB; above 20 the image can be recognised
    reconstruction.save("images.png")        # the original image above the reconstructed image

The attacker is the server, which has the model that the client started from, and the client's update. It does not know
the client's private layers, so the search finds values for them, too.

Sources: Zhu, Liu and Han 2019 (arXiv 1906.08935) for the idea; Geiping et al. 2020 (arXiv 2003.14053) for the method
``cosine``. Both papers have the exact solution for models that begin with a linear layer.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.client.sgd import rate_of_client
from fedsim.core.checks import MOST_ITERATIONS, check_choice, check_int, check_number
from fedsim.core.errors import ConfigError
from fedsim.problems.architectures import trains_part
from fedsim.problems.classification import Classification
from fedsim.simulation.engine import Simulation


@dataclass
class Reconstruction:
    """The result of an attack on one update.

    Attributes:
        client: id of the client that has sent the update.
        found: the reconstructed examples ``[n, ...]``, as inputs of the model.
        original: for each reconstructed example, the most similar training example of the client, ``[n, ...]``.
    """

    client: int
    found: Tensor
    original: Tensor

    @property
    def psnr(self) -> float:
        """Peak signal-to-noise ratio of all examples together, in dB; infinite if they are equal to the originals.

        This is ``10 log10(range^2 / mean squared error)``, with the range of values in ``original``.
        """
        error = float((self.found - self.original).square().mean())
        value_range = float(self.original.max() - self.original.min())
        return math.inf if not error else 10 * math.log10(value_range**2 / error)

    def save(self, path: str | Path) -> None:
        """Write an image file with the original images above the reconstructed images."""
        from matplotlib.figure import Figure

        count = len(self.found)
        low, high = float(self.original.min()), float(self.original.max())
        figure = Figure(figsize=(1.2 * count + 0.4, 2.6), layout="constrained")
        axes = figure.subplots(2, count, squeeze=False)
        for row, (title, images) in enumerate({"original": self.original, "found": self.found}.items()):
            for ax, image in zip(axes[row], images, strict=True):
                is_grey = image.squeeze().ndim == 2
                pixels = image.squeeze() if is_grey else image.movedim(0, -1)  # matplotlib needs the channels last
                ax.imshow(((pixels - low) / (high - low)).clamp(0, 1), cmap="gray", vmin=0, vmax=1)
                ax.set_axis_off()
            axes[row][0].set_title(title, fontsize=8, loc="left")
        figure.savefig(path, dpi=150)


@dataclass
class _Update:
    client: int
    start: Tensor
    """The model from which the client started, ``[d]``."""
    gradient: Tensor
    """The mean gradient of the client's steps, ``[d]``. It is exact for steps of plain SGD. With other optimizers it is
    only similar, so the attack finds less."""


class Inversion:
    """Stores updates during a run, and reconstructs the training examples that led to them.

    Args:
        clients: ids of the clients to attack. The first update of each client is stored.
        method: ``"linear"`` computes the example exactly, for models that begin with a linear layer and updates from a
            single example. ``"cosine"`` and ``"squared"`` search for examples whose gradient is similar to the update,
            by cosine similarity or by squared distance.
        steps: number of steps of the search.
        smoothness: factor of the penalty for differences between neighbouring pixels in the search.

    Raises:
        ConfigError: for wrong arguments.
    """

    def __init__(
        self, clients: Sequence[int] = (0,), method: str = "cosine", steps: int = 1000, smoothness: float = 1e-3
    ) -> None:
        if isinstance(clients, int):
            raise ConfigError(f"clients={clients}: must be a list of client ids")
        self.clients = [check_int("clients", each) for each in clients]
        self.method = check_choice("method", method, ("linear", "cosine", "squared"))
        self.steps = check_int("steps", steps, minimum=1, maximum=MOST_ITERATIONS)
        self.smoothness = check_number("smoothness", smoothness, minimum=0)
        self.updates: dict[int, _Update] = {}
        self.problem: Classification

    def begin(self, sim: Simulation) -> None:
        """Start to store updates. Called at the start of a run."""
        sharing = sim.problem.sharing
        # Clients may keep the statistics, so `problem.layout` does not show whether the whole model has some.
        has_statistics = sharing is not None and len(sharing.initial) > sharing.parameter_count
        if not isinstance(sim.problem, Classification) or has_statistics:
            raise ConfigError("inversion: needs classification with a model without running statistics")
        if not isinstance(sim.problem.train_x, Tensor):
            raise ConfigError("inversion: needs examples in one tensor, not data that are read in batches")
        if any(trains_part(rule) or rule.keeps_all_layers for rule in sim.strategy.jobs.values()):
            raise ConfigError("inversion: needs updates of the whole model; take a strategy whose clients send these")
        self.problem, self._sim = sim.problem, sim
        sim.channel.listener = self._store

    def __call__(self, sim: Simulation) -> None:
        """Do nothing. Observers are called after each instant of virtual time."""

    def _store(self, client: int, update: dict[str, Tensor], start: Tensor) -> None:
        """Store the first update of each attacked client. The channel calls this for every update.

        Args:
            client: id of the client.
            update: the received tensors by name. Clients send the tensor ``model`` as its difference from ``start``.
            start: the model from which the client started, ``[d]``.
        """
        if client not in self.clients or client in self.updates:
            return
        change = update.get("delta", update.get("model"))
        if "gradient" in update:
            self.updates[client] = _Update(client, start.cpu().clone(), update["gradient"].cpu().clone())
        elif change is not None:
            # With plain SGD: change = -rate * steps * mean gradient.
            rule = self._sim.strategy.jobs["train"]
            rate = rate_of_client(rule, client, self._sim.round)
            steps = float(np.max(rule.local_steps(np.array([client]), self._sim.samples[[client]])))
            self.updates[client] = _Update(client, start.cpu().clone(), -change.cpu() / max(rate * steps, 1e-12))

    def attack(self, examples: int = 1) -> list[Reconstruction]:
        """Reconstruct the examples of each stored update.

        Args:
            examples: number of examples to reconstruct per update.

        Raises:
            ConfigError: if the server has received no update of these clients, or if there are several ``examples``
                with the method ``linear``.
        """
        if not self.updates:
            raise ConfigError(f"inversion.clients={self.clients}: the server has received no update of them")
        if self.method == "linear" and examples != 1:
            raise ConfigError(f"examples={examples}: must be 1 with method=linear")
        reconstructions = []
        for update in self.updates.values():
            found = self._solve(update) if self.method == "linear" else self._search(update, examples)
            own_examples, _ = self.problem.examples(update.client)
            distances = torch.cdist(found.flatten(1).double(), own_examples.flatten(1).double())
            reconstructions.append(Reconstruction(update.client, found, own_examples[distances.argmin(dim=1)]))
        return reconstructions

    def _solve(self, update: _Update) -> Tensor:
        """Return the example ``[1, ...]`` on which a model that begins with a linear layer was trained.

        For an example ``x``, the gradient of row ``r`` of the weights is ``x`` times the gradient of bias ``r``, so
        ``x`` is their quotient. The row with the largest gradient of the bias gives the smallest rounding error.
        """
        gradients = self.problem.layout.split(update.gradient)
        names = list(gradients)
        weight, bias = gradients[names[0]], gradients[names[1]] if len(names) > 1 else torch.empty(0)
        shape = self.problem.train_x.shape[1:]
        if weight.ndim != 2 or bias.shape != weight.shape[:1] or weight.shape[1] != prod(shape):
            raise ConfigError("inversion.method=linear: needs a model that begins with a linear layer with a bias")
        row = int(bias.abs().argmax())
        return (weight[row] / bias[row]).view(1, *shape)

    def _search(self, update: _Update, examples: int) -> Tensor:
        """Return examples ``[examples, ...]`` whose gradient is similar to the update.

        The search minimises the difference between both with Adam, over the examples, their labels, and the client's
        private layers. A label is a probability for each class, the softmax of ``label_logits``. As in Geiping et al.,
        the method ``cosine`` uses only the signs of the gradient with respect to the examples.
        """
        module = self.problem.module_at(update.start)
        trained = {name: each for name, each in module.named_parameters() if each.requires_grad}
        sharing = self.problem.sharing
        private = []
        if sharing is not None:
            private = [trained.pop(name) for name in sharing.private_names]
        shared = list(trained.values())
        target = update.gradient
        generator = torch.Generator().manual_seed(0)
        shape = examples, *self.problem.train_x.shape[1:]
        x = torch.randn(shape, generator=generator, dtype=target.dtype).requires_grad_()
        label_logits = torch.zeros(examples, self.problem.outputs, dtype=target.dtype).requires_grad_()
        low, high = self.problem.train_x.min(), self.problem.train_x.max()
        optimizer = torch.optim.Adam([x, label_logits, *private], lr=0.1)
        decays = [self.steps * eighths // 8 for eighths in (3, 5, 7)]
        schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, decays, gamma=0.1)
        for _ in range(self.steps):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(module(x.clone()), label_logits.softmax(dim=1))
            gradient = torch.cat([each.flatten() for each in torch.autograd.grad(loss, shared, create_graph=True)])
            if self.method == "cosine":
                difference = 1 - nn.functional.cosine_similarity(gradient, target, dim=0)
            else:
                difference = (gradient - target).square().sum()
            (difference + self.smoothness * _variation(x)).backward()
            if self.method == "cosine":
                x.grad = None if x.grad is None else x.grad.sign()
            optimizer.step()
            schedule.step()
            with torch.no_grad():
                x.clamp_(low, high)
        return x.detach()


def _variation(x: Tensor) -> Any:
    """Return the mean absolute difference of neighbouring pixels in ``x [n, ...]``; 0 if these are not images."""
    if x.ndim < 4:
        return 0.0
    return x.diff(dim=-1).abs().mean() + x.diff(dim=-2).abs().mean()
