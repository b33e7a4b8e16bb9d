"""The check of side effects, which decides whether threads may share the work of a module."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
from support.written_modules import EFFECTS, PLACES, PURE, executed, source_of
from torch import nn
from torch.nn import functional

from fedsim.problems.torch_modules.side_effects import side_effect_of


def effect_of(*blocks: tuple[str, str]) -> str:
    return side_effect_of(executed(source_of(list(blocks)))["Net"]())


def test_ordinary_code_passes_in_any_combination() -> None:
    assert {name: found for name, block in PURE.items() if (found := effect_of(block))} == {}
    assert effect_of(*PURE.values()) == ""


@pytest.mark.parametrize("place", PLACES)
def test_effects_are_found_on_every_branch(place: str) -> None:
    found = {name: effect_of((made, place.format(line))) for name, (made, line) in EFFECTS.items()}
    assert [name for name, reason in found.items() if not reason or "cannot be checked" in reason] == []
    assert found["counter"].endswith("assigns an attribute")
    assert found["numpy's generator"].endswith("uses np.random.rand")


class Merging(nn.Linear):
    def train(self, mode: bool = True) -> Any:
        return super().train(mode)


class Counting(nn.Conv1d):
    def _conv_forward(self, *given: Any) -> Any:
        self.calls = 1
        return super()._conv_forward(*given)


def test_layers_of_torch_that_do_more_than_compute_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    assigned = nn.Tanh()
    assigned.forward = torch.relu
    layers = [
        Merging(2, 2), Counting(1, 1, 1), assigned, nn.Embedding(3, 2, max_norm=1), nn.DataParallel(nn.Tanh()),
        nn.utils.spectral_norm(nn.Linear(2, 2)), nn.utils.parametrizations.weight_norm(nn.Linear(2, 2)),
    ]  # fmt: skip
    assert all(side_effect_of(nn.Sequential(each)) for each in layers)
    assert not side_effect_of(nn.Tanh())
    with nn.modules.module.register_module_forward_hook(lambda *_: None):
        assert "global hook" in side_effect_of(nn.Tanh())
    monkeypatch.setattr(nn.Tanh, "forward", lambda _, x: x)
    assert "forward was replaced" in side_effect_of(nn.Tanh())


def test_a_harmless_function_that_was_replaced_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.setattr(torch.jit, "is_tracing", lambda: calls.append(1))
    assert "calls is a list" in effect_of(PURE["modes"])


def test_losses_are_checked_like_modules() -> None:
    weights, values = torch.ones(3), []

    def focal(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        losses = functional.cross_entropy(outputs, targets, weights, reduction="none")
        return (1 - (-losses).exp()) ** 2 * losses

    pure = (focal, nn.CrossEntropyLoss(weights), partial(functional.cross_entropy, weight=weights))
    assert not any(map(side_effect_of, pure))
    assert "values is a list" in side_effect_of(lambda *given: values.append(1) or focal(*given))
    assert "weights is a tensor" in side_effect_of(lambda *given: weights.mul_(0.9).sum() * focal(*given))
