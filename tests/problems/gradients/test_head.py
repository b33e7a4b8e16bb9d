"""The head is the layer that makes the output, in whatever order a module declares its layers."""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest
import torch
from support import hashes, interrupted
from torch import Tensor, nn
from torch.nn.functional import linear

import fedsim
from fedsim.core.messages.repeats import shown_texts
from fedsim.data import Iid
from fedsim.problems.gradients import head
from fedsim.problems.gradients.head import private_parameters
from fedsim.problems.models import CharLstm, GeneratedMlp, Transformer
from fedsim.simulation.engine import Simulation
from fedsim.strategies.fedavg import FedAvg

X = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
OUT = {"out.weight", "out.bias"}


class Net(nn.Module):
    """Layers and parameters in a given order, and a function of the module and the examples."""

    def __init__(self, compute: Callable[[Any, Tensor], Tensor], **parts: Any) -> None:
        super().__init__()
        self.compute = compute
        for name, part in parts.items():
            setattr(self, name, part)

    def forward(self, x: Tensor) -> Tensor:
        return self.compute(self, x)


def layer() -> nn.Linear:
    return nn.Linear(3, 3)


def written_into_a_tensor(m: Any, x: Tensor) -> Tensor:
    output = m.body.weight.new_zeros(len(x), 3)
    output[:] = m.out(m.body(x)).type_as(m.body.weight)
    return output.tanh_()


def with_a_later_call(m: Any, x: Tensor) -> Tensor:
    output: Tensor = m.out(m.body(x))
    m.extra(x)
    return output


@pytest.mark.parametrize(
    ("compute", "extra", "expected"),
    [
        (lambda m, x: m.out(m.body(x)), layer(), OUT),
        (lambda m, x: m.out(m.extra(m.body(x))).log_softmax(1), nn.BatchNorm1d(3), OUT),
        (lambda m, x: m.extra(m.out(m.body(x))), nn.LayerNorm(3, bias=False), {*OUT, "extra.weight"}),
        (lambda m, x: m.extra(m.out(m.body(x))), nn.PReLU(), {*OUT, "extra.weight"}),
        (lambda m, x: m.out(m.body(x)) / m.extra, nn.Parameter(torch.ones(1, 1)), {*OUT, "extra"}),
        (lambda m, x: m.out(m.body(x)) + m.extra(x), nn.Linear(3, 3, bias=False), {*OUT, "extra.weight"}),
        (lambda m, x: m.extra(m.out(m.body(x))), nn.Sequential(layer(), layer()), {"extra.1.weight", "extra.1.bias"}),
        (lambda m, x: linear(m.out(m.body(x)), weight=m.extra), nn.Parameter(torch.ones(1, 3)), {"extra"}),
        (lambda m, x: m.out(m.body(x)) @ m.body.weight.T, layer(), {"body.weight"}),
        (lambda m, x: -torch.cdist(m.body(x), m.extra), nn.Parameter(torch.eye(3)), {"extra"}),
        (written_into_a_tensor, layer(), OUT),
        (with_a_later_call, layer(), OUT),
    ],
)
def test_the_order_of_declarations_does_not_matter(compute: Any, extra: Any, expected: set[str]) -> None:
    for parts in permutations([("body", layer()), ("out", layer()), ("extra", extra)]):
        assert private_parameters(Net(compute, **dict(parts)), "head", X) == expected


def test_the_head_of_models_for_text_and_of_a_hypernetwork() -> None:
    codes = torch.arange(8).view(2, 4)
    assert private_parameters(CharLstm(2, 3).build((4,), 8), "head", codes) == {"last.weight", "last.bias"}
    assert private_parameters(Transformer(4, 1, 1).build((4,), 8), "head", codes) == {"characters.weight"}
    assert private_parameters(GeneratedMlp(2, 2, 2).build((3,), 2), "head", X) == {"own.head.weight", "own.head.bias"}


def test_computed_weights_belong_to_their_layer() -> None:
    module = Net(lambda m, x: m.out(m.body(x)), out=nn.utils.parametrizations.weight_norm(layer()), body=layer())
    assert private_parameters(module, "head", X) == {f"out.{name}" for name, _ in module.out.named_parameters()}


def test_a_frozen_head_is_not_replaced_by_another_layer() -> None:
    module = Net(lambda m, x: m.out(m.body(x)), out=layer().requires_grad_(False), body=layer())
    with pytest.raises(fedsim.ConfigError, match=r"^problem\.private=head: matches no parameter, .* body\.weight"):
        private_parameters(module, "head", X)


def test_a_forward_pass_that_cannot_be_followed_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    shown_texts().clear()
    module = Net(lambda m, x: m.out(m.body(torch.from_numpy(x.numpy()))), body=layer(), out=layer())
    assert private_parameters(module, "head", X) == OUT
    assert "takes the layer that is declared last, 'out'" in caplog.text


def simulate(order: tuple[str, str], **more: Any) -> fedsim.Run:
    torch.manual_seed(0)
    parts = {"body": layer(), "out": layer()}
    module = Net(lambda m, x: m.out(m.body(x).tanh()), **{name: parts[name] for name in order})
    y = torch.arange(24) % 3
    problem = fedsim.Classification(fedsim.Dataset(X, y, X, y, 3), module, Iid(), private="head", client_test=0.2)
    return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=3), clients=2, cohort=2, **more)


def test_a_run_does_not_depend_on_the_order() -> None:
    one, other = simulate(("body", "out")), simulate(("out", "body"))
    assert set(other.summary["initial_in_model"]) == OUT
    torch.testing.assert_close(dict(one.model), dict(other.model), rtol=0, atol=1e-6)


@pytest.mark.parametrize("order", [("body", "out"), ("out", "body")])
def test_an_old_checkpoint_resumes_only_with_the_same_head(
    order: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Version 0.1 took the layer that is declared last. Both layers have the same size."""
    snapshot, find = Simulation.snapshot, head._head

    def without_names(sim: Simulation) -> dict[str, Any]:
        return {name: each for name, each in snapshot(sim).items() if name != "private_names"}

    def run(**more: Any) -> fedsim.Run:
        with monkeypatch.context() as patch:
            if not more.get("resume"):
                patch.setattr(head, "_head", lambda module, examples: find(module, None))
                patch.setattr(Simulation, "snapshot", without_names)
                patch.setattr("fedsim.runs.provenance.identity.__version__", "0.1.0")
            return simulate(order, allow_changes="resume" in more, **more)

    if order[-1] == "out":
        assert hashes(interrupted(run, tmp_path, lambda sim: sim.round == 1)) == hashes(simulate(order))
    else:
        with pytest.raises(fedsim.FedsimError, match=r"kept body\.bias, body\.weight, .* out\.weight; .*another out"):
            interrupted(run, tmp_path, lambda sim: sim.round == 1)
