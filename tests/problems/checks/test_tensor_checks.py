"""Tensors that cannot be trained as they are get a refusal with their names, and its remedy works."""

import itertools

import numpy as np
import pytest
import torch
from support.plain_loop import PARTS, TRAIN, assert_same_weights, by_fedsim, by_loop
from torch import nn
from torch.nn import functional

import fedsim
from fedsim import Classification, ConfigError, Dataset
from fedsim.data.partitions import Natural
from fedsim.problems.checks.tensor_checks import check_overlaps
from fedsim.strategies.fedavg import FedAvg

X = torch.randn(TRAIN, 3, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)
PAIRS = list(zip(X, Y, strict=True))


def problem_of(model, pairs=PAIRS, **settings):
    return Classification(Dataset.from_torch(pairs, pairs, clients=PARTS), model, Natural(), validation=0, **settings)


def classify(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def two_layers(change):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 3))
    change(model[0], model[2])
    return model


def columns(a, b):
    a.weight.data, b.weight.data = torch.randn(3, 6).split(3, 1)


def one_storage(a, b):
    parameters = [*a.parameters(), *b.parameters()]
    a.register_buffer("storage", nn.utils.parameters_to_vector(parameters).detach(), persistent=False)
    nn.utils.vector_to_parameters(a.storage, parameters)


def both_frozen(a, b):
    a.weight.requires_grad_(False)
    b.weight = nn.Parameter(a.weight.data.t(), requires_grad=False)


OVERLAPPING = {
    "transposed": (lambda a, b: setattr(b.weight, "data", a.weight.data.t()), "2.weight", "use its view in forward"),
    "wrapped": (lambda a, b: setattr(b, "weight", nn.Parameter(a.weight)), "2.weight", "b.weight = a.weight"),
    "frozen": (lambda a, b: setattr(b, "weight", nn.Embedding.from_pretrained(a.weight).weight), "2.weight", "detach"),
    "column": (lambda a, b: setattr(b.bias, "data", a.weight.data[:, 1]), "2.bias", "use its view in forward"),
    "buffer": (lambda a, b: b.register_buffer("anchor", a.weight.detach()), "2.anchor", "remove the buffer"),
}

APART = {
    "columns": columns,
    "one storage": one_storage,
    "both frozen": both_frozen,
    "one parameter": lambda a, b: setattr(b, "weight", a.weight),
    "clone": lambda a, b: setattr(b.weight, "data", a.weight.data.t().clone()),
}


@pytest.mark.parametrize("case", OVERLAPPING)
@pytest.mark.parametrize("is_instance", [False, True])
def test_overlapping_tensors_are_named(case, is_instance):
    change, name, remedy = OVERLAPPING[case]
    with pytest.raises(ConfigError, match=f"0.weight and {name} share their memory.*{remedy}"):
        by_fedsim(problem_of(two_layers(change) if is_instance else lambda: two_layers(change)))


@pytest.mark.parametrize("case", APART)
def test_other_uses_of_one_storage_train_as_in_a_loop(case):
    start = two_layers(APART[case])
    assert_same_weights(by_fedsim(problem_of(start)), by_loop(start, PAIRS, classify))


def test_views_overlap_as_numpy_finds():
    matrix = torch.zeros(4, 6)
    views = [matrix[:2], matrix[2:], matrix[:, ::2], matrix[:, 1::2], matrix.t()[3:], matrix[1, 2:3], matrix.diagonal()]
    for pair in itertools.combinations(views, 2):
        try:
            check_overlaps(nn.ParameterList(pair))
        except ConfigError:
            assert np.shares_memory(*(each.numpy() for each in pair))
        else:
            assert not np.shares_memory(*(each.numpy() for each in pair))


@pytest.mark.parametrize(
    ("layers", "names"),
    [
        ([nn.Linear(3, 3).bfloat16(), nn.LayerNorm(3)], "0.weight is bfloat16 and 1.weight is float32"),
        ([nn.LayerNorm(3), nn.Linear(3, 3).bfloat16()], "0.weight is float32 and 1.weight is bfloat16"),
        ([nn.Linear(3, 3).bfloat16(), nn.BatchNorm1d(3, affine=False)], "1.running_mean is float32"),
    ],
)
def test_mixed_dtypes_are_named(layers, names):
    model = nn.Sequential(*layers)
    with pytest.raises(ConfigError, match=rf"{names}.*model\.float\(\).*problem\.precision=bfloat16"):
        by_fedsim(problem_of(model))
    by_fedsim(problem_of(model.float(), precision="bfloat16"))


def test_a_complex_parameter_is_named():
    class Rotating(nn.Linear):
        def forward(self, x):
            return (super().forward(x) * torch.view_as_complex(self.phase)).abs()

    model = Rotating(3, 3)
    model.phase = nn.Parameter(torch.ones(3, dtype=torch.complex64))
    with pytest.raises(ConfigError, match=r"phase is complex.*view_as_real"):
        by_fedsim(problem_of(model))
    model.phase = nn.Parameter(torch.view_as_real(model.phase.detach()))
    by_fedsim(problem_of(model))


@pytest.mark.parametrize("privacy", [fedsim.ExampleNoise, fedsim.GaussianNoise])
@pytest.mark.parametrize("affine", [False, True])
def test_privacy_tells_how_to_keep_a_frozen_batchnorm(privacy, affine):
    def run():
        method, stop = FedAvg(weighting="uniform"), fedsim.Stop(rounds=1)
        return fedsim.simulate(method, problem_of(model), stop=stop, clients=2, cohort=2, privacy=privacy())

    model = nn.Sequential(nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3, affine=affine)), nn.Linear(3, 3)).eval()
    with pytest.raises(ConfigError, match=r"0\.1\.running_mean.*use GroupNorm"):
        run()
    model[0].requires_grad_(False)
    with pytest.raises(ConfigError, match=r"0\.1\.running_mean.*model\.train\(\).*get_submodule\('0\.1'\)\.eval\(\)"):
        run()
    model.train().get_submodule("0.1").eval()
    assert not run().model["0.1.running_mean"].any()


class Ending(nn.Linear):
    def __init__(self, outputs, end):
        super().__init__(3, outputs)
        self.end = end

    def forward(self, x):
        return self.end(super().forward(x))


SIGNS = [(x, int(x[0] > 0)) for x in X]


@pytest.mark.parametrize(
    "end", [nn.LogSigmoid(), lambda z: functional.logsigmoid(z)[:, 0], lambda z: z.sigmoid().log()]
)
@pytest.mark.parametrize("loss", ["binary", nn.BCEWithLogitsLoss()])
def test_a_log_sigmoid_is_no_logit(end, loss):
    with pytest.raises(ConfigError, match="remove the logsigmoid"):
        by_fedsim(problem_of(Ending(1, end), SIGNS, loss=loss))


@pytest.mark.parametrize(
    ("model", "loss"),
    [
        (Ending(1, lambda z: functional.logsigmoid(z) - functional.logsigmoid(-z)), "binary"),
        (Ending(1, lambda z: functional.logsigmoid(torch.cat([-z, z], 1))), "cross_entropy"),
        (Ending(1, lambda z: functional.logsigmoid(torch.cat([-z, z], 1))), nn.NLLLoss()),
        (nn.Sequential(nn.Linear(3, 3), nn.LogSigmoid(), nn.Linear(3, 1)), "binary"),
        (Ending(1, lambda z: z.exp().log()), nn.BCEWithLogitsLoss()),
    ],
)
def test_other_logarithms_are_trained(model, loss):
    losses = by_fedsim(problem_of(model, SIGNS, loss=loss)).metrics["loss"]
    assert losses.iloc[-1] < losses.iloc[0]
