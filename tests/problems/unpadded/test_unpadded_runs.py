"""Runs skip the padding unless some code could see this, say so, and have the same bits with every pool."""

from __future__ import annotations

import pytest
import torch
from support import hashes, needs
from support.text_models import VOCABULARY, Collate, Products, examples_for, model_for, prepared, problem_for
from support.threaded import all_threads_work
from torch import nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.problems.evaluating.evaluation_batches import BatchLimit
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold

pytestmark = needs("peft")

CAUSAL = "CausalLM"
EXAMPLES = examples_for(CAUSAL, (12, 7, 9, 15, 8, 10, 6, 11))
UNPADDED = "compute only real tokens, any shared prefix once, only logits with a label"


def rule(kind=fedsim.LocalSGD):
    return kind(lr=0.1, steps=2, batch_size=3)


def run(model=None, strategy=None, problem=(), rounds=2, **more):
    problem = problem_for(model or model_for("llama", CAUSAL), EXAMPLES, **dict(problem))
    stop = fedsim.Stop(rounds=rounds)
    return fedsim.simulate(strategy or FedAvg(rule()), problem, stop=stop, clients=2, cohort=2, **more)


def log_of(folder, **more):
    run(out=folder, **more)
    return (folder / "run.log").read_text()


@pytest.mark.parametrize("strategy", [FedAvg, FedBuff, Scaffold])
def test_the_setting_changes_only_the_rounding(strategy):
    runs, counts = [], []
    for is_unpadded in (True, False):
        with Products() as products:
            runs.append(run(strategy=strategy(), problem={"unpadded": is_unpadded}, pool=InlinePool(threads=1)))
        counts.append(sum(products.rows(48)))
    torch.testing.assert_close(runs[0].model, runs[1].model, rtol=1e-4, atol=1e-5)
    assert runs[0].totals == runs[1].totals
    assert runs[0].events.equals(runs[1].events)
    assert counts[0] < 0.7 * counts[1]


def test_threads_and_a_resume_have_the_same_bits(monkeypatch, tmp_path):
    def with_dropout(**more):
        return run(model_for("gpt2", CAUSAL, dropout=True), **more)

    expected = with_dropout(pool=InlinePool(threads=1))
    with_dropout(rounds=1, out=tmp_path, checkpoint=fedsim.CheckpointSchedule(keep_final=True))
    assert hashes(with_dropout(out=tmp_path, resume=True))[0] == hashes(expected)[0]
    assert (tmp_path / "run.log").read_text().count("steps compute only real tokens") == 2
    monkeypatch.setattr("fedsim.problems.evaluating.measuring.UNPADDED_LIMIT", BatchLimit(2, 999))
    names = all_threads_work(monkeypatch)
    one, two = (with_dropout(pool=InlinePool(threads=each)) for each in (1, 2))
    assert names == {"train", "forward"}
    assert hashes(one) == hashes(two)
    assert one.metrics.equals(two.metrics)
    torch.testing.assert_close(two.model, expected.model, rtol=0, atol=0)


@pytest.mark.usefixtures("cluster")
def test_ray_has_the_same_bits():
    assert hashes(run(pool=RayPool(workers=2))) == hashes(run())


def test_a_metric_and_evaluate_fn_get_all_logits_and_leave_the_training_alone(tmp_path):
    def positions(outputs, targets):
        return outputs.shape[1]

    def of_module(module):
        return {"logits": module(**Collate()(EXAMPLES)).logits.numel()}

    found = run(problem={"metrics": ["accuracy", positions], "evaluate_fn": of_module}, out=tmp_path)
    assert found.metrics[["positions", "logits"]].drop_duplicates().values.tolist() == [[15, 8 * 15 * VOCABULARY]]
    torch.testing.assert_close(found.model, run().model, rtol=0, atol=0)
    log = (tmp_path / "run.log").read_text()
    assert f"steps {UNPADDED}" in log
    assert "evaluations compute the padded model, because the metric positions is given as a function" in log


def own_loss(outputs, targets):
    return cross_entropy(outputs.flatten(0, 1), targets.flatten())


class OwnRule(fedsim.LocalSGD):
    def client_loss(self, module, batch, client):
        assert client.downloaded.outputs.shape == client.current.outputs.shape == (*batch.targets.shape, VOCABULARY)
        return client.current.loss


class Wrapper(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = model_for("llama", CAUSAL)

    def forward(self, input_ids, attention_mask, labels=None):
        return self.inner(input_ids, attention_mask, labels=labels)


def with_hook():
    model = model_for("llama", CAUSAL)
    model.model.layers[0].mlp.register_forward_hook(lambda layer, inputs, outputs: outputs - outputs.mean(0))
    return model


def with_own_layer():
    class Centred(nn.Module):
        def forward(self, x):
            return x - x.mean(0)

    model = model_for("llama", CAUSAL)
    model.model.layers[0].mlp.act_fn = Centred()
    return model


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (lambda: {"problem": {"loss": own_loss}}, "the loss is given as a function"),
        (lambda: {"strategy": FedAvg(rule(OwnRule))}, "OwnRule has its own loss"),
        (lambda: {"privacy": ExampleNoise()}, "they need the gradient of each example"),
        (lambda: {"model": with_hook()}, "the model has hooks"),
        (lambda: {"model": with_own_layer()}, "the model has code from outside transformers and peft"),
        (lambda: {"model": Wrapper()}, "the model has code from outside transformers and peft"),
    ],
)
def test_code_that_could_see_the_difference_gets_the_padded_model(tmp_path, arguments, reason):
    found, padded = run(out=tmp_path, **arguments()), arguments()
    padded["problem"] = padded.get("problem", {}) | {"unpadded": False}
    torch.testing.assert_close(found.model, run(**padded).model, rtol=0, atol=0)
    assert f"compute the padded model, because {reason}" in (tmp_path / "run.log").read_text()


def test_a_hook_that_is_added_later_sees_the_padded_batch():
    problem, shapes = prepared(model_for("llama", CAUSAL), EXAMPLES), []
    layer = problem.loaded_module(problem.initial()).model.layers[1].mlp
    layer.register_forward_pre_hook(lambda _, inputs: shapes.append(inputs[0].shape[:2]))
    problem.gradient(problem.initial(), 0, None, 0)
    problem.evaluate(problem.initial())
    assert shapes == [(8, 15)] * 2


def test_the_log_names_what_is_skipped(tmp_path):
    log = log_of(tmp_path / "listed")
    assert f"steps {UNPADDED}" in log
    assert f"evaluations {UNPADDED}" in log
    log = log_of(tmp_path / "dropout", model=model_for("gpt2", CAUSAL, dropout=True))
    assert "only logits with a label; they repeat shared prefixes, because the model draws random numbers" in log
    log = log_of(tmp_path / "other", model=model_for("opt", CAUSAL))
    assert "steps compute only logits with a label, but also the padding, because fedsim cannot skip padding" in log
    log = log_of(tmp_path / "off", problem={"unpadded": False})
    assert "steps and evaluations compute the padded model, because of problem.unpadded=false" in log


def test_the_trial_finds_an_architecture_that_is_listed_by_mistake(monkeypatch, tmp_path):
    monkeypatch.setattr("fedsim.problems.unpadded.architectures.DECODERS", ("lfm2",))
    equal_lengths = examples_for(CAUSAL, (20,) * 4)  # with these, its convolution would silently mix the texts
    problem = problem_for(model_for("lfm2", CAUSAL), equal_lengths)
    fedsim.simulate(FedAvg(rule()), problem, stop=fedsim.Stop(rounds=1), clients=2, cohort=2, out=tmp_path)
    assert "but also the padding, because a trial without padding has" in (tmp_path / "run.log").read_text()


def test_the_setting_cannot_be_assigned_later():
    problem = problem_for(model_for("llama", CAUSAL), EXAMPLES)
    problem.unpadded = False
    with pytest.raises(fedsim.ConfigError, match=r"problem\.unpadded: was assigned"):
        fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=1), clients=2, cohort=2)
