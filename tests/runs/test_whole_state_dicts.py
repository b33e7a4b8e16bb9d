"""The model of a run has all entries of the module's ``state_dict``, also sparse buffers and extra state."""

import json
from argparse import Namespace
from collections import OrderedDict

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from support.plain_loop import by_fedsim
from torch import nn

import fedsim
from fedsim import ConfigError, FedsimError
from fedsim.core.state_dicts import OTHER_ENTRIES, packed
from fedsim.data.partitions import Iid
from fedsim.runs.trained.model_files import read_model_file

X = torch.randn(20, 3, generator=torch.Generator().manual_seed(0))
MATRIX = torch.tensor([[0.0, 2, 0], [1, 0, 0], [0, 3, 4]])

pytestmark = pytest.mark.filterwarnings("ignore:Sparse:UserWarning")


class Stateful(nn.Linear):
    def __init__(self, state=None):
        super().__init__(3, 3)
        self.state = state

    def get_extra_state(self):
        return self.state

    def set_extra_state(self, state):
        self.state = state


class Projecting(Stateful):
    def __init__(self, matrix=MATRIX, scale=2.0):
        super().__init__({"scale": scale})
        self.register_buffer("mix", matrix.to_sparse())

    def forward(self, x):
        return super().forward((self.mix @ x.T).T) * self.state["scale"]


def run_of(model, **more):
    return by_fedsim(fedsim.Classification((X, X.argmax(1), X, X.argmax(1)), model, Iid()), **more)


STATES = [
    None,
    {"version": 2, 3: (1.5, float("inf"), "ä", True), "names": {"a", "b"}, "nested": [OrderedDict(a=b"\x00")]},
    {"table": torch.arange(3), "shape": torch.Size([2]), "dtype": torch.half, "device": torch.device("cpu")},
    [np.arange(4.0)[::-1], np.float32(0.5), np.array(["cat", "dog"])],
    torch.ones(2),
    torch.ones(2, dtype=torch.complex128),
    [MATRIX.to_sparse(), MATRIX.to_sparse_csr(), MATRIX.to_sparse_csc(), MATRIX.to_sparse_bsr(1)],
    torch.sparse_coo_tensor([[7], [9]], [1.0], (10**6, 10**6), check_invariants=True),
]


@pytest.mark.parametrize("state", STATES, ids=range(len(STATES)))
def test_a_module_gets_its_state_from_the_result_and_from_the_files(state, tmp_path):
    run = run_of(lambda: nn.Sequential(Stateful(state)), out=tmp_path)
    stored = fedsim.load(tmp_path)
    for saved in (run.model, run.best_model, stored.model, stored.best_model):
        model = nn.Sequential(Stateful("other"))
        model.load_state_dict(saved)
        assert repr(model[0].state) == repr(state)


def test_predictions_use_the_saved_entries(tmp_path):
    run = run_of(Projecting(), out=tmp_path)
    model = Projecting(MATRIX.T, scale=-1.0)
    predicted = fedsim.load(tmp_path).predict(X, module=model)
    model.load_state_dict(run.model)
    torch.testing.assert_close(torch.tensor(predicted.iloc[:, 1:].to_numpy()).float(), model(X).softmax(1))


@pytest.mark.parametrize(("other", "name"), [(Projecting(MATRIX.T), "mix"), (Projecting(scale=1.0), "_extra_state")])
def test_an_initial_model_needs_the_same_entries(other, name, tmp_path):
    run, file = run_of(Projecting(), out=tmp_path), tmp_path / "model.safetensors"
    with pytest.raises(ConfigError, match=f"'{name}' is not trained.*load_state_dict"):
        run_of(other, initial=file)
    other.load_state_dict(fedsim.load(tmp_path).model)
    assert run_of(other, initial=file).metrics.loss.iloc[0] == run.metrics.loss.iloc[-1]


def test_a_file_may_have_only_the_dense_tensors(tmp_path):
    run, file = run_of(Projecting(), out=tmp_path), tmp_path / "model.safetensors"
    save_file({name: run.model[name] for name in ("weight", "bias")}, file)
    assert run_of(Projecting(), initial=file).metrics.loss.iloc[0] == run.metrics.loss.iloc[-1]
    assert fedsim.load(tmp_path).predict(X, module=Projecting()).equals(run.predict(X))


def test_an_object_is_rejected_before_the_training(tmp_path):
    with pytest.raises(ConfigError, match=r"0\._extra_state of its state_dict has an object of the class Namespace"):
        run_of(nn.Sequential(Stateful({"args": Namespace(width=3)})), out=tmp_path / "run")
    assert not list(tmp_path.glob("run/*"))


def test_state_that_the_module_cannot_take_is_left_out():
    class Telling(nn.Linear):
        def get_extra_state(self):
            return Namespace()

    Telling(3, 3).load_state_dict(run_of(Telling(3, 3)).model)


@pytest.mark.parametrize("fault", ["index", "kind", "function", "text"])
def test_a_damaged_description_is_reported(fault, tmp_path):
    tensors, metadata = packed({"mix": MATRIX.to_sparse()})
    if fault == "index":
        tensors[".0"] = tensors[".0"] + 10**9
    else:
        entry = ["eval", "1"] if fault == "kind" else ["dtype", "load"]
        metadata[OTHER_ENTRIES] = "[" if fault == "text" else json.dumps({"mix": entry})
    save_file({name: each.contiguous() for name, each in tensors.items()}, tmp_path / "file", metadata)
    assert load_file(tmp_path / "file")
    with pytest.raises(FedsimError, match="is damaged"):
        read_model_file(tmp_path / "file")
