"""Chats in several columns, CoNLL files, and tables with a word in each row."""

from __future__ import annotations

import json
import shutil
from itertools import cycle
from unittest import mock

import pandas as pd
import pytest
from support.chat_templates import chat

import fedsim
from fedsim.core.errors import ConfigError
from fedsim.data.files import TableFile
from fedsim.data.tables.reading.parts import read_new_rows

SENTENCES = [
    [("#", "O"), ("Ada", "B-PER"), ('"', "O"), ("NA", "B-LOC")],
    [("007", "B-PER"), (",", "O"), ("total", "O")],
    [("#win", "O")],
    [("Zoë", "B-PER"), ("[", "O")],
]


def examples(path, **settings):
    """The examples of a file, which is also the test file."""
    (folder := path.parent / f"of {path.suffix[1:]}").mkdir(exist_ok=True)
    for part in ("train", "test"):
        shutil.copy(path, folder / f"{part}{path.suffix}")
    data = TableFile(folder, **settings).load("sequence")
    return list(data.train_x.source), data


def sentences(path, **settings):
    items, data = examples(path, **{"text": "word", "tags": "tag"} | settings)
    return [[(w, data.label_names[t]) for w, t in zip(each["words"], each["tags"], strict=True)] for each in items]


def lines(form, before=""):
    return "\n".join(
        before + "".join(form.format(*pair, at + 1) + "\n" for at, pair in enumerate(each)) for each in SENTENCES
    )


@pytest.mark.parametrize(
    ("name", "text", "settings"),
    [
        ("a.txt", lines("{0}\t{1}"), {"columns": ["word", "tag"]}),
        ("a.tsv", "word\ttag\n" + lines("{0}\t{1}").replace("\n\n", "\n\t\n"), {}),
        ("a.txt", "-DOCSTART- -X- O\n\n" + lines("{0} NN  {1}"), {"text": 1, "tags": 3}),
        ("a.conll", lines("{0} NN {1}", "# id 7\n").replace("\n", "\r\n"), {"text": "1", "tags": "3"}),
        (
            "a.conllu",
            lines("{2}\t{0}\t_\t{1}" + "\t_" * 6, "# text = a\n").replace("\n2\tAda", "\n2-3" + "\t_" * 9 + "\n2\tAda"),
            {"text": "form", "tags": "upos"},
        ),
    ],
    ids=["tabs", "header", "spaces", "comments", "CoNLL-U"],
)
def test_a_conll_file_has_an_example_for_each_sentence(name, text, settings, tmp_path):
    (tmp_path / name).write_text(text, "utf-8", newline="")
    assert sentences(tmp_path / name, **settings) == SENTENCES
    inputs = examples(tmp_path / name, **{"text": "word", "tags": "tag"} | settings)[1].encoding.inputs
    (tmp_path / "new.conll").write_text(lines("{0}"), "utf-8")
    for file in (name, "new.conll") if settings.get("text") != "form" else (name,):
        words = read_new_rows(tmp_path / file, inputs, inputs["text"], inputs["text"], []).column(inputs["text"][0])
        assert words.tolist() == [[word for word, _ in each] for each in SENTENCES]


def word_rows():
    rows = [(at, at // 2, *pair) for at, each in enumerate(SENTENCES) for pair in each]
    return pd.DataFrame(rows, columns=["id", "site", "word", "tag"])


@pytest.mark.parametrize("suffix", ["csv", "tsv", "parquet", "jsonl"])
@pytest.mark.parametrize("ids", ["all", "first", "by site"])
def test_a_column_names_the_sentence_of_each_word(suffix, ids, tmp_path):
    frame, path = word_rows(), tmp_path / f"a.{suffix}"
    frame["id"] = {"first": frame.id.mask(frame.id.duplicated()), "by site": (frame.id + 1) // 2}.get(ids, frame.id)
    writers = {"parquet": frame.to_parquet, "jsonl": lambda to: frame.to_json(to, orient="records", lines=True)}
    writers.get(suffix, lambda to: frame.to_csv(to, sep="," if suffix == "csv" else "\t", index=False))(path)
    assert sentences(path, sentence="id", client="site") == SENTENCES


def test_words_without_sentences_get_a_warning_and_wrong_rows_are_named(tmp_path, caplog):
    frame, path = word_rows(), tmp_path / "a.csv"
    frame.to_csv(path, index=False)
    assert len(sentences(path)) == len(frame)
    assert "has one word" in caplog.text
    frame.loc[5, "tag"] = ""
    frame.to_csv(path, index=False)
    with pytest.raises(fedsim.ConfigError, match="missing labels, the first in row 7"):
        sentences(path, sentence="id")
    assert sentences(path, sentence="id", skip_unlabelled=True) == [SENTENCES[0], *SENTENCES[2:]]
    for text, message in ((lines("{0} {1}"), "data.text=1 data.tags=2"), (lines("{0} {1}") + "a b O", "row 14 has 3")):
        (tmp_path / "a.conll").write_text(text, "utf-8")
        with pytest.raises(fedsim.ConfigError, match=message):
            sentences(tmp_path / "a.conll")


def test_a_damaged_cell_does_not_change_an_example_silently(tmp_path, caplog):
    frame, path = pd.concat([word_rows(), word_rows().eval("id = id + 4")], ignore_index=True), tmp_path / "a.csv"
    frame.assign(id=["#REF!", *frame.id[1:]]).to_csv(path, index=False)
    sentences(path, sentence="id")
    assert "column id has no number in row 2" in caplog.text
    frame.assign(word="").to_csv(path, index=False)
    with pytest.raises(fedsim.ConfigError, match="column word has no words"):
        sentences(path, sentence="id")
    answer = json.dumps(chat("a", "b")[1:])
    pd.DataFrame({"q": "a", "a": [answer, answer[1:]]}).to_csv(path, index=False)
    examples(path, prompt="q", answer="a")
    assert "row 3 is read as a text" in caplog.text


def test_empty_rows_between_whole_sentences_do_not_join_them(tmp_path):
    (tmp_path / "a.tsv").write_text("word\ttag\n" + "a b\tO B-X\nc\tO\n\n" * 3)
    assert sentences(tmp_path / "a.tsv") == [[("a", "O"), ("b", "B-X")], [("c", "O")]] * 3


@pytest.mark.parametrize("suffix", ["csv", "json.csv", "parquet", "jsonl"])
def test_prompts_and_completions_may_be_messages(suffix, tmp_path):
    whole, path = chat("a", "b", "it's", "d", system="s"), tmp_path / f"a.{suffix}"
    tools = [{"name": "f", "parameters": {"x": 1}}, {"name": "g", "parameters": {"y": "z"}}]
    frame = pd.DataFrame({"prompt": [whole[:-1]] * 4, "completion": [whole[-1:]] * 3 + [[]], "tools": [tools] * 4})
    writers = {"csv": frame.to_csv, "json.csv": frame.map(json.dumps).to_csv, "parquet": frame.to_parquet}
    writers.get(suffix, lambda to: frame.to_json(to, orient="records", lines=True))(path)
    settings = {"prompt": "prompt", "answer": "completion", "tools": "tools"}
    whole[2]["weight"] = 0
    assert examples(path, **settings, skip_unlabelled=True)[0] == [{"messages": whole, "tools": tools}] * 3
    with pytest.raises(fedsim.ConfigError, match="1 chat without a prompt or an answer"):
        examples(path, **settings)


def test_a_system_prompt_and_a_history_precede_the_prompt_and_are_never_dropped_silently(tmp_path, caplog):
    rows = [
        {"q": "c", "more": "", "a": "d", "system": "s", "history": [["a", "b"]]},
        {"q": "1", "more": "2", "a": "NA"},
    ]
    pd.DataFrame(rows).to_csv(path := tmp_path / "a.csv")
    first = chat("a", "b", "c", "d", system="s")
    first[2]["weight"] = 0
    items, _ = examples(path, prompt=["q", "more"], answer="a", system="system", history="history")
    assert items == [{"messages": first}, {"messages": chat("1\n2", "NA")}]
    assert "does not get" not in caplog.text
    examples(path, prompt="q", answer="a")
    assert "set data.system=system" in caplog.text
    assert "set data.history=history" in caplog.text


@pytest.mark.parametrize("empty", [[], None, ""])
def test_an_empty_chat_can_be_skipped(empty, tmp_path):
    rows = [{"id": 0, "messages": empty}, *({"id": at, "messages": chat("a", "b")} for at in (1, 2))]
    (tmp_path / "a.json").write_text(json.dumps(rows))
    assert len(examples(tmp_path / "a.json", messages="messages", skip_unlabelled=True)[0]) == 2
    with pytest.raises(fedsim.ConfigError, match=r"first row 1; .*skip_unlabelled"):
        examples(tmp_path / "a.json", messages="messages")


@pytest.mark.parametrize("other", ["iso8859-3", "utf-8"])
def test_a_wrong_guess_does_not_make_two_classes_of_one(other, tmp_path):
    text = "x,label\n" + "1,daño\n2,sano\n" * 10
    (tmp_path / "a.csv").write_bytes(text.encode("cp1252"))
    (tmp_path / "b.csv").write_bytes(f"{text}3,sano\n".encode(other))
    guesses = cycle([{"encoding": "iso8859-2"}, {"encoding": other}])
    with mock.patch("chardet.detect", side_effect=guesses):
        with pytest.raises(ConfigError, match=r"dańo in a\.csv and daño in b\.csv .* set data\.charset"):
            TableFile(str(tmp_path), client="file").load()
        assert TableFile(str(tmp_path), client="file", charset="cp1252").load().label_names == ("daño", "sano")
