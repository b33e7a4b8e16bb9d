"""Frozen and tied weights, and parts in evaluation mode: in memory, in files, and in the identity of a run."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file, save, save_file, save_model
from support import StopAfter, StoppedError
from torch import nn

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data import Iid
from fedsim.runs.trained.model_files import _file_parts
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.lora import LoRA

DATA = torch.randn(40, 4, generator=torch.Generator().manual_seed(0)), torch.arange(40) % 2


def run(model, strategy=None, **more):
    problem = fedsim.Classification(DATA, model, Iid())
    return fedsim.simulate(strategy or FedAvg(), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, **more)


def with_body(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 6).requires_grad_(False), nn.Linear(6, 2))


def test_the_problem_shares_frozen_weights_and_hands_out_copies():
    model = with_body()
    problem = fedsim.Classification(DATA, model, Iid())
    problem.prepare(2, Randomness(0))
    x, memory = problem.initial(), model[0].weight.data_ptr()
    assert problem.loaded_module(x)[0].weight.data_ptr() == problem.saved_tensors(x)["0.weight"].data_ptr() == memory
    assert problem.loaded_module(x)[1].weight.data_ptr() != model[1].weight.data_ptr()
    assert memory not in (problem.module_at(x)[0].weight.data_ptr(), problem.state_dict(x)["0.weight"].data_ptr())


@pytest.mark.parametrize("copied_bytes", [0, 10**6])
def test_a_result_keeps_its_frozen_weights_if_the_module_or_the_file_changes(copied_bytes, tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.runs.trained.model_files.COPIED_BYTES", copied_bytes)
    model = with_body()
    result = run(model, out=tmp_path / "run")
    model[0].weight.zero_()
    run(model, out=tmp_path / "run", overwrite=True)
    assert list(result.model) == list(model.state_dict())
    assert torch.equal(result.model["0.weight"], with_body()[0].weight)


def test_a_streamed_file_is_that_of_safetensors(tmp_path):
    tensors = {"b": torch.randn(3, 2).T.contiguous(), "a": torch.randn(3).bfloat16(), "n": torch.tensor(7)}
    tensors |= {"mask": torch.tensor([True, False, True]), "empty": torch.zeros(0, 2)}
    assert b"".join(_file_parts(tensors, {})) == save(tensors)


def test_other_frozen_weights_are_a_change_of_a_resumed_run(tmp_path):
    seeds = iter([0, 1, 1])

    def pretrained():
        return with_body(next(seeds))

    with pytest.raises(StoppedError):
        run(pretrained, out=tmp_path / "run", observer=StopAfter(2))
    with pytest.raises(fedsim.ConfigError, match=r"the frozen weights \w{8} -> \w{8}"):
        run(pretrained, out=tmp_path / "run", resume=True)
    resumed = run(pretrained, out=tmp_path / "run", resume=True, allow_changes=True)
    assert "frozen weights" in resumed.manifest["changed_on_resume"][0]


def test_an_initial_file_needs_one_name_of_a_tied_weight(tmp_path):
    def tied(seed):
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Linear(4, 2))
        model[2].weight = model[0].weight
        return model

    file = tmp_path / "tied.safetensors"
    save_model(tied(1), file)
    assert run(tied(0), initial=file).manifest["model_sha256"] == run(tied(1)).manifest["model_sha256"]
    save_file({name: each for name, each in load_file(file).items() if "weight" not in name}, tmp_path / "biases")
    with pytest.raises(fedsim.ConfigError, match=r"lacks the tensor '0\.weight'"):
        run(tied(0), initial=tmp_path / "biases")


@pytest.mark.parametrize(("is_trained", "layer"), [(True, nn.Dropout()), (False, nn.Dropout()), (True, nn.Tanh())])
def test_trained_parts_in_evaluation_mode_are_named_if_the_mode_matters(is_trained, layer, tmp_path):
    loaded = nn.Sequential(nn.Linear(4, 6), layer).eval().requires_grad_(is_trained)
    run(nn.Sequential(loaded, nn.Linear(6, 2)), out=tmp_path / "run")
    is_named = "running statistics: '0'; call train()" in (tmp_path / "run/run.log").read_text()
    assert is_named == (is_trained and isinstance(layer, nn.Dropout))


@pytest.mark.parametrize("merge", ["naive", "frozen_a", "stacked", "exact"])
def test_lora_changes_attention_the_chosen_layers_and_the_whole_head(merge):
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(2, 1, 4, dropout=0, batch_first=True)
    model = nn.Sequential(nn.Unflatten(1, (2, 2)), layer, nn.Flatten(), nn.Linear(4, 2))

    def changed(**settings):
        trained = run(model, LoRA(merge=merge, rank=1, **settings)).model
        return {name for name, each in model.state_dict().items() if not torch.equal(each, trained[name])}

    assert changed() == {name for name, each in model.named_parameters() if each.ndim == 2}
    attention = {"1.self_attn.in_proj_weight", "1.self_attn.out_proj.weight"}
    assert changed(layers=["self_attn"], head=["3"]) == {*attention, "3.weight", "3.bias"}
    with pytest.raises(fedsim.ConfigError, match=r"strategy\.layers=query: matches no layer"):
        changed(layers=["query"])
