"""The head of a trained tagger or classifier, the F1 of entities, and the base model that a study stores once."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from support import needs
from support.text_tasks import rows, tiny_model, tokenizer

import fedsim
from fedsim.cli.main import main
from fedsim.problems.huggingface import HuggingFace, Rules
from fedsim.problems.preparing.recorded_model import at_rules
from fedsim.problems.scoring.entities import entity_f1
from fedsim.runs.trained.shared_weights import share_weights

TAGS = (
    "data=table data.path=rows data.text=words data.tags=tags model=huggingface model.name=base model.lora=2 clients=2 "
    "cohort=2 rounds=1 local.steps=1"
)


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_tagger(names):
    import transformers as hf

    config = tiny_model("bert").config
    config.id2label, config.label2id = dict(enumerate(names)), {name: at for at, name in enumerate(names)}
    model = hf.BertForTokenClassification(config) if names else tiny_model("bert")
    model.save_pretrained("base")
    tokenizer("bert").save_pretrained("base")
    Path("rows").mkdir()
    for part in ("train", "test"):
        rows().to_json(f"rows/{part}.jsonl", orient="records", lines=True)
    return model


@needs("seqeval")
@pytest.mark.parametrize("letters", ["BI", "IE", "BIES"])
def test_the_f1_of_entities_equals_seqeval(letters):
    from seqeval.metrics import f1_score

    tags, rng = ["O", *(f"{a}-{kind}" for a in letters for kind in ("PER", "work-of-art"))], np.random.default_rng(0)
    for _ in range(20):
        true = rng.integers(len(tags), size=(6, 9))
        found = np.where(rng.random(true.shape) < 0.7, true, rng.integers(len(tags), size=true.shape))
        is_word = rng.random(true.shape) < 0.8
        lists = ([[tags[at] for at in row[mask]] for row, mask in zip(x, is_word, strict=True)] for x in (true, found))
        targets = torch.tensor(np.where(is_word, true, -100))
        assert entity_f1(torch.eye(len(tags))[found], targets, tags) == pytest.approx(f1_score(*lists), abs=1e-12)


@needs("peft")
@pytest.mark.parametrize(
    ("known", "classes", "kept", "warning"),
    [
        (["O", "B-X", "b-y", "B-Z"], ("B-Y", "O"), [2, 0], ""),
        (["O", "B-X"], ("B-X", "O"), [1, 0], ""),
        (["O", "B-X"], ("B-Y", "O"), None, "replaced"),
        (["O", "B-X"], ("B-X", "B-Y", "O"), None, "replaced"),
        (["0", "1", "2"], (0, 1), None, "replaced"),
        (["LABEL_0", "LABEL_1", "LABEL_2"], ("LABEL_0", "LABEL_1"), None, "replaced"),
        (["LABEL_0", "LABEL_1"], (0, 1), [0, 1], ""),
        (["bad", "good"], (0, 1), [0, 1], "in this order"),
    ],
)
def test_a_head_is_kept_by_the_names_of_its_classes(known, classes, kept, warning, caplog):
    trained, model = save_tagger(known).classifier.weight, HuggingFace(str(Path("base").resolve()))
    model.configure("texts", "sequence", classes, "tags")
    weight = model.build((), len(classes)).classifier.weight
    assert weight.equal(trained[kept]) if kept else not torch.isin(weight, trained).any()
    wanted = [True] if warning else []
    assert [warning in each for each in caplog.messages if "head" in each] == wanted
    with at_rules(model, Rules(matches_head=False)):  # earlier releases went by the number of classes
        model.configure("texts", "sequence", classes, "tags")
    assert torch.isin(model.build((), len(classes)).classifier.weight, trained).all() == (len(known) == len(classes))


@needs("peft")
@needs("seqeval")
def test_a_tagger_reports_the_f1_of_the_entities_that_it_predicts(capfd):
    from seqeval.metrics import f1_score

    save_tagger(["B-9", "O", "B-3", "B-2"])
    assert main(["run", *TAGS.split(), "optimizer=adamw", "local.lr=0.03", "local.steps=3", "out=run"]) == 0
    run = fedsim.load("run")
    expected = f1_score(rows().tags.tolist(), run.predict("rows/test.jsonl").prediction.tolist())
    assert run.metrics.entity_f1.iloc[-1] == pytest.approx(expected)
    assert 0 < expected < 1
    assert f"entity_f1 {expected:.4g}" in run.describe()
    assert main(["run", *TAGS.split(), "data.tags=prompt", "problem.metrics=entity_f1", "out=other"]) == 2
    assert "needs tags such as B-PER" in capfd.readouterr().err


def files_of_weights(folder):
    return {each.stat().st_ino for each in Path(folder).glob("**/*pretrained/model.safetensors")}


@needs("peft")
def test_a_study_stores_the_base_model_once_and_each_folder_loads_alone():
    import transformers as hf

    save_tagger([])
    settings = {key: yaml.safe_load(value) for key, value in (each.split("=") for each in TAGS.split())}
    study = {"settings": settings, "methods": {"A": {"grid": {"local.lr": [0.01, 0.1]}}}, "seeds": [1]}
    study |= {"budget": {"rounds": settings.pop("rounds")}, "tuning": {"seeds": [0]}}
    Path("study.yaml").write_text(json.dumps(study))
    assert main(["compare", "study.yaml", "out=study"]) == 0
    assert len(list(Path("study").glob("*/*/pretrained"))) == 3
    assert len(files_of_weights("study")) == 1
    run = fedsim.load(next(Path("study/final").glob("*/pretrained")).parent)
    expected = run.predict(["a c ba"]).probability[0]
    shutil.copytree(run.path / "pretrained", "alone")
    for folder in ("study", "base"):
        shutil.rmtree(folder)
    found = hf.pipeline("token-classification", "alone", ignore_labels=[])("a c ba")
    assert [each["score"] for each in found[:3]] == pytest.approx(expected, rel=1e-5)


def saved_folder(run, weights=b"base", overrides=("seed=0,1",)):
    """Write the files of a run with adapters in a sweep, and share them."""
    (folder := Path(run, "pretrained")).mkdir(parents=True)
    Path(run).with_name("multirun.yaml").write_text(json.dumps({"hydra": {"overrides": {"task": overrides}}}))
    (folder / "adapter_config.json").touch()
    (folder / "model.safetensors").write_bytes(weights)
    share_weights(folder)
    assert (folder / "model.safetensors").read_bytes() == weights
    return (folder / "model.safetensors").stat().st_ino


def test_a_sweep_links_only_to_equal_files_within_it_and_copies_where_links_fail(monkeypatch):
    first = saved_folder("sweeps/tuning/0")
    assert saved_folder("sweeps/tuning/1") == first != saved_folder("sweeps/tuning/2", b"else")
    Path("sweeps/final").mkdir()
    Path("sweeps/final/other").symlink_to(Path("sweeps/tuning/0").resolve())
    assert saved_folder("sweeps/final/0") != first
    assert saved_folder("study/tuning/0", overrides=()) == saved_folder("study/final/0", overrides=()) != first

    def fail(*_):
        raise PermissionError

    monkeypatch.setattr(os, "link", fail)
    assert saved_folder("sweeps/tuning/3") != first
