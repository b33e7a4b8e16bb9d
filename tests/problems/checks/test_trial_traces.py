"""Neither the checks before a run nor its evaluations change the model that it saves."""

from copy import deepcopy

import pytest
import torch
from support.plain_loop import by_fedsim
from torch import nn
from torch.ao.quantization import FakeQuantize, MinMaxObserver

from fedsim import Classification, Dataset, StepProblem
from fedsim.data.partitions import Iid

X = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def run_of(model, rounds, tests=20, kind=Classification, **settings):
    data = Dataset.from_arrays(X[:20], Y[:20], X[20 : 20 + tests], Y[20 : 20 + tests])
    return by_fedsim(kind(data, model, Iid(), validation=0, **settings), rounds=rounds)


class Recording(nn.Linear):
    """Gives its buffer the value ``change(buffer, x)``."""

    def __init__(self, start, change, in_training=True, in_place=True):
        torch.manual_seed(0)
        super().__init__(3, 3)
        self.register_buffer("record", start)
        self.change, self.in_training, self.in_place = change, in_training, in_place

    def forward(self, x):
        if self.in_training or not self.training:
            value = self.change(self.record, x.detach())
            self.record = self.record.copy_(value) if self.in_place else value
        return super().forward(x)


class WithLabels(Recording):
    def forward(self, x, labels=None):
        return super().forward(x)


class Counting(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x)

    def get_extra_state(self):
        return {"calls": self.calls}

    def set_extra_state(self, state):
        self.calls = state["calls"]


def largest(record, x):
    return record.maximum(x.max())


def seeded(*layers):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 3), *layers)


MODULES = {
    "maximum": lambda: Recording(torch.tensor(0.0), largest),
    "maximum, with labels": lambda: WithLabels(torch.tensor(0.0), largest),
    "saturated": lambda: Recording(torch.tensor(0.0), lambda record, x: largest(record, x.sign())),
    "mask": lambda: Recording(torch.zeros(3, dtype=torch.bool), lambda record, x: record | (x > 0).any(0)),
    "count": lambda: Recording(torch.tensor(0), lambda record, x: record + len(x)),
    "replaced count": lambda: Recording(torch.tensor(0), lambda record, x: record + len(x), in_place=False),
    "only in evaluation": lambda: Recording(torch.tensor(0.0), lambda record, x: record + x.sum(), in_training=False),
    "growing": lambda: Recording(torch.zeros(0, 3), lambda record, x: torch.cat([record, x]), False, False),
    "quantization": lambda: seeded(FakeQuantize(MinMaxObserver, 0, 255)),
    "extra state": lambda: seeded(Counting(3, 3)),
}


def step(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def first_output(outputs, targets):
    return outputs[:, 0].mean()


SETTINGS = [{}, {"metrics": ["accuracy", first_output]}, {"kind": StepProblem, "step": step}]


@pytest.mark.parametrize("name", MODULES)
@pytest.mark.parametrize("settings", SETTINGS)
def test_a_run_without_rounds_saves_the_given_module(name, settings):
    model = MODULES[name]()
    torch.testing.assert_close(run_of(model, 0, **settings).model, dict(model.state_dict()), rtol=0, atol=0)


@pytest.mark.parametrize("name", MODULES)
def test_the_saved_model_does_not_depend_on_the_test_set(name):
    model = MODULES[name]()
    few, many = (run_of(model, 2, tests).model for tests in (7, 20))
    torch.testing.assert_close(few, many, rtol=0, atol=0)


@pytest.mark.parametrize("name", ["maximum", "maximum, with labels"])
def test_a_range_is_learnt_from_the_clients(name):
    run = run_of(MODULES[name](), 1)
    assert run.summary["up_bytes"] == 2 * 4 * (9 + 3 + 1)
    assert 0 < run.model["record"] <= X[:20].max()


class Centring(nn.Module):
    """Takes its centre from the first batch, as ActNorm does."""

    def __init__(self, kind, flag):
        super().__init__()
        self.centre, self.is_set = kind(torch.zeros(3)), nn.Buffer(torch.tensor(flag))

    def forward(self, x):
        if not self.is_set:
            self.centre.data.copy_(x.mean(0))
            self.is_set.fill_(1)
        return x - self.centre


@pytest.mark.parametrize("kind", [nn.Parameter, nn.Buffer])
@pytest.mark.parametrize("flag", [False, 0.0])
def test_an_initialisation_from_the_first_batch_is_made_once(kind, flag):
    model = nn.Sequential(Centring(kind, flag), nn.Linear(3, 3))
    initialised = deepcopy(model)
    initialised(X[:20:5])
    torch.testing.assert_close(run_of(model, 2).model, run_of(initialised, 2).model)


def test_a_cache_that_grows_in_an_evaluation_still_works():
    class Cached(nn.Linear):
        size = 10

        def forward(self, x):
            if len(x) > self.size:
                self.size, self.ones = len(x), torch.ones(len(x), 1)
            return super().forward(x * self.ones[: len(x)])

    model = Cached(3, 3)
    model.ones, model.size = nn.Buffer(torch.ones(10, 1)), 10
    model.load_state_dict(run_of(model, 2).model)
