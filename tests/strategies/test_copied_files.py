"""A copy of an included file does what its code says."""

import importlib
import inspect
import sys
from functools import cache
from itertools import count

import pytest
import torch
from torch import nn

import fedsim
from fedsim.communication.example_privacy import ExampleNoise

METHODS = {
    "fedavg": ("FedAvg", "step = self.server_lr *", "step = 0.5 *"),
    "fedbuff": ("FedBuff", "self.server(self.server_lr * step)", "self.server(0.5 * step)"),
    "fedau": ("FedAU", "self.server(self.server_lr * step)", "self.server(0.5 * step)"),
    "fedcompass": ("FedCompass", "float(self.server_lr *", "float(0.5 *"),
    "afa": ("AfaCd", "-self.rate_of_server_step(fed) *", "-0.1 *"),
    "scaffold_m": ("ScaffoldMomentum", 'ctx.state["control"]', '(0.5 * ctx.state["control"])'),
    "fedadmm": ("FedADMM", 'ctx.state["dual"]', '(0.5 * ctx.state["dual"])'),
    "dfedavg": ("DFedAvg", "on_exchange(fed, vectors, tag)  #", "on_exchange(fed, 0.9 * vectors, tag)  #"),
}
"""For each file its class, and a formula before and after an edit."""
SMALL, LARGE = 4, 1100
NUMBERS = count()


@pytest.fixture
def copied(tmp_path, monkeypatch):
    """A function that imports a text from an empty folder, after an edit."""
    monkeypatch.syspath_prepend(tmp_path)
    names = []

    def load(text, old="", new=""):
        assert old in text
        names.append(f"copied_{next(NUMBERS)}")
        (tmp_path / f"{names[-1]}.py").write_text(text.replace(old, new, 1))
        importlib.invalidate_caches()
        return importlib.import_module(names[-1])

    yield load
    for name in names:
        del sys.modules[name]


def included(file):
    return importlib.import_module(f"fedsim.strategies.{file}")


def bits(strategy, width=SMALL, **more):
    torch.manual_seed(0)
    data = torch.randn(30, 1000), torch.arange(30) % 2
    # The large model is trained by autograd, and the small one in stacks.
    model = nn.Sequential(nn.Linear(1000, width), nn.GELU() if width == LARGE else nn.ReLU(), nn.Linear(width, 2))
    problem = fedsim.Classification(data, model)
    run = fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=2), clients=3, cohort=3, eval_every=0, **more)
    return run.manifest["model_sha256"]


def method(module, file):
    kind = getattr(module, METHODS[file][0])
    return kind(min_steps=1, max_steps=2) if file == "fedcompass" else kind(fedsim.LocalSGD(steps=2))


@cache
def original(file, width):
    return bits(method(included(file), file), width)


@pytest.mark.parametrize("width", [SMALL, LARGE])
@pytest.mark.parametrize("file", METHODS)
def test_a_copy_has_the_same_bits_until_it_is_edited(file, width, copied, caplog):
    text = inspect.getsource(included(file))
    assert bits(method(copied(text), file), width) == original(file, width)
    assert bits(method(copied(text, *METHODS[file][1:]), file), width) != original(file, width)
    assert "direction" not in caplog.text


def test_an_edit_also_applies_with_private_examples(copied):
    modules = copied(inspect.getsource(included("fedadmm")), *METHODS["fedadmm"][1:]), included("fedadmm")
    edited, unedited = (bits(method(each, "fedadmm"), privacy=ExampleNoise(noise_multiplier=1)) for each in modules)
    assert edited != unedited


@pytest.mark.parametrize(
    "use",
    ["{}.clamp(-1, 1)", "2 * {}", "{}.norm()", "{}.sum()", "{}[:2]", "fed.model - {}", "torch.stack([{}])", "-{}"],
)
def test_an_edit_that_needs_single_updates_names_the_method_to_delete(use, copied, monkeypatch):
    monkeypatch.setattr("fedsim.simulation.tasks.large_models.LARGE_MODEL", 1)
    module = copied(
        inspect.getsource(included("fedavg")) + "import torch", 'reply["delta"]', use.format('reply["delta"]')
    )
    with pytest.raises(fedsim.SimulationError, match="delete the strategy's method weights_on_arrival"):
        bits(module.FedAvg())
