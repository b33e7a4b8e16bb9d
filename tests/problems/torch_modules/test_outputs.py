"""Modules that return more than their logits."""

from collections import namedtuple
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import fedsim
from fedsim.data.partitions import Iid
from fedsim.strategies.fedavg import FedAvg

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
Named = namedtuple("Named", "features scores")

FORMS = {
    "tensor": lambda scores, features, training: scores,
    "pair": lambda scores, features, training: (scores, features),
    "list": lambda scores, features, training: [features, None, scores],
    "mapping": lambda scores, features, training: {"features": features, "out": scores},
    "named": lambda scores, features, training: Named(features, scores),
    "single": lambda scores, features, training: (scores,),
    "auxiliary": lambda scores, features, training: (features, scores) if training else scores,
}


class Net(nn.Module):
    """Its features have the shape of its logits, so that only the setting tells them apart."""

    def __init__(self, form: str) -> None:
        super().__init__()
        self.form, self.body, self.head = form, nn.Linear(4, 2), nn.Linear(2, 2)

    def forward(self, x: Tensor) -> Any:
        features = self.body(x).sin()
        return FORMS[self.form](self.head(features), features, self.training)


def trained(form: str, out: Path | None = None, **settings: Any) -> fedsim.Run:
    problem = fedsim.Classification((X, Y), lambda: Net(form), Iid(), **settings)
    return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, out=out)


@pytest.mark.parametrize(
    ("form", "output"),
    [("pair", 0), ("list", -1), ("mapping", "out"), ("named", "scores"), ("single", None), ("auxiliary", 1)],
)
def test_the_named_output_is_trained_evaluated_and_predicted(form: str, output: Any, tmp_path: Path) -> None:
    plain, run = trained("tensor"), trained(form, tmp_path, output=output)
    torch.testing.assert_close(dict(run.model), dict(plain.model), rtol=0, atol=0)
    assert run.metrics["loss"].tolist() == plain.metrics["loss"].tolist()
    assert fedsim.load(tmp_path).predict(X, module=Net(form)).equals(plain.predict(X))


def test_the_head_is_the_layer_that_makes_the_named_output() -> None:
    run = trained("named", output=1, private="head", client_test=0.2)
    assert sorted(run.summary["initial_in_model"]) == ["head.bias", "head.weight"]


@pytest.mark.parametrize(
    ("form", "output", "message"),
    [
        ("pair", None, r"Net returns the tensors 0 \[4, 2\], 1 \[4, 2\]; set problem.output"),
        ("mapping", "logit", r"problem.output=logit: .* features \[4, 2\], out \[4, 2\]"),
        ("list", 1, r"problem.output=1: is no tensor"),
        ("pair", 2, r"problem.output=2: is no tensor"),
        ("tensor", 0, "problem.output=0: has no effect"),
        ("pair", True, "output=True: must be the position or the key"),
    ],
)
def test_an_unclear_output_is_rejected(form: str, output: Any, message: str) -> None:
    with pytest.raises(fedsim.ConfigError, match=message):
        trained(form, output=output)
