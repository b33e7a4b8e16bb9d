"""A model of tokens never sees its target, and its head follows from the labels."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from support import needs
from support.text_tasks import tiny_model
from torch import nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim.problems.huggingface import HuggingFace
from fedsim.strategies.fedavg import FedAvg

TOKENS = torch.randint(6, 16, (10, 7), generator=torch.Generator().manual_seed(0))


class Recurrent(nn.Module):
    def __init__(self, both_ways):
        super().__init__()
        self.table, self.layer = nn.Embedding(16, 4), nn.GRU(4, 16, batch_first=True, bidirectional=both_ways)

    def forward(self, input_ids):
        return self.layer(self.table(input_ids))[0]


class WithLoss(Recurrent):
    def forward(self, input_ids, labels):
        logits = super().forward(input_ids)
        return SimpleNamespace(logits=logits, loss=cross_entropy(logits[:, :-1].mT, labels[:, 1:]))


def run_on(model, tokens, labels):
    examples = [{"input_ids": x, "labels": y} for x, y in zip(tokens, labels, strict=True)]
    data = fedsim.Dataset.from_examples(examples, examples, targets="sequence")
    problem = fedsim.Classification(data, model, targets="sequence")
    return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=1), clients=1, cohort=1)


def test_a_module_that_reads_ahead_is_found():
    run_on(WithLoss(both_ways=False), TOKENS, TOKENS)
    run_on(Recurrent(both_ways=False), TOKENS[:, :-1], TOKENS[:, 1:])
    run_on(Recurrent(both_ways=True), TOKENS, TOKENS % 2)
    with pytest.raises(fedsim.ConfigError, match="Recurrent is not causal"):
        run_on(Recurrent(both_ways=True), TOKENS[:, :-1], TOKENS[:, 1:])
    with pytest.raises(fedsim.ConfigError, match="WithLoss is not causal"):
        run_on(WithLoss(both_ways=True), TOKENS, TOKENS)


class Convolved(nn.Module):
    """Returns ``[n, classes, positions]``, as the losses of torch take them."""

    def __init__(self, ahead):
        super().__init__()
        self.table, self.layer, self.ahead = nn.Embedding(16, 4), nn.Conv1d(4, 16, 3), ahead

    def forward(self, x):
        return self.layer(nn.functional.pad(self.table(x).mT, (2 - self.ahead, self.ahead)))


def run_on_arrays(model, tokens, labels, kind=fedsim.Classification, **settings):
    data = fedsim.Dataset.from_arrays(tokens, labels, tokens, labels, targets="sequence")
    problem = kind(data, model, targets="sequence", **settings)
    return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=1), clients=1, cohort=1)


@pytest.mark.parametrize("positions", [6, 16])  # as many as classes, too
def test_outputs_may_have_the_classes_first(positions):
    tokens = torch.randint(16, (10, positions + 1), generator=torch.Generator().manual_seed(0))
    pair = tokens[:, :-1], tokens[:, 1:]
    run_on_arrays(Convolved(ahead=0), *pair, loss=nn.CrossEntropyLoss())
    with pytest.raises(fedsim.ConfigError, match=r"Convolved is not causal.*StepProblem"):
        run_on_arrays(Convolved(ahead=1), *pair, loss=nn.CrossEntropyLoss())
    run_on_arrays(Convolved(ahead=1), *pair, fedsim.StepProblem, step=lambda net, xy: cross_entropy(net(xy[0]), xy[1]))


def test_tags_may_equal_the_next_tokens_in_the_first_examples():
    tags = TOKENS[:, 1:].clone()
    tags[4:] %= 2
    run_on_arrays(Recurrent(both_ways=True), TOKENS[:, :-1], tags)


def test_padding_gets_no_tags():
    tokens = [row[: 2 + at % 4] for at, row in enumerate(TOKENS)]
    run = run_on(Recurrent(both_ways=True), tokens, [each % 2 for each in tokens])
    table = run.predict([{"input_ids": each} for each in tokens])
    assert [len(each) for each in table.prediction] == [len(each) for each in tokens]
    assert table.probability[0] == run.predict([{"input_ids": tokens[0]}]).probability[0]


@needs("transformers")
def test_the_labels_choose_the_head_and_the_shift(tmp_path):
    with pytest.raises(fedsim.ConfigError, match="BertForMaskedLM gets the tokens as labels"):
        run_on(tiny_model("bert"), TOKENS, TOKENS)
    model = tiny_model("gpt2")
    model.save_pretrained(tmp_path)
    for given in (model, HuggingFace(tmp_path)):
        for pair in ((TOKENS, TOKENS), (TOKENS[:, :-1], TOKENS[:, 1:])):
            assert run_on(given, *pair).metrics.loss[0] == pytest.approx(model(TOKENS, labels=TOKENS).loss.item())
    run = run_on(HuggingFace(tmp_path), TOKENS, TOKENS % 2)
    assert run.model["classifier.bias"].shape == (2,)
    tags = torch.tensor(run.predict([{"input_ids": each} for each in TOKENS]).prediction)
    assert run.metrics.accuracy.iloc[-1] == pytest.approx((tags == TOKENS % 2).double().mean())
