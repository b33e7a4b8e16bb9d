"""The local rule of LoRA: steps on the low-rank adapters of a model's linear layers.

``lora.py`` has the symbols, and the servers that merge the adapters.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import accumulate
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import pad
from typing_extensions import override

from fedsim import (
    Classification,
    ConfigError,
    Context,
    Draw,
    Layout,
    LocalSGD,
    PlannedTask,
    Regression,
    StepProblem,
    TensorSpec,
    Work,
)

Factors = Sequence[tuple[Tensor, Tensor]]
"""The matrices B ``[..., out, r]`` and A ``[..., r, in]`` of each linear layer."""

HEADS = ("classifier", "pre_classifier", "score", "pooler")
"""Names of the layers that transformers puts on top of a model for classification."""


def _matches(name: str, patterns: Sequence[str]) -> bool:
    """Return whether a pattern matches a parameter's name or a part of it between dots, such as ``attention.query``."""
    return any(fnmatchcase(f".{name}.", f"*.{pattern}.*") for pattern in patterns)


def _check_patterns(key: str, patterns: Sequence[str] | None, names: Sequence[str]) -> None:
    for pattern in patterns or ():
        if not any(_matches(name, [pattern]) for name in names):
            layers = ", ".join(dict.fromkeys(name.rpartition(".")[0].rpartition(".")[2] for name in names))
            raise ConfigError(f"strategy.{key}={pattern}: matches no layer that is trained; there are {layers}")


def _places(layout: Layout) -> dict[str, slice]:
    """Return the place of each tensor in the model's vector, by name."""
    sizes = [prod(shape) for shape in layout.shapes]
    return {
        name: slice(end - size, end) for name, size, end in zip(layout.names, sizes, accumulate(sizes), strict=True)
    }


def _outputs_and_inputs(shape: Sequence[int], is_transposed: bool) -> tuple[int, int]:
    rows, columns = shape[0], prod(shape[1:])
    return (columns, rows) if is_transposed else (rows, columns)


def _matrices(module: Any, convolutions: bool) -> dict[str, bool]:
    """Return the names of the weights of linear maps, each with whether it is stored as ``[in, out]``."""
    found: dict[str, bool] = {}
    for layer, part in module.named_modules():
        is_transposed = type(part).__name__ == "Conv1D"  # the linear layer of GPT-2
        is_convolution = convolutions and isinstance(part, nn.Conv2d) and part.groups == 1
        if is_transposed or is_convolution or isinstance(part, (nn.Linear, nn.MultiheadAttention)):
            names = [name for name, _ in part.named_parameters(layer, recurse=False) if name.endswith("weight")]
            found |= dict.fromkeys(names, is_transposed)
    return found


def _layers_below_adapters(module: Any, trained: list[str]) -> tuple[dict[str, bool], list[str]]:
    """Return the weights that peft has adapted, as :func:`_matrices` does, and the parameters of the head."""
    matrices = _matrices(module, convolutions=True)
    weights = {name: matrices[name] for name in trained if name.endswith(".base_layer.weight")}
    return weights, [name for name in trained if name not in weights]


def _take_rank_and_alpha(rule: LowRankSteps, config: Any) -> None:
    """Give a rule the rank and the scale of peft's ``LoraConfig``."""
    if not rule.is_one_of_ranks:
        rule.rank = config.r
    rule.alpha = float(config.lora_alpha * (config.r**0.5 if config.use_rslora else 1))


@dataclass
class LowRankSteps(LocalSGD):
    """Trains the adapters of linear layers: vectors with all B, then the parameters of the head, then all A.

    Args:
        merge: how the server merges adapters: naive, frozen_a, stacked, exact or svd.
        rank: r_i.
        alpha: B A is multiplied by s = alpha / rank.
        adapted_layers: names of the layers with adapters; None for all.
        head_layers: names of the layers that are trained in full; None for the head of a model of transformers.
    """

    merge: str = "naive"
    rank: int = 8
    alpha: float = 16.0
    adapted_layers: list[str] | None = None
    head_layers: list[str] | None = None
    # In these methods, x are the adapters and not the model, so a user's rule must not override them.
    replaced_methods = ("run", "origin", "make_steps", "one_step", "finish", "payload_spec")
    sent_numbers = 0
    """How many numbers of the adapters clients send: all but those of A for ``frozen_a``, else all."""
    is_one_of_ranks = False
    """Whether ``rank`` is one of the strategy's ``ranks``, which replace the rank of a model of peft."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.require_zero("prox", because="clients train low-rank adapters, not the parameters that it would hold back")
        if self.optimizer.reads_layers or self.optimizer.needs_model_parameters:
            name = type(self.optimizer).__name__
            raise ConfigError(f"local.optimizer={name}: cannot train low-rank adapters; take another, such as adamw")
        if self.keep_optimizer and self.merge in ("stacked", "svd"):
            raise ConfigError("local.keep_optimizer=true: must be false, clients begin new adapters in each task")

    @override
    def prepare(self, problem: Any) -> None:
        """Find the linear layers of the model."""
        super().prepare(problem)
        has_module = isinstance(problem, (Classification, Regression, StepProblem))
        module = problem.loaded_module(problem.initial()) if has_module else None
        layout = problem.layout
        place = _places(layout)
        trained = [name for name in place if place[name].start < layout.size - layout.statistics]  # not frozen ones
        if getattr(module, "peft_config", None) and any(".lora_" in name for name in trained):
            self._check_own_adapters(module)
            weights: dict[str, bool] = {}
            head = [name for name in trained if self.merge != "frozen_a" or ".lora_A." not in name]
        elif getattr(module, "trains_below_adapters", False):
            _take_rank_and_alpha(self, self._check_own_adapters(module))
            weights, head = _layers_below_adapters(module, trained)
        else:
            weights, head = self._choose_layers(module, trained)
        self.places = [place[name] for name in weights]  # of each W in the model's vector
        self.is_transposed = list(weights.values())
        self.head_places = [place[name] for name in head]
        shapes = dict(zip(layout.names, layout.shapes, strict=True))
        sides = [_outputs_and_inputs(shapes[name], is_transposed) for name, is_transposed in weights.items()]
        self.b_sizes = [self.rank * outputs for outputs, _ in sides]
        self.a_sizes = [self.rank * inputs for _, inputs in sides]
        self.head_sizes = [prod(shapes[name]) for name in head]
        self.sent_numbers = sum(self.b_sizes + self.head_sizes)
        if self.merge != "frozen_a":
            self.sent_numbers += sum(self.a_sizes)

    def _choose_layers(self, module: nn.Module | None, trained: list[str]) -> tuple[dict[str, bool], list[str]]:
        """Return the weights that get adapters, as :func:`_matrices` does, and the parameters of the head."""
        default_head = HEADS if hasattr(module, "save_pretrained") else ()
        head_layers = default_head if self.head_layers is None else self.head_layers
        head = [name for name in trained if _matches(name, head_layers)]
        others = [name for name in trained if name not in head]
        matrices = {} if module is None else _matrices(module, convolutions=self.adapted_layers is not None)
        if module is not None and default_head and not matrices.keys() & others:
            matrices = _matrices(module, convolutions=True)  # a ResNet has no other linear layer than its head
        weights = {name: matrices[name] for name in others if name in matrices}
        if not weights:
            raise ConfigError("strategy: LoRA needs a torch model with linear layers, such as model=transformer")
        _check_patterns("layers", self.adapted_layers, list(weights))
        _check_patterns("head", self.head_layers, trained)
        return {name: each for name, each in weights.items() if _matches(name, self.adapted_layers or ["*"])}, head

    @property
    def replaces_adapters(self) -> bool:
        """Whether peft's adapters cannot hold the result, so that the problem must train the weights below them."""
        return self.is_one_of_ranks or self.merge not in ("naive", "frozen_a")

    def _check_own_adapters(self, module: Any) -> Any:
        """Reject settings that cannot take effect with the adapters of a model of peft; return its ``LoraConfig``."""
        remedy = "leave out model.lora, or give the model without peft"
        config = next(iter(module.peft_config.values()))
        for key, value, allowed in (
            ("rank", config.r if self.is_one_of_ranks else self.rank, (LowRankSteps.rank, config.r)),
            ("alpha", self.alpha, (LowRankSteps.alpha, config.lora_alpha)),
            ("layers", self.adapted_layers, (None,)),
            ("head", self.head_layers, (None,)),
        ):
            if value not in allowed:
                raise ConfigError(f"strategy.{key}={value}: has no effect, the model has its own adapters; {remedy}")
        return config

    def low_rank_adapters(self, layout: Layout) -> tuple[list[str], list[str], int, bool]:
        """Return what a device would train, to count its FLOPs: weights with adapters, head, rank, and whether A."""
        by_end = dict(zip(accumulate(prod(shape) for shape in layout.shapes), layout.names, strict=True))
        weights, head = ([by_end[place.stop] for place in places] for places in (self.places, self.head_places))
        return weights, head, self.rank, self.merge != "frozen_a"

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        return super().planned_work(task._replace(layout=Layout.flat(self.sent_numbers)))  # for the optimizer

    def new_adapters(self, draw: Draw) -> Tensor:
        """Return adapters for each key of ``draw``: B is 0, and A uniform up to +- 1 / sqrt(in)."""
        limits = np.repeat([(self.rank / size) ** 0.5 for size in self.a_sizes], self.a_sizes)
        a = limits * (2 * draw.uniform(sum(self.a_sizes)) - 1)
        zeros = np.zeros((*a.shape[:-1], sum(self.b_sizes + self.head_sizes)))
        return torch.from_numpy(np.concatenate([zeros, a], axis=-1))

    def first_adapters(self, draw: Draw, x: Tensor) -> Tensor:
        """Return new adapters with the head of the models ``x [..., d]``, which they therefore do not change."""
        adapters = self.new_adapters(draw).to(x)
        for part, place in zip(self.head(adapters), self.head_places, strict=True):
            part.copy_(x[..., place])
        return adapters

    def head(self, adapters: Tensor) -> Sequence[Tensor]:
        """Return views of the parameters that are trained in full."""
        return torch.split(adapters, [sum(self.b_sizes), *self.head_sizes, sum(self.a_sizes)], dim=-1)[1:-1]

    def with_frozen_a(self, sent: Tensor) -> Tensor:
        """Return all adapters, given those that were sent: for ``frozen_a`` only B, which belongs to the initial A."""
        rest = self.new_adapters(Draw(0)).to(sent)[self.sent_numbers :]
        return torch.cat([sent, rest.expand(*sent.shape[:-1], -1)], dim=-1)

    def factors(self, adapters: Tensor) -> Factors:
        """Return B and A of each layer."""
        parts = torch.split(adapters, [*self.b_sizes, sum(self.head_sizes), *self.a_sizes], dim=-1)
        all_b, all_a = parts[: len(self.places)], parts[len(self.places) + 1 :]
        n = adapters.shape[:-1]
        return [(b.view(*n, -1, self.rank), a.view(*n, self.rank, -1)) for b, a in zip(all_b, all_a, strict=True)]

    def with_factors(self, adapters: Tensor, factors: Factors) -> Tensor:
        """Return adapters with the head of ``adapters``, and with these factors, which may have another rank."""
        all_b, all_a = ([pair[side].flatten() for pair in factors] for side in (0, 1))
        return torch.cat([*all_b, *self.head(adapters), *all_a])

    def resized(self, adapters: Tensor, rank: int) -> Tensor:
        """Return the adapters, cut off or padded with zeros to a rank; s B A stays in the directions that they keep."""
        if not (more := rank - self.rank):
            return adapters
        factors = [(pad(b, (0, more)), pad(a, (0, 0, 0, more)) * (rank / self.rank)) for b, a in self.factors(adapters)]
        return self.with_factors(adapters, factors)

    def add(self, x: Tensor, factors: Factors, sign: int = 1) -> Tensor:
        """Return the models ``x [..., d]`` with W + s B A in place of each W, or W - s B A for ``sign = -1``."""
        x = x.clone()
        for place, is_transposed, (b, a) in zip(self.places, self.is_transposed, factors, strict=True):
            x[..., place] += sign * self.alpha / self.rank * (a.mT @ b.mT if is_transposed else b @ a).flatten(-2)
        return x

    def merged(self, base: Tensor, adapters: Tensor, factors: Factors | None = None) -> Tensor:
        """Return the models ``base [..., d]`` with the head of the adapters, and their factors or the given ones."""
        x = self.add(base, self.factors(adapters) if factors is None else factors)
        for place, part in zip(self.head_places, self.head(adapters), strict=True):
            x[..., place] = part
        return x

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"adapters": TensorSpec((self.sent_numbers,), layout.dtype)}

    def origin(self, ctx: Context) -> Tensor:
        """Return the first adapters, and compute the W to which they belong."""
        if self.merge == "stacked":
            self.base = ctx.start
            return self.first_adapters(ctx.rng("adapters"), ctx.start)
        adapters = self.with_frozen_a(ctx.message["adapters"])
        self.base = self.add(ctx.start, self.factors(adapters), -1)
        return adapters

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return the gradients s G A^T and s B^T G of B and A, with G the gradient of W + s B A."""
        model, inner = self.merged(self.base, x), super().direction
        if getattr(inner, "__func__", None) is LocalSGD.direction:  # so that privacy clips the adapters' gradients
            return ctx.projected_grad(model, batch, lambda gradient: self._of_adapters(x, gradient))
        return self._of_adapters(x, inner(ctx, model, batch))

    def _of_adapters(self, x: Tensor, gradient: Tensor) -> Tensor:
        """Return the gradients of the adapters ``x``, given those of the models; zeros for a frozen A."""
        factors, s, n = self.factors(x), self.alpha / self.rank, len(gradient)
        of_b, of_a = [], []
        for place, is_transposed, (b, a) in zip(self.places, self.is_transposed, factors, strict=True):
            g = s * gradient[:, place]
            g = g.view(n, -1, b.shape[1]).mT if is_transposed else g.view(n, b.shape[1], -1)
            of_b.append((g @ a.mT).flatten(1))
            of_a.append((b.mT @ g).flatten(1) if self.merge != "frozen_a" else g.new_zeros(n, a[0].numel()))
        return torch.cat([*of_b, *(gradient[:, place] for place in self.head_places), *of_a], dim=1)

    def apply_gradient(self, ctx: Context, x: Tensor, g: Tensor, memory: dict[str, Tensor]) -> Tensor:
        """Change the adapters, but not a frozen A."""
        # Without its gradient, A does not count in the norm for `clip`; without its values, weight decay leaves it out.
        sent = self.sent_numbers
        g, trained = (torch.cat([each[:, :sent], torch.zeros_like(each[:, sent:])], dim=-1) for each in (g, x))
        return torch.cat([super().apply_gradient(ctx, trained, g, memory)[:, :sent], x[:, sent:]], dim=-1)

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Return the adapters, without a frozen A."""
        if self.keep_model or self.keeps_previous_model:  # the adapters are not a whole model
            ctx.end = self.merged(self.base, x)
        if self.keep_model:
            ctx.state["own"] = ctx.end
        return {"adapters": x[:, : self.sent_numbers]}

    def untrained_payload(
        self, start: Tensor, message: Mapping[str, Tensor], state: Mapping[str, Tensor], rng: Callable[[str], Draw]
    ) -> dict[str, Tensor]:
        """Return the first adapters, so that privacy clips their change."""
        first = self.first_adapters(rng("adapters"), start) if self.merge == "stacked" else message["adapters"]
        return {"adapters": first}
