"""Each answer is trained after exactly the prompt with which it is generated, for templates of many kinds."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest
import torch
from support import hashes, interrupted, needs
from support.chat_templates import TEMPLATES, WITH_REASONING, WITH_TOOLS, chat, save_chat_model, spaced_tokenizer

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.problems.huggingface import Rules
from fedsim.problems.preparing.recorded_model import at_rules
from fedsim.problems.pretrained.answers import Answers
from fedsim.problems.pretrained.chats import chat_tokens, fix_date
from fedsim.problems.pretrained.huggingface_tasks import TokenizeAnswers
from fedsim.problems.pretrained.reasoning import Reasoning

pytestmark = needs("transformers")

CHATS = [chat("q1", "yes"), chat("q2", "no no no", system="brief"), chat("q3", "no", "q1", "yes no", system="brief")]
CALL = {"type": "function", "function": {"name": "call", "arguments": {}}}
RUN = (
    "data=table data.path=rows model=huggingface model.name=base model.length=40 clients=1 cohort=1 rounds=1 "
    "problem.validation=0 local.batch_size=null optimizer=adamw local.lr=0.01"
)


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def turns(chats):
    """Each answer with the messages before it."""
    return [(each[:at], m["content"]) for each in chats for at, m in enumerate(each) if m["role"] == "assistant"]


def trained_parts(words, messages, **more):
    """The tokens before each trained stretch, and this stretch."""
    parts = []
    for tokens, labels in TokenizeAnswers(None, words, 99).sequences({"messages": messages, **more}):
        for start in (at for at in range(1, len(tokens)) if labels[at] != -100 == labels[at - 1]):
            parts.append((tokens[:start], labels[start : [*labels, -100].index(-100, start)]))
    return parts


def write(rows):
    Path("rows").mkdir(exist_ok=True)
    for part in ("train", "test"):
        Path(f"rows/{part}.jsonl").write_text("".join(json.dumps(each) + "\n" for each in rows))


def assembly(settings):
    return Assembly(*compose_run([*{w.partition("=")[0]: w for w in f"{RUN} {settings}".split()}.values()], Path.cwd()))


@pytest.mark.parametrize("kind", TEMPLATES)
def test_each_answer_follows_its_prompt_and_ends(kind):
    words = spaced_tokenizer(TEMPLATES[kind])
    fix_date(words, "2024-07-26")
    answers = TokenizeAnswers(None, words, 99).answers
    parts = [part for each in CHATS for part in trained_parts(words, each)]
    for (before, trained), (messages, answer) in zip(parts, turns(CHATS), strict=True):
        assert before == words.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
        assert trained[: len(answers.opening)] == answers.opening
        *text, end = trained[len(answers.opening) :]
        assert (words.decode(text).strip(), end in answers.ends) == (answer, True)
        assert words.unk_token_id not in before + trained


@pytest.mark.parametrize("kind", ["plain", "marked", "ended by the next turn"])
def test_a_template_that_repeats_its_prompts_keeps_a_chat_whole(kind):
    words = spaced_tokenizer(TEMPLATES[kind])
    assert TokenizeAnswers(None, words, 99).answers.sequences(CHATS[2]) == ([chat_tokens(words, CHATS[2])], True)


@pytest.mark.parametrize(
    "template",
    [
        *(TEMPLATES[each] for each in ("plain", "empty reasoning", "opened reasoning", "opened or closed reasoning")),
        TEMPLATES["opened or closed reasoning"].replace(".split('</think>')[-1]", ""),
    ],
    ids=["plain", "empty", "opened", "opened or closed", "closed before any answer"],
)
def test_the_reasoning_of_each_answer_is_trained_and_opened_once(template):
    words, answer = spaced_tokenizer(template), "<think>\nhm</think>yes"
    parts = trained_parts(words, chat("q1", answer, "q2", answer))
    assert len(parts) == 2
    for before, trained in parts:
        last = words.decode(before + trained).rpartition("assistant")[2]
        assert "".join(last.split()) == "<think>hm</think>yes<end>"


def test_generation_stops_after_a_call_of_a_tool_that_has_its_own_end():
    words = spaced_tokenizer(WITH_TOOLS.replace("'<end>\n'", "('<last>' if m.tool_calls else '<end>\n')"))
    assert set(words.convert_ids_to_tokens(Answers(words).ends)) == {"</s>", "<end>", "<last>"}


def test_a_template_gets_the_fixed_day():
    words = spaced_tokenizer("\n" + TEMPLATES["date"])
    for day in ("2024-07-26", "2025-01-01"):  # a saved folder keeps its own
        fix_date(words, day)
    assert words.apply_chat_template(chat("q1"), tokenize=False).startswith("\nday 26 Jul 7<end>")


@pytest.mark.parametrize(
    ("template", "item", "expected"),
    [
        (
            "plain",
            {"messages": [*chat("q1"), {"role": "assistant", "content": "", "tool_calls": [CALL]}]},
            "tool_calls",
        ),
        ("plain", {"messages": CHATS[0], "tools": [CALL]}, "leaves out the tools"),
        ("plain", {"messages": [*chat("q1"), CHATS[0][1] | {"reasoning_content": "hm"}]}, "reasoning_content"),
        ("plain", {"messages": chat("q1", "yes", "q2")}, "after the last answer"),
        ("plain", {"messages": [CHATS[0][1], *CHATS[0]]}, "makes no prompt"),
        ("moving system message", {"messages": [{"role": "tool", "content": "a"}, *CHATS[0]]}, "of the role tool"),
        ("moving system message", {"messages": CHATS[2]}, None),
        (None, {"messages": [*chat("q1"), CHATS[0][1] | {"tool_calls": [CALL]}], "tools": [CALL]}, None),
    ],
)
def test_what_the_model_does_not_get_is_warned_of(template, item, expected):
    flaws = Counter()
    TokenizeAnswers(None, spaced_tokenizer(TEMPLATES.get(template, WITH_TOOLS)), 99).whole(item, flaws)
    wanted = [True] if expected else []
    assert [expected in each for each in flaws] == wanted


@pytest.mark.parametrize("kind", TEMPLATES)
def test_a_model_with_accuracy_1_generates_every_answer(kind):
    import transformers as hf

    save_chat_model("base", TEMPLATES[kind], min_length=30, repetition_penalty=9.0, no_repeat_ngram_size=1)
    write([{"messages": each} for each in CHATS])
    run = assembly("data.messages=messages local.steps=60 out=run").run()
    assert run.metrics.accuracy.iloc[-1] == 1
    prompts, answers = map(list, zip(*turns(CHATS), strict=True))
    assert fedsim.load("run").predict(prompts).prediction.tolist() == answers
    pipeline = hf.pipeline("text-generation", "run/pretrained")
    assert pipeline.model.generation_config.do_sample is False
    openings = {"empty reasoning": "<think>\n\n</think>", "opened or closed reasoning": "</think>"}
    opening = (openings | {"no prompt": "assistant", "channels": "final"}).get(kind, "")
    given = [each[0]["generated_text"][-1]["content"] for each in pipeline(prompts)]
    assert [each.strip().removeprefix(opening).strip() for each in given] == answers
    assert ("26 Jul" in pipeline.tokenizer.apply_chat_template(CHATS[0], tokenize=False)) == (kind == "date")


@pytest.mark.parametrize("kind", WITH_REASONING)
def test_reasoning_is_told_from_the_answer(kind):
    template, message = WITH_REASONING[kind]
    words = spaced_tokenizer(template)
    marks, [(_, tokens)] = Reasoning.of(Answers(words)), trained_parts(words, [*chat("q1"), message])
    assert marks.split(tokens, False) == ("hm", "yes")
    assert [each in marks.stops(Answers(words)) for each in tokens] == [False] * (len(tokens) - 1) + [True]
    end = next(at for at, each in enumerate(tokens, 1) if "hm" in words.decode(each))
    assert marks.split(tokens[:end], True) == ("hm", "")


def test_a_template_without_reasoning_leaves_tags_in_the_answer():
    assert Reasoning.of(Answers(spaced_tokenizer(TEMPLATES["plain"]))) is None


@pytest.mark.parametrize("kind", ["channel", "removed block"])
def test_predictions_have_the_reasoning_in_its_own_column(kind):
    template, message = WITH_REASONING[kind]
    save_chat_model("base", template)
    write([{"messages": [*chat("q1"), message]}, {"messages": chat("q2", "no")}])
    run = assembly("data.messages=messages local.steps=60 out=run").run()
    assert run.predict(["q1", "q2"]).to_dict("list") == {"prediction": ["yes", "no"], "reasoning": ["hm", ""]}


@pytest.mark.parametrize("settings", ["", "problem.micro_batch=2", "problem.label_smoothing=1e-9"])
def test_a_chat_of_several_sequences_is_one_example_with_their_gradient(settings):
    import transformers as hf

    save_chat_model("base", TEMPLATES["opened reasoning"])
    write([{"messages": each} for each in CHATS])
    run = assembly(f"data.messages=messages optimizer=sgd local.lr=1 local.steps=1 {settings} out=run").run()
    model, words = hf.AutoModelForCausalLM.from_pretrained("base"), hf.AutoTokenizer.from_pretrained("base")
    losses = []
    for messages, answer in turns(CHATS):
        prompt = words.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
        tokens = torch.tensor(prompt + words.encode(f"{answer}<end>"))
        logits = model(tokens[None]).logits[0, len(prompt) - 1 : -1]
        losses.append(torch.nn.functional.cross_entropy(logits, tokens[len(prompt) :], reduction="none"))
    (loss := torch.cat(losses).mean()).backward()
    assert run.clients.samples.tolist() == [len(CHATS)]
    assert run.metrics.loss.iloc[0] == pytest.approx(loss.item(), rel=1e-5)
    for name, each in model.named_parameters():
        torch.testing.assert_close(run.model[name], each.detach() - each.grad, atol=2e-6, rtol=0)


def test_the_columns_of_a_chat_reach_training_and_predictions(caplog):
    save_chat_model("base", WITH_TOOLS)
    row = {"prompt": chat("q1"), "completion": "yes", "system": "", "history": [], "tools": []}
    changes = [{"system": "brief"}, {"history": [["q2", "a"]]}, {"tools": [CALL]}]
    rows = [row, *(row | each | {"completion": text} for each, text in zip(changes, ("no", "hm", "7"), strict=True))]
    write(rows)
    columns = "data.prompt=prompt data.answer=completion data.system=system data.history=history data.tools=tools"
    run = assembly(f"{columns} local.steps=60 out=run").run()
    for given in ("rows/test.jsonl", rows):
        assert run.predict(given).prediction.tolist() == ["yes", "no", "hm", "7"]
    assert run.predict(rows[3]).prediction.tolist() == ["7"]
    assert "answers without" not in caplog.text
    assert run.predict(chat("q1")).prediction.tolist() == run.predict("q1").prediction.tolist() == ["yes"]
    assert "answers without" in caplog.text


def test_a_stopped_run_without_a_recorded_date_takes_the_day_of_its_log(tmp_path):
    save_chat_model("base", TEMPLATES["date"].replace("assistant\n", "assistant\n<think>"))
    write([{"messages": each} for each in CHATS])

    def run(out, **more):
        parts = assembly(f"data.messages=messages local.steps=1 rounds=2 out={out}")
        if not (file := Path(out, "encoding.json")).exists():
            with at_rules(parts.problem.model, Rules(False, "2020-02-02")):
                return parts.run(**more)
        saved, log = json.loads(file.read_text()), Path(out, "run.log")
        saved["model"] = {key: each for key, each in saved["model"].items() if key not in Rules._fields}
        file.write_text(json.dumps(saved))
        log.write_text("2020-02-02" + log.read_text()[10:])
        return parts.run(**more)

    resumed = hashes(interrupted(run, tmp_path / "stopped", lambda sim: sim.version == 1))
    assert resumed == hashes(run("whole"))
    assert resumed != hashes(assembly("data.messages=messages local.steps=1 rounds=2 out=new").run())


@needs("peft")
def test_adapters_train_a_state_space_model_and_a_layer_that_peft_rejects_gets_one_line(capfd):
    import transformers as hf

    save_chat_model("base", TEMPLATES["empty reasoning"])
    config = hf.MambaConfig(vocab_size=64, hidden_size=16, num_hidden_layers=1, state_size=4, eos_token_id=2)
    hf.MambaForCausalLM(config).save_pretrained("base")
    write([{"messages": each} for each in CHATS])
    command = ["run", *RUN.split(), "data.messages=messages", "model.lora=2", "local.steps=2"]
    assert main([*command, "out=run"]) == 0
    assert fedsim.load("run").metrics.loss.diff().iloc[-1] < 0
    capfd.readouterr()
    assert main([*command, "model.layers=[out_proj]", "out=other"]) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert "model.lora=2: peft cannot adapt" in line
