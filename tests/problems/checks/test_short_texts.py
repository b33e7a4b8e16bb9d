"""The checks before a run try a text model on short texts, and still find each of their faults."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from support import needs
from support.text_models import VOCABULARY, Collate, Products, examples_for, model_for, prepared
from torch import nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim.data.batching.batches import Inputs
from fedsim.problems.gradients.backbone import NotKeptError, find_backbone
from fedsim.problems.supervised_state.held_objects import evaluation_of, gradients_of
from fedsim.problems.text_models.text_batches import shortened
from fedsim.training.constraints import changed_by_examples

pytestmark = needs("peft")

CLASSES, CAUSAL = "SequenceClassification", "CausalLM"
LONG = (128, 120, 125, 110, 128, 100, 127, 122)


def with_lora(model, task):
    import peft

    return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type=task))


def with_frozen_body(model):
    model.base_model.requires_grad_(False)
    return model


def own_loss(outputs, targets):
    return cross_entropy(outputs, targets)


@pytest.mark.parametrize(
    ("task", "make", "settings"),
    [
        (CAUSAL, lambda: with_lora(model_for("llama", CAUSAL, num_hidden_layers=4), "CAUSAL_LM"), {}),
        (CLASSES, lambda: with_lora(model_for("bert", CLASSES, dropout=True), "SEQ_CLS"), {"loss": own_loss}),
        (CLASSES, lambda: with_frozen_body(model_for("bert", CLASSES)), {}),
        ("Seq2SeqLM", lambda: model_for("t5", "Seq2SeqLM"), {}),
    ],
)
def test_all_checks_cost_less_than_a_plain_step(task, make, settings):
    model, examples = make(), examples_for(task, LONG)
    with Products() as checks:
        prepared(model, examples, **settings)
    with Products() as step:
        model(**Collate()(examples)).loss.backward()
    assert checks.multiplications < step.multiplications


@pytest.mark.parametrize(("kind", "task"), [("bert", CLASSES), ("bert", "TokenClassification"), ("llama", CAUSAL)])
def test_a_metric_is_tried_on_the_labels_of_all_texts_at_the_cost_of_a_few(kind, task):
    def metric(outputs, targets):
        seen.append((outputs.shape[:-1], targets))
        return 0.0

    model, examples, seen = model_for(kind, task), examples_for(task, LONG * 8), []
    with Products() as checks:
        problem = prepared(model, examples, metrics=[metric])
    with Products() as step:
        model(**Collate()(examples[:8])).loss.backward()
    assert checks.multiplications < step.multiplications
    problem.evaluate(problem.initial())
    (tried_shape, tried), (shape, targets) = seen[0], seen[-1]
    assert tried_shape == shape
    assert torch.equal(tried, targets)
    with pytest.raises(fedsim.ConfigError, match="fails for 64 examples: ZeroDivisionError"):
        prepared(model, examples, metrics={"broken": lambda outputs, targets: 1 / 0})


def test_the_check_of_private_steps_costs_less_than_a_plain_step():
    model, examples = model_for("bert", CLASSES), examples_for(CLASSES, LONG)
    problem = prepared(model, examples)
    with Products() as check:
        assert changed_by_examples(problem) is None
    with Products() as step:
        model(**Collate()(examples)).loss.backward()
    assert check.multiplications < 0.5 * step.multiplications


@pytest.mark.parametrize("side", ["left", "right"])
def test_short_texts_have_unequal_lengths_and_keep_their_first_labels(side):
    examples = [{"input_ids": list(range(50)), "labels": [-100] * 40 + list(range(40, 50))} for _ in range(3)]
    examples[1] = {"input_ids": list(range(60)), "labels": [each if each % 9 == 8 else -100 for each in range(60)]}
    batch = Collate(side)(examples)
    labels = batch.pop("labels")
    inputs, targets = shortened(nn.Identity(), Inputs((), batch), labels)
    lengths = inputs["attention_mask"].sum(1).tolist()
    assert [inputs["input_ids"][row, : lengths[row]].tolist() for row in (0, 1)] == [[*range(31, 44)], [*range(7, 36)]]
    assert [each[each != -100].tolist() for each in targets] == [[40, 41, 42, 43], [8, 17, 26, 35]]


@pytest.mark.parametrize(("kind", "task"), [("llama", CAUSAL), ("bert", CLASSES), ("t5", "Seq2SeqLM")])
def test_sizes_and_hashes_are_those_of_whole_texts(monkeypatch, kind, task):
    def facts():
        problem = prepared(model_for(kind, task), examples_for(task, LONG))
        evaluation = evaluation_of(problem)
        return gradients_of(problem).takes_short_texts, evaluation.limit, evaluation.cost, problem.data_sha256()

    short = facts()
    monkeypatch.setattr("fedsim.problems.preparing.module_trial._takes_short_texts", lambda *_: False)
    whole = facts()
    assert (short[0], whole[0]) == (True, False)
    assert short[1:] == whole[1:]


class Around(nn.Module):
    """A user's classifier around BERT, whose logits ``change`` changes."""

    def __init__(self, change):
        super().__init__()
        self.inner, self.change, self.calls = model_for("bert", CLASSES), change, 0

    def forward(self, input_ids, attention_mask):
        self.calls += 1
        return self.change(self, self.inner(input_ids, attention_mask).logits)


def beyond_the_vocabulary():
    examples = examples_for(CLASSES, LONG)
    examples[6]["input_ids"][60] = VOCABULARY
    return examples


def late_answers():
    return [each | {"labels": [-100] * 90 + each["input_ids"][90:]} for each in examples_for(CAUSAL, LONG)]


@pytest.mark.parametrize(
    ("make", "examples", "message"),
    [
        (lambda: model_for("bert", CAUSAL), late_answers, "BertLMHeadModel is not causal"),
        (lambda: model_for("bert", "MaskedLM"), late_answers, "gets the tokens as labels"),
        (lambda: model_for("llama", CAUSAL, vocab_size=50), late_answers, "cannot take"),
        (lambda: model_for("bert", CLASSES), beyond_the_vocabulary, r"cannot take .*input_ids=\[128\]"),
        (lambda: model_for("bert", CLASSES, max_position_embeddings=64), None, r"cannot take .*input_ids=\[128\]"),
        (lambda: model_for("gpt2", CLASSES, pad_token_id=None), None, "no padding token"),
        (lambda: Around(lambda self, x: x + self.calls), None, "different outputs for the same batch"),
        (lambda: Around(lambda _, x: x.softmax(1)), None, "ends in a softmax"),
        (lambda: Around(lambda _, x: x[:1]), None, r"must make outputs \[4, 2\]"),
    ],
)
def test_each_check_still_finds_its_fault(make, examples, message):
    with pytest.raises(fedsim.ConfigError, match=message):
        prepared(make(), examples() if examples else examples_for(CLASSES, LONG))


def test_a_loss_that_confuses_examples_and_classes_is_found_with_two_classes():
    with pytest.raises(fedsim.ConfigError, match="fails for outputs"):
        prepared(model_for("bert", CLASSES), examples_for(CLASSES, LONG), loss=lambda x, y: (x @ x).sum() + y.sum())


def test_a_module_that_caches_its_features_gets_no_zeros():
    class Caching(Around):
        def forward(self, input_ids, attention_mask):
            logits = super().forward(input_ids, attention_mask)
            seen.append(logits)
            return logits

    seen = []
    prepared(Caching(lambda _, x: x), examples_for(CLASSES, LONG))
    assert [4, 2] in [list(each.shape) for each in seen]  # the whole texts
    assert all(each.all() for each in seen)


def test_a_module_for_one_length_gets_whole_texts():
    class Flattening(nn.Module):
        def __init__(self):
            super().__init__()
            self.body, self.head = model_for("bert", CLASSES).bert, nn.LazyLinear(2)

        def forward(self, input_ids, attention_mask):
            return SimpleNamespace(logits=self.head(self.body(input_ids, attention_mask)[0].flatten(1)))

    problem = prepared(Flattening, examples_for(CLASSES, LONG), Collate(length=128))
    assert problem.gradient(problem.initial(), 0, torch.arange(2), 0).any()


def test_no_backbone_is_searched_below_adapters_in_all_layers():
    model = with_lora(model_for("llama", CAUSAL, num_hidden_layers=4), "CAUSAL_LM")
    with pytest.raises(NotKeptError, match=r"come after '.*layers\.0'"):
        find_backbone(model, call=None, changed_buffers=(), batch=None, singles=None)  # a trial would need them
