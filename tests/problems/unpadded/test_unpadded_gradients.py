"""Without padding, a text model has the gradients and the metrics that plain transformers computes."""

from __future__ import annotations

import pytest
import torch
from support import needs
from support.text_models import PADDING, VOCABULARY, Collate, Products, examples_for, model_for, prepared
from torch.nn.functional import cross_entropy

from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.unpadded.architectures import ADAPTERS, DECODERS, ENCODERS

pytestmark = needs("peft")

CLASSES, TAGS, CAUSAL = "SequenceClassification", "TokenClassification", "CausalLM"


def plain_gradient(model, loss):
    trained = [each for each in model.parameters() if each.requires_grad]
    model.zero_grad()
    loss.backward()
    return torch.cat([torch.zeros(each.numel()) if each.grad is None else each.grad.flatten() for each in trained])


def assert_plain_results(model, examples, collate=None, has_padding=False, **settings):
    problem, batch = prepared(model, examples, collate, **settings), (collate or Collate())(examples)
    gradients = gradients_of(problem)
    assert gradients.unpadded is not None, gradients.why_padded
    assert (gradients.unpadded.layers is None) == has_padding, gradients.why_padded
    loss = model(**batch).loss
    expected, found = plain_gradient(model, loss), problem.gradient(problem.initial(), 0, None, seed=0)
    assert (found - expected).abs().max() < 1e-5 * expected.abs().max()

    with torch.no_grad():
        output, labels = model.eval()(**batch), batch["labels"]
    predicted = output.logits.argmax(-1)
    if problem.call.shift:
        predicted, labels = predicted[:, :-1], labels[:, 1:]
    accuracy = float((predicted == labels)[labels != -100].double().mean())
    assert problem.evaluate(problem.initial()) == pytest.approx({"loss": output.loss.item(), "accuracy": accuracy})


@pytest.mark.parametrize("kind", [*ENCODERS, *DECODERS])
def test_each_listed_architecture_has_the_plain_gradients_with_padding_on_either_side(kind):
    tasks = [CLASSES, TAGS, "MaskedLM"] if kind in ENCODERS else [CLASSES, CAUSAL, TAGS]
    for task in tasks:
        if (kind, task) != ("olmo2", TAGS):  # transformers has no such model
            for side in ("right", "left"):
                assert_plain_results(model_for(kind, task), examples_for(task), Collate(side))


@pytest.mark.parametrize("kind", ["gemma2", "mixtral", "opt", "bloom", "lfm2", "t5", "bart"])
def test_other_language_models_compute_only_labelled_logits(kind):
    task = "Seq2SeqLM" if kind in ("t5", "bart") else CAUSAL
    assert_plain_results(model_for(kind, task), examples_for(task), has_padding=True)


def adapters(name):
    import peft

    layers = {"target_modules": ["q_proj", "v_proj", "down_proj"], "task_type": "CAUSAL_LM"}
    return {
        "LORA": lambda: peft.LoraConfig(r=2, **layers),
        "DORA": lambda: peft.LoraConfig(r=2, use_dora=True, modules_to_save=["lm_head"], **layers),
        "IA3": lambda: peft.IA3Config(feedforward_modules=["down_proj"], **layers),
        "LOHA": lambda: peft.LoHaConfig(r=2, **layers),
        "LOKR": lambda: peft.LoKrConfig(r=2, **layers),
        "VERA": lambda: peft.VeraConfig(r=2, **layers),
        "LN_TUNING": lambda: peft.LNTuningConfig(task_type="CAUSAL_LM"),
        "PREFIX_TUNING": lambda: peft.PrefixTuningConfig(num_virtual_tokens=2, task_type="CAUSAL_LM"),
    }[name]()


def with_trained_adapters(model, name="LORA"):
    import peft

    model = peft.get_peft_model(model, adapters(name)).train()
    for each in model.parameters():
        if each.requires_grad:
            each.data += 0.1 * torch.randn_like(each)
    return model


@pytest.mark.parametrize("name", [*ADAPTERS, "DORA", "PREFIX_TUNING"])
def test_adapters_have_the_plain_gradients(name):
    model = with_trained_adapters(model_for("llama", CAUSAL, num_hidden_layers=4), name)
    assert_plain_results(model, examples_for(CAUSAL), has_padding=name == "PREFIX_TUNING")


@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
def test_dora_on_all_layers_of_gpt2():
    import peft

    config = peft.LoraConfig(r=2, use_dora=True, target_modules="all-linear", init_lora_weights=False)
    assert_plain_results(peft.get_peft_model(model_for("gpt2", CAUSAL), config).train(), examples_for(CAUSAL))


@pytest.mark.parametrize("is_reentrant", [False, True])
@pytest.mark.parametrize(("kind", "task"), [("llama", CAUSAL), ("gpt2", CAUSAL), ("bert", CLASSES)])
def test_a_checkpoint_repeats_the_layers_without_padding(kind, task, is_reentrant):
    model = model_for(kind, task)
    model.activation_checkpointing_enable({"use_reentrant": is_reentrant})
    assert_plain_results(model, examples_for(task))


@pytest.mark.parametrize("side", ["right", "left"])
def test_labels_on_the_padding_and_on_first_tokens_count_as_in_the_model(side):
    def collate(examples):
        batch = Collate(side)(examples)
        return batch | {"labels": batch["input_ids"]}

    assert_plain_results(model_for("llama", CAUSAL), examples_for(CAUSAL, (12, 7, 9, 12)), collate)


@pytest.mark.parametrize(("kind", "task"), [("llama", CAUSAL), ("llama", CLASSES), ("bert", CLASSES)])
@pytest.mark.parametrize("case", ["equal lengths", "equal texts", "fixed length", "many rows"])
def test_other_batches(kind, task, case):
    examples = {
        "equal lengths": examples_for(task, (9,) * 4),  # the model makes no mask
        "equal texts": examples_for(task, (9, 7)) * 2,
        "fixed length": examples_for(task),
        "many rows": examples_for(task, tuple(range(6, 70, 5))),
    }[case]
    assert_plain_results(model_for(kind, task), examples, Collate(length=20 * (case == "fixed length")))


@pytest.mark.parametrize(("skipped", "rows"), [(0, 2 * 50 - 2 - 4), (4, 2 * 46)])
def test_texts_with_labels_on_all_tokens_are_packed_only_if_they_share_a_prefix(skipped, rows):
    texts = [each["input_ids"][skipped:] for each in examples_for(CAUSAL, (50, 50))]
    model, examples = model_for("llama", CAUSAL), [{"input_ids": each, "labels": each} for each in texts]
    assert_plain_results(model, examples)
    problem = prepared(model, examples)
    with Products() as products:
        problem.gradient(problem.initial(), 0, None, 0)
    assert products.rows(48)[0] == rows


def test_a_model_with_a_wrapped_layer_keeps_its_padding():
    import peft

    config = peft.LoraConfig(r=2, target_modules=["0.self_attn.q_proj"], modules_to_save=["layers.1"])
    model = peft.get_peft_model(model_for("llama", CAUSAL), config).train()
    assert_plain_results(model, examples_for(CAUSAL), has_padding=True)


def test_a_decoder_classifies_by_the_padding_if_it_has_another_token_for_it():
    assert_plain_results(model_for("gpt2", CLASSES, pad_token_id=PADDING - 1), examples_for(CLASSES))


def test_texts_without_labels_and_a_text_of_two_tokens():
    examples = [*examples_for(CAUSAL), {"input_ids": [2, 7], "labels": [2, 7]}, {"input_ids": [5], "labels": [-100]}]
    model = model_for("llama", CAUSAL)
    assert_plain_results(model, examples)
    problem = prepared(model.train(), examples)
    position = {row: torch.tensor([at]) for at, row in enumerate(problem.rows(0).tolist())}
    expected = plain_gradient(model, model(**Collate()(examples[5:6])).loss)
    torch.testing.assert_close(problem.gradient(problem.initial(), 0, position[5], 0), expected)
    assert not problem.gradient(problem.initial(), 0, position[6], 0).any()


def test_a_built_in_loss_in_place_of_that_of_the_model():
    model, examples = model_for("qwen2", CAUSAL), examples_for(CAUSAL)
    problem, batch = prepared(model, examples, label_smoothing=0.1, micro_batch=2), Collate()(examples)
    loss = cross_entropy(model(**batch).logits[:, :-1].mT, batch["labels"][:, 1:], label_smoothing=0.1)
    with Products() as products:
        found = problem.gradient(problem.initial(), 0, None, 0)
    torch.testing.assert_close(found, plain_gradient(model, loss))
    assert sum(products.rows(VOCABULARY)) < batch["input_ids"].numel() / 2
    assert problem.evaluate(problem.initial())["loss"] == pytest.approx(loss.item())


@pytest.mark.parametrize("dropout", [False, True])
def test_the_layers_compute_each_needed_token_once(dropout):
    lengths = (12, 7, 9, 15, 8)
    model = model_for("gpt2", CAUSAL, dropout=dropout, n_inner=48)
    problem = prepared(model, examples_for(CAUSAL, lengths))
    with Products() as products:
        problem.gradient(problem.initial(), 0, None, 0)
    tokens, labels = sum(lengths) - len(lengths), sum(lengths) - 5 * len(lengths)  # the last token predicts nothing
    shared = 0 if dropout else 4 * 3 + 2
    assert products.rows(48)[:2] == [tokens - shared, labels]  # the last layer needs only those with a label
    assert products.rows(VOCABULARY) == [labels + 1]


def test_a_language_model_is_evaluated_in_batches_that_its_labels_limit(monkeypatch):
    monkeypatch.setattr("fedsim.problems.evaluating.evaluation_batches.BATCH_BYTES", 2 * 4 * VOCABULARY * 12)
    model, examples = model_for("llama", CAUSAL), examples_for(CAUSAL, (8,) * 8)
    results = {}
    for is_unpadded, rows in ((True, [4 * 3 + 1] * 2), (False, [8] * 8)):
        problem = prepared(model, examples, unpadded=is_unpadded, metrics=["perplexity", "macro_f1", "accuracy"])
        with Products() as products:
            results[is_unpadded] = problem.evaluate(problem.initial())
        assert products.rows(VOCABULARY) == rows
    assert results[True] == pytest.approx(results[False], rel=1e-5)
