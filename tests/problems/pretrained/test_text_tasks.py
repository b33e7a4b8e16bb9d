"""Answers, chats and tags: against a plain loop with transformers and peft, and what ``predict`` makes of them."""

from __future__ import annotations

import copy
import pickle
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from support import hashes, interrupted, needs
from support.deployed import difference, simulated
from support.grids import deployed, grid_of
from support.text_tasks import NUMBERS, TEMPLATE, rows, save_inputs, tokenizer
from torch.nn.utils.rnn import pad_sequence

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.randomness import Randomness
from fedsim.data.files import TableFile
from fedsim.problems.huggingface import HuggingFace
from fedsim.problems.pretrained.chats import chat_tokens
from fedsim.problems.pretrained.huggingface_tasks import TokenizeAnswers

ANSWERS = "data.prompt=prompt data.answer=answer"
TASKS = {
    "answers": f"model.name=gpt2 {ANSWERS}",
    "template": f"model.name=llama {ANSWERS}",
    "chat": "model.name=llama data.messages=messages",
    "pairs": f"model.name=t5 {ANSWERS}",
    "tags": "model.name=bert data.text=words data.tags=tags",
}
COMMON = (
    "data=table data.path=rows data.client=site partition=natural model=huggingface clients=2 cohort=2 rounds=1 "
    "problem.validation=0 local.steps=2 local.batch_size=null local.lr=0.1 out=run"
)
TAGS = ["B-2", "B-3", "O"]


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    pytest.importorskip("peft")
    return save_inputs(tmp_path_factory.mktemp("tasks"))


@pytest.fixture
def folder(inputs, tmp_path, monkeypatch):
    shutil.copytree(inputs, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


def command(task, settings=""):
    return ["run", *{word.partition("=")[0]: word for word in f"{COMMON} {TASKS[task]} {settings}".split()}.values()]


def trained(task, settings="", out="run"):
    assert main(command(task, f"{settings} out={out}")) == 0
    return fedsim.load(out)


def spelled(text):
    """The tokens of a text, without the tokenizer."""
    pieces = [[each] if each in NUMBERS else [each[0], *(f"##{c}" for c in each[1:])] for each in text.split()]
    return [NUMBERS[piece] for word in pieces for piece in word]


def by_hand(task, row):
    """The tokens and the labels of a row."""
    if task == "pairs":
        return spelled(f"{row.prompt} </s>"), spelled(f"{row.answer} </s>")
    if task == "tags":
        tags = [[TAGS.index(tag)] + [-100] * (len(word) - 1) for word, tag in zip(row.words, row.tags, strict=True)]
        return spelled(f"<s> {row.prompt} </s>"), [-100, *(each for word in tags for each in word), -100]
    parts = [(row.prompt, False), (f"{row.answer} </s>", True)]
    if task != "answers":
        parts = []
        for each in row.messages if task == "chat" else row.messages[-2:]:
            parts += [(f"<turn> {each['role']}", False), (f"{each['content']} <end>", each["role"] == "assistant")]
    pairs = [(token, token if counts else -100) for text, counts in parts for token in spelled(text)]
    return tuple(map(list, zip(*pairs, strict=True)))


def batch_of(task, frame):
    tokens, labels = zip(*(map(torch.tensor, by_hand(task, row)) for row in frame.itertuples()), strict=True)
    mask = pad_sequence([torch.ones_like(each) for each in tokens], True)
    return {"input_ids": pad_sequence(tokens, True), "attention_mask": mask, "labels": pad_sequence(labels, True, -100)}


def loaded(task, run, lora, **options):
    """The model of a run, made by transformers and peft."""
    import peft
    import transformers as hf

    kinds = {"pairs": ("Seq2SeqLM", "SEQ_2_SEQ_LM"), "tags": ("TokenClassification", "TOKEN_CLS")}
    auto, kind = kinds.get(task, ("CausalLM", "CAUSAL_LM"))
    options |= {"num_labels": 3} if task == "tags" else {}
    model = getattr(hf, f"AutoModelFor{auto}").from_pretrained(run.config["model"]["name"], **options)
    if lora:
        config = peft.LoraConfig(r=2, lora_alpha=4, task_type=kind, fan_in_fan_out=task == "answers")
        model = peft.get_peft_model(model, config)
    assert not model.load_state_dict(run.model, strict=False).unexpected_keys
    return model


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("settings", ["model.lora=2", "problem.micro_batch=3"])
def test_a_round_equals_a_plain_loop(task, settings):
    model = loaded(task, trained(task, f"{settings} local.lr=0", "start"), "lora" in settings)
    run, states = trained(task, settings), []
    for _, frame in rows().groupby("site"):
        local = copy.deepcopy(model)
        optimizer = torch.optim.SGD([each for each in local.parameters() if each.requires_grad], 0.1)
        for _ in range(2):
            optimizer.zero_grad()
            local(**batch_of(task, frame)).loss.backward()
            optimizer.step()
        states.append(local.state_dict())
    assert run.metrics.loss.iloc[0] == pytest.approx(model(**batch_of(task, rows())).loss.item(), rel=1e-5)
    assert run.metrics.loss.iloc[-1] != run.metrics.loss.iloc[0]
    for name, each in run.model.items():
        torch.testing.assert_close(each, (states[0][name] + states[1][name]) / 2, atol=2e-6, rtol=0)


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize("task", ["answers", "chat", "pairs"])
def test_predict_answers_each_row_as_generate_does_alone(task):
    length = 30 if task == "chat" else 13  # the model has 48 positions, which limit the answers to chats
    run = trained(task, f"model.lora=2 model.length={length}")
    model, words, expected = loaded(task, run, lora=True), tokenizer("llama"), []
    for row in rows().itertuples():
        tokens = by_hand(task, row)[0]
        prompt = tokens if task == "pairs" else tokens[: -len(spelled(row.answer)) - 1]
        ends = [NUMBERS[each] for each in ("</s>", "<end>")[: 1 + (task == "chat")]]
        given, room = torch.tensor([prompt]), min(length, 48 - len(prompt))
        made = model.generate(input_ids=given, attention_mask=given * 0 + 1, max_new_tokens=room, eos_token_id=ends)[0]
        expected.append(words.decode(made if task == "pairs" else made[len(prompt) :], skip_special_tokens=True))
    assert len(set(expected)) > 1
    texts = rows().messages.map(lambda chat: chat[:-1]) if task == "chat" else rows().prompt
    for given in ("rows/test.jsonl", rows(), list(texts)):
        assert run.predict(given).prediction.tolist() == expected


@pytest.mark.usefixtures("folder")
def test_a_model_learns_to_answer_and_to_stop():
    rows().assign(answer=lambda frame: frame.prompt.str[0].map({"a": "yes", "b": "no ab", "c": "c"})).to_csv("a.csv")
    trained("template", "data.path=a.csv optimizer=adamw local.lr=0.01 local.steps=20 rounds=3")
    assert main(["predict", "run", "a.csv", "--id", "answer", "--out", "out.csv"]) == 0
    table = pd.read_csv("out.csv")
    assert (table.prediction == table.answer).mean() > 0.75


@pytest.mark.usefixtures("folder")
def test_predict_gives_each_word_the_tag_of_its_first_token():
    run = trained("tags", "model.lora=2")
    batch, table = batch_of("tags", rows()), run.predict("rows/test.jsonl")
    classes = loaded("tags", run, lora=True)(**batch).logits.argmax(-1)
    expected = [[TAGS[at] for at in row[known]] for row, known in zip(classes, batch["labels"] != -100, strict=True)]
    assert table.prediction.tolist() == expected == run.predict(rows().prompt).prediction.tolist()
    assert table.words.tolist() == rows().words.tolist()
    (long,) = run.predict("abb c " * 40).prediction
    assert len(long) == 80
    assert set(long) <= set(TAGS)


@pytest.mark.usefixtures("folder")
def test_a_resumed_run_has_the_same_hashes(tmp_path):
    def run(out, **more):
        words = command("chat", f"model.lora=2 problem.micro_batch=5 rounds=2 out={out}")[1:]
        return Assembly(*compose_run(words, Path.cwd())).run(**more)

    assert hashes(interrupted(run, tmp_path / "stopped", lambda sim: sim.version == 1)) == hashes(run("whole"))


@pytest.mark.usefixtures("folder")
def test_a_deployment_trains_the_tagger_of_its_simulation(tmp_path):
    words = f"problem=classification data=table data.path=rows partition=iid model=huggingface {TASKS['tags']}"
    grid = grid_of(tmp_path, *words.split(), "model.lora=2", "local.steps=2")
    assert difference(deployed(grid).model, simulated(grid, (1.0, 1.0, 1.0)).model) <= 1e-6


@pytest.mark.usefixtures("folder")
def test_a_pickled_problem_of_half_precision_has_the_same_gradient():
    model = HuggingFace("bert", lora=2, dtype="bfloat16")
    problem = fedsim.Classification(TableFile("rows", text="words", tags="tags"), model, micro_batch=3)
    problem.prepare(2, Randomness(0))
    one, other = (each.gradient(each.initial(), 1, None, 5) for each in (problem, pickle.loads(pickle.dumps(problem))))
    assert one.any()
    assert one.equal(other)


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize("task", ["chat", "tags"])
def test_adapters_of_a_model_in_half_precision_are_float32(task):
    run = trained(task, "model.lora=2 model.dtype=bfloat16")
    assert {each.dtype for each in run.model.values()} == {torch.float32}
    loss = loaded(task, run, lora=True, dtype="bfloat16")(**batch_of(task, rows())).loss.item()
    assert run.metrics.loss.iloc[-1] == pytest.approx(loss, rel=2 * torch.finfo(torch.bfloat16).eps)
    assert run.metrics.loss.iloc[-1] != trained(task, "model.lora=2", "full").metrics.loss.iloc[-1]
    assert len(run.predict(rows())) == len(rows())


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize(
    ("task", "settings", "message"),
    [
        ("answers", "data.answer=reply", "there is no column reply"),
        ("answers", "data.answer=null", "data.prompt=prompt: needs data.answer"),
        ("answers", "problem.targets=classes", "need problem=classification with problem.targets=sequence"),
        ("answers", "model.name=bert", "BertLMHeadModel is not causal"),
        ("chat", "model.name=gpt2", "model.name=gpt2: has no chat template"),
        ("chat", "data.messages=prompt", "column prompt has in row 1 no list of messages"),
        ("answers", "data.prompt=messages", "column messages ends with an answer in row 1; name whole chats"),
        ("answers", "problem.class_weights=balanced", "needs targets=classes or data.tags"),
        ("tags", "data.tags=answer", "column answer has 1 tag for 4 words in row 1"),
    ],
)
def test_a_wrong_task_gets_one_line(task, settings, message, capfd):
    assert main(command(task, settings)) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert message in line


@needs("transformers")
@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (TEMPLATE, "yes <end> no ab <end>"),
        (TEMPLATE.replace("<end>", ""), "yes <turn> no ab </s>"),
        (
            TEMPLATE.replace("{{ m.content }}", "{% if loop.last %}c {% endif %}{{ m.content }}"),
            "yes <end> no ab <end>",
        ),
        (
            "{% for m in messages %}{% if m.role == 'assistant' %}{% generation %}c {{ m.content }}{% endgeneration %} "
            "{% else %}{{ m.content }} {% endif %}<end> {% endfor %}",
            "c yes <end> c no ab <end>",
        ),
    ],
)
def test_only_answers_and_their_ends_count_with_any_template(template, expected):
    words = tokenizer("llama")
    words.chat_template = template
    turns = [("system", "no"), ("user", "yes"), ("assistant", "yes"), ("user", "no ab"), ("assistant", "no ab")]
    tokens, marks = chat_tokens(words, [{"role": role, "content": text} for role, text in turns])
    assert [token for token, mark in zip(tokens, marks, strict=True) if mark] == spelled(expected)


@needs("transformers")
def test_a_long_prompt_loses_its_beginning_and_not_its_answer():
    collate = TokenizeAnswers(None, tokenizer("gpt2"), 6)
    tokens, labels = collate.cut({"prompt": "a " * 9 + "b c", "answer": "yes"})
    assert (tokens, labels) == (spelled("a a b c yes </s>"), [-100] * 4 + spelled("yes </s>"))
    assert collate.cut({"prompt": "a " * 9, "answer": "no " * 9})[0] == spelled("a a a no no no")


@pytest.mark.parametrize("suffix", ["csv", "parquet", "jsonl"])
def test_chats_and_tags_are_read_from_any_table(suffix, tmp_path):
    frame, path = rows(), tmp_path / f"rows.{suffix}"
    if suffix == "jsonl":
        frame.to_json(path, orient="records", lines=True)
    else:
        getattr(frame, f"to_{suffix}")(path)
    chats = TableFile(path, messages="messages").load("sequence")
    assert [each["messages"] for each in chats.train_x.source] == frame.messages.tolist()
    for text in ("words", "prompt"):
        data = TableFile(path, text=text, tags="tags").load("sequence")
        assert [[data.label_names[at] for at in each["tags"]] for each in data.train_x.source] == frame.tags.tolist()
        assert [each["words"] for each in data.train_x.source] == frame.words.tolist()


def test_arrays_that_pandas_has_written_to_csv_keep_their_items(tmp_path):
    frame, path = rows(), tmp_path / "rows.csv"
    frame["words"] = [["it's", '" 1 2', *each[2:]][: len(each)] for each in frame.words]
    frame["tags"] = [[TAGS.index(tag) for tag in each] for each in frame.tags]
    frame[["words", "tags", "messages"]].map(np.array).to_csv(path)
    examples = TableFile(path, text="words", tags="tags").load("sequence").train_x.source
    assert list(examples) == frame[["words", "tags"]].to_dict("records")
    chats = TableFile(path, messages="messages").load("sequence").train_x.source
    assert [each["messages"] for each in chats] == frame.messages.tolist()


def chats_of(messages, folder):
    pd.DataFrame({"messages": [messages] * 5}).to_json(folder / "rows.jsonl", orient="records", lines=True)
    return [
        each["messages"]
        for each in TableFile(folder / "rows.jsonl", messages="messages").load("sequence").train_x.source
    ]


def test_roles_of_other_formats_are_translated_and_unknown_ones_get_a_warning(tmp_path, caplog):
    given = {"Human": "user", "Assistant ": "assistant", "asistant": "asistant", "bot": "assistant"}
    for role, content in (("role", "content"), ("from", "value")):
        chat = chats_of([{role: each, content: {"n": 1}} for each in given], tmp_path)[0]
        assert chat == [{"role": each, "content": '{"n": 1}'} for each in given.values()]
    assert "roles asistant do not count" in caplog.text


@pytest.mark.parametrize(
    ("content", "message"), [(None, "message 2 without a role or a content"), ([{"type": "image"}], "is no text")]
)
def test_a_message_without_a_text_is_rejected(content, message, tmp_path):
    with pytest.raises(fedsim.ConfigError, match=message):
        chats_of([{"role": "user", "content": "a"}, {"role": "assistant", "content": content}], tmp_path)


@needs("transformers")
def test_an_answer_of_weight_zero_does_not_count(tmp_path):
    turns = [("user", "a", 1), ("assistant", "no", 0), ("user", "b", 1), ("assistant", "yes", 1)]
    chat = chats_of([{"role": role, "content": text, "weight": weight} for role, text, weight in turns], tmp_path)[0]
    tokens, marks = chat_tokens(tokenizer("llama"), chat)
    assert [token for token, mark in zip(tokens, marks, strict=True) if mark] == spelled("yes <end>")
    assert NUMBERS["no"] in tokens


@pytest.mark.usefixtures("folder")
def test_balanced_tags_have_the_same_total_weight():
    settings = "model.lora=2 problem.class_weights=balanced problem.micro_batch=3 local.steps=1 local.lr=0"
    run, batch = trained("tags", settings), batch_of("tags", rows())
    outputs, tags = loaded("tags", run, lora=True)(**batch).logits, batch["labels"]
    of_tags = [torch.nn.functional.cross_entropy(outputs[tags == at], tags[tags == at]) for at in range(len(TAGS))]
    assert run.metrics.loss.iloc[0] == pytest.approx(torch.stack(of_tags).mean().item(), rel=1e-5)


def test_texts_for_a_model_without_a_tokenizer_get_a_remedy(tmp_path):
    rows().to_csv(tmp_path / "rows.csv")
    problem = fedsim.Classification(TableFile(tmp_path / "rows.csv", prompt="prompt", answer="answer"))
    with pytest.raises(fedsim.ConfigError, match="take model=huggingface"):
        problem.prepare(2, Randomness(0))


def test_rows_without_an_answer_are_rejected_or_left_out(tmp_path):
    frame, path = rows(), Path(tmp_path, "rows.jsonl")
    frame.loc[2, "answer"] = ""
    frame.messages[2].pop()
    frame.to_json(path, orient="records", lines=True)
    for columns in ({"prompt": "prompt", "answer": "answer"}, {"messages": "messages"}):
        with pytest.raises(fedsim.ConfigError, match=r"row 3; .* data.skip_unlabelled=true"):
            TableFile(path, **columns).load("sequence")
        assert len(TableFile(path, skip_unlabelled=True, **columns).load("sequence").train_x.source) == 15
