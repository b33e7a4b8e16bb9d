"""The folder ``pretrained`` stands alone: transformers' pipeline gives the run's metrics, and so does the next run."""

from __future__ import annotations

import json
import shlex
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from support import hashes, interrupted, needs, text_tasks
from support.pretrained import TwoClients, reviews, save_inputs, tiny_model, tokenizer, with_adapters

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.problems.huggingface import HuggingFace
from fedsim.strategies.fedavg import FedAvg

pytestmark = [needs("transformers"), needs("peft")]

TEXTS = "data=table data.path=rows.csv data.text=text data.label=label"
IMAGES = "data=image_folder data.path=photos"
COMMON = "partition=iid model=huggingface clients=2 cohort=2 rounds=2 eval_every=1 local.steps=2"
CLASSES = ["cold", "mild", "warm"]
CROPPING = {
    "image_processor_type": "BitImageProcessor", "size": {"shortest_edge": 16}, "do_center_crop": True,
    "crop_size": {"height": 12, "width": 12}, "image_mean": [0.4, 0.5, 0.6], "image_std": [0.2, 0.3, 0.4],
}  # fmt: skip


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    import transformers as hf

    folder = save_inputs(tmp_path_factory.mktemp("standing_alone"))
    sizes = {"patch_size": 4, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes["initializer_range"] = 0.3
    hf.ViTModel(hf.ViTConfig(image_size=12, intermediate_size=8, **sizes)).save_pretrained(folder / "vit")
    hf.Dinov2Model(hf.Dinov2Config(image_size=24, **sizes)).save_pretrained(folder / "dino")
    for name in ("vit", "dino"):
        (folder / name / "preprocessor_config.json").write_text(json.dumps(CROPPING))
    rows, at = reviews(30), np.arange(30)
    rows = rows.assign(label=np.array(CLASSES)[at % 3], stars=5 + 2 * (at % 3))
    rows.assign(long=at % 2, new=at // 2 % 2).to_csv(folder / "rows.csv", index=False)
    rng = np.random.default_rng(0)
    for root, shape in (("photos", (12, 12, 3)), ("grey", (12, 12)), ("wide", (15, 20, 3))):
        for part, name, at in ((a, b, c) for a in ("train", "test") for b in CLASSES for c in range(4)):
            (folder / root / part / name).mkdir(parents=True, exist_ok=True)
            Image.fromarray(rng.integers(0, 256, shape, np.uint8)).save(folder / root / part / name / f"{at}.png")
    return folder


@pytest.fixture(autouse=True)
def folder(inputs, tmp_path, monkeypatch):
    shutil.copytree(inputs, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


def assembled(settings, out="run"):
    words = {word.partition("=")[0]: word for word in shlex.split(f"{COMMON} {settings} out={out}")}
    return Assembly(*compose_run(list(words.values()), Path.cwd()))


def alone(name="pretrained"):
    """Move a folder of the run away, and delete the models with which runs begin."""
    for each in ("bert", "gpt2", "resnet", "vit", "dino"):
        shutil.rmtree(each, ignore_errors=True)
    return str(Path("run", name).rename(name))


def scores(task, folder, examples, **options):
    """The pipeline's score of each example, with a column for each label."""
    import transformers as hf

    answers = hf.pipeline(task, folder)(list(examples), top_k=10, **options)
    return pd.DataFrame([{each["label"]: each["score"] for each in answer} for answer in answers])


def cross_entropy(table, labels):
    return -np.mean([np.log(table[str(label)][at]) for at, label in enumerate(labels)])


def rows_for_testing(assembly):
    return pd.read_csv("rows.csv").iloc[assembly.problem.test_x.rows].reset_index()


def start_of(settings, name):
    return assembled(f"{settings} model.name={name} rounds=1", "next").run().metrics.iloc[0]


@pytest.mark.parametrize(
    ("settings", "of_next"),
    [
        ("model.lora=2", "model.lora=2"),
        ("model.lora=2 model.length=3", ""),
        ("model.lora=2 strategy=fedit data.label=stars", "data.label=stars model.train=head"),
        ("model.lora=2 model.name=gpt2", "model.lora=3"),
        ("model.train=head strategy=fedbuff", "model.lora=2"),
        ("strategy=flora", "strategy=flora"),
        ("strategy=fedex_lora model.name=gpt2", ""),
        ("", ""),
    ],
)
def test_classes_of_texts_have_the_loss_of_the_run(settings, of_next):
    assembly = assembled(f"{TEXTS} model.name=bert {settings}")
    loss, rows, name = assembly.run().metrics.loss, rows_for_testing(assembly), alone()
    table = scores("text-classification", name, rows.text, truncation=True, batch_size=4)
    labels = rows.stars if "stars" in settings else rows.label
    assert cross_entropy(table, labels) == pytest.approx(loss.iloc[-1], rel=1e-5) != loss.iloc[0]
    assert start_of(f"{TEXTS} {of_next}", name).loss == pytest.approx(loss.iloc[-1], rel=1e-5)


@pytest.mark.parametrize("trained", ["", "model.lora=2"])
@pytest.mark.parametrize("kind", ["number", "labels", "binary"])
def test_numbers_labels_and_one_logit_have_the_metrics_of_the_run(kind, trained):
    settings = f"{TEXTS} {trained} " + {
        "number": "problem=regression data.label=new",
        "labels": "problem.targets=multilabel data.label=[new,long]",
        "binary": "problem.loss=binary data.label=long",
    }[kind]  # fmt: skip
    assembly = assembled(f"{settings} model.name=bert")
    run, rows = assembly.run(), rows_for_testing(assembly)
    predicted, end, name = run.predict(rows[["text"]]), run.metrics.iloc[-1], alone()
    table = scores("text-classification", name, rows.text)
    if kind == "number":
        errors = table.iloc[:, 0] - rows.new
        assert errors.abs().mean() == pytest.approx(end.mean_absolute_error, rel=1e-5)
        assert np.allclose(predicted.prediction, table.iloc[:, 0], atol=1e-5)
    else:
        assert sorted(table) == (["long", "new"] if kind == "labels" else ["1"])
        assert np.allclose(table, predicted[[f"probability_{each}" for each in table]], atol=1e-5)
    assert start_of(settings, name).loss == pytest.approx(end.loss, rel=1e-4)


def test_the_best_model_has_its_own_folder_which_shares_the_frozen_weights():
    assembly = assembled(f"{TEXTS} model.name=bert model.lora=2 rounds=4 problem.validation=0.3 local.lr=0.3")
    metrics, rows = assembly.run().metrics, rows_for_testing(assembly)
    assert Path("run/pretrained/model.safetensors").samefile("run/best_pretrained/model.safetensors")
    assert {file.stat().st_mode for file in Path("run/pretrained").iterdir()} == {
        Path("run/config.yaml").stat().st_mode
    }
    best = metrics.loss[metrics.val_accuracy.idxmax()]
    table = scores("text-classification", alone("best_pretrained"), rows.text)
    assert cross_entropy(table, rows.label) == pytest.approx(best, rel=1e-5) != metrics.loss.iloc[-1]


def test_a_trained_head_keeps_its_classes_in_another_order():
    model = tiny_model("bert")
    model.config.id2label, model.config.label2id = {0: "ROTTEN", 1: "FRESH"}, {"ROTTEN": 0, "FRESH": 1}
    model.save_pretrained("bert")
    assembly = assembled(f"{TEXTS} data.path=reviews.csv model.name=bert rounds=1")
    start, rows = assembly.run().metrics.loss.iloc[0], reviews().iloc[assembly.problem.test_x.rows]
    table = scores("text-classification", "bert", rows.text)
    assert start == pytest.approx(cross_entropy(table, rows.label.str.upper()), rel=1e-5)


def test_adapters_get_a_new_head_for_other_classes_and_a_given_length_wins():
    assembled(f"{TEXTS} model.name=bert model.lora=2 model.length=3").run()
    assembly = assembled(f"{TEXTS} data.label=long model.name={alone()} model.lora=2 model.length=5", "next")
    assembly.run()
    assert assembly.problem.test_x.read(torch.arange(6))[0]["input_ids"].shape[1] == 5
    assert sorted(scores("text-classification", "next/pretrained", ["good"])) == ["0", "1"]


def test_the_saved_length_is_only_a_default():
    assembled(f"{TEXTS} model.name=bert model.length=3").run()
    name = alone()
    for given, expected in (({}, 3), ({"length": 256}, 256)):
        settings = "".join(f" model.{key}={value}" for key, value in given.items())
        assert assembled(f"{TEXTS} model.name={name}{settings}", "next").problem.model.length == expected
        assert HuggingFace(str(name), **given).length == expected


def test_a_language_model_with_adapters_has_the_loss_of_the_run():
    import transformers as hf

    settings = f"{TEXTS} data.label=null problem.targets=sequence"
    assembly = assembled(f"{settings} model.name=gpt2 model.lora=2")
    loss, name = assembly.run().metrics.loss.iloc[-1], alone()
    pipeline = hf.pipeline("text-generation", name)
    batch = pipeline.tokenizer([f"{each}[END]" for each in rows_for_testing(assembly).text]).input_ids
    losses = [pipeline.model(torch.tensor([ids]), labels=torch.tensor([ids])).loss.item() for ids in batch]
    assert np.average(losses, weights=[len(ids) - 1 for ids in batch]) == pytest.approx(loss, rel=1e-5)
    assert start_of(settings, name).loss == pytest.approx(loss, rel=1e-5)


def photos(root):
    files = sorted(Path(root, "test").glob("*/*.png"))
    return [str(each) for each in files], [each.parent.name for each in files]


@pytest.mark.parametrize(
    ("settings", "size", "is_resized"),
    [
        ("model.name=dino", 12, False),
        ("model.name=dino model.lora=2 data.path=grey", 12, False),
        ("model.name=dino data.path=wide", 12, True),
        ("model.name=vit model.train=head data.path=wide data.size=12 data.lazy=true", 12, False),
        ("model.name=vit model.lora=2 model.size=8", 8, True),
        ("model.name=vit data.mean=0.1 data.std=0.7", 12, False),
        ("model.name=vit data.scaling=none", 12, False),
        ("model.name=vit data.scaling=all", 12, False),
        ("model.name=resnet", 12, False),
        ("model.name=resnet model.lora=2 data.path=grey", 12, False),
    ],
)
def test_images_have_the_loss_of_the_run(settings, size, is_resized):
    assembly = assembled(f"{IMAGES} {settings}")
    run, (files, labels) = assembly.run(), photos(assembly.problem.data.path)
    loss, predicted, name = run.metrics.loss.iloc[-1], run.predict(files), alone()
    assert json.loads(Path(name, "preprocessor_config.json").read_text())["size"] == {"height": size, "width": size}
    assert cross_entropy(predicted.rename(columns=lambda each: each[12:]), labels) == pytest.approx(loss, rel=1e-5)
    # The processor rounds resized images to bytes.
    table = scores("image-classification", name, files)
    assert cross_entropy(table, labels) == pytest.approx(loss, rel=2e-3 if is_resized else 1e-5)
    of_files = [word for word in settings.split() if word.startswith(("data.path", "data.size"))]
    assert start_of(" ".join([IMAGES, *of_files]), name).loss == pytest.approx(loss, rel=1e-5)


@pytest.mark.parametrize("trained", ["", "model.lora=2"])
def test_standardised_numbers_are_saved_in_the_unit_of_the_data(trained):
    files, _ = photos("photos")
    x, y = np.stack([np.array(Image.open(each)) for each in files]), 100 + 7.5 * np.arange(len(files))
    np.savez("ages.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    settings = f"data=npz data.path=ages.npz problem=regression problem.scale_targets=true {trained}"
    run = assembled(f"{settings} model.name=vit").run()
    end, predicted, name = run.metrics.iloc[-1], run.predict(x).prediction, alone()
    answers = scores("image-classification", name, files).iloc[:, 0]
    assert (answers - y).abs().mean() == pytest.approx(end.mean_absolute_error, rel=1e-5)
    assert np.allclose(answers, predicted, rtol=1e-5)
    assert start_of(settings, name).loss == pytest.approx(end.loss, rel=1e-5)


@pytest.mark.parametrize("trained", ["", "model.lora=2"])
@pytest.mark.parametrize("task", ["chat", "answers", "tags"])
def test_chats_answers_and_tags_are_those_of_predict(task, trained):
    import transformers as hf

    rows, start = text_tasks.rows(), {"chat": "llama", "answers": "gpt2", "tags": "bert"}[task]
    text_tasks.tiny_model(start).save_pretrained("bert")
    text_tasks.tokenizer(start).save_pretrained("bert")
    rows.to_json("rows.jsonl", orient="records", lines=True)
    columns = {"chat": "messages=messages", "answers": "prompt=prompt data.answer=answer"}
    settings = f"data=table data.path=rows.jsonl model.length=24 data.{columns.get(task, 'text=words data.tags=tags')}"
    run = assembled(f"{settings} model.name=bert {trained} optimizer=adamw local.lr=0.03 local.steps=8").run()
    predicted, name = run.predict(rows[:4]).prediction.tolist(), alone()
    if task == "tags":
        tagger = hf.pipeline("token-classification", name, ignore_labels=[])
        tokens = tagger([" ".join(each) for each in rows.words[:4]])
        answers = [[token["entity"] for token in each if not token["word"].startswith("##")] for each in tokens]
    else:
        prompts = [each[:-1] for each in rows.messages] if task == "chat" else [f"{each}\n" for each in rows.prompt]
        options = {"do_sample": False, "max_new_tokens": 24, "return_full_text": False}
        texts = hf.pipeline("text-generation", name)(prompts[:4], **options)
        answers = [each[0]["generated_text"].strip() for each in texts]
    assert answers == predicted
    assert start_of(settings, name).loss == pytest.approx(run.metrics.loss.iloc[-1], rel=1e-4)


def test_a_stored_run_keeps_the_size_of_its_images(tmp_path):
    def run(out, **more):
        if "resume" in more:  # as release 0.2.0 has left it, whose images had the size in config.json
            saved = json.loads((file := Path(out, "encoding.json")).read_text())
            del saved["model"]["image_size"]
            file.write_text(json.dumps(saved))
        Path("dino/preprocessor_config.json").write_text(json.dumps(CROPPING if "resume" in more else without_size))
        return assembled(f"{IMAGES} model.name=dino model.lora=2", out).run(**more)

    without_size = {key: each for key, each in CROPPING.items() if "size" not in key}
    whole = run("whole")
    predicted, resumed = whole.predict("photos"), interrupted(run, tmp_path / "stopped", lambda sim: sim.version == 1)
    assert hashes(resumed) == hashes(whole)
    assert fedsim.load("stopped").predict("photos").equals(predicted)
    settings = f"{IMAGES} model.lora=2 initial=stopped/model.safetensors"
    loss = start_of(settings, "dino").loss
    # A run from a stored model has other bits in its inputs, so only another such run has exactly this loss.
    assert loss == pytest.approx(whole.metrics.loss.iloc[-1], rel=1e-6)
    Path("next").rename("cropping")
    Path("dino/preprocessor_config.json").write_text(json.dumps(without_size))
    assert loss == start_of(settings.replace("stopped", "whole"), "dino").loss


@pytest.mark.parametrize("adapters", ["", "peft", "add_adapter"])
@pytest.mark.parametrize("found_in", ["collator", "function", "folder"])
def test_a_run_in_python_saves_its_tokenizer_and_classes(found_in, adapters):
    import peft
    import transformers as hf

    words, rows = tokenizer("bert"), reviews(12)
    model = (
        hf.AutoModelForSequenceClassification.from_pretrained("bert") if found_in == "folder" else tiny_model("bert")
    )
    collate = {
        "collator": hf.DataCollatorWithPadding(words),
        "function": lambda each: words.pad(each, return_tensors="pt"),
    }
    examples = [{**words(row.text), "label": int(row.label == "fresh")} for row in rows.itertuples()]
    data = fedsim.Dataset.from_examples(examples, examples, collate=collate.get(found_in), label_names=["bad", "good"])
    if adapters == "add_adapter":
        model.add_adapter(peft.LoraConfig(r=2, modules_to_save=["classifier"]))
    problem = fedsim.Classification(data, with_adapters(model, "bert") if adapters == "peft" else model)
    run = fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, out="run")
    table, labels = (
        scores("text-classification", alone(), rows.text),
        rows.label.map({"fresh": "good", "rotten": "bad"}),
    )
    assert cross_entropy(table, labels) == pytest.approx(run.metrics.loss.iloc[-1], rel=1e-5)
    assert model.config.id2label[0] == "LABEL_0"  # the user's model is not changed


@pytest.mark.parametrize("given_as", ["bytes", "pixels", "processor"])
def test_a_run_in_python_saves_its_image_processor_and_running_statistics(given_as):
    import peft
    import transformers as hf

    files, labels = photos("photos")
    images, processor = np.stack([np.array(Image.open(each)) for each in files]), hf.AutoImageProcessor
    if given_as == "processor":
        processor, examples = processor.from_pretrained("dino"), list(zip(images, labels, strict=True))
        data = fedsim.Dataset.from_examples(
            examples, examples, collate=lambda some: dict(processor([x for x, _ in some], return_tensors="pt")),
            labels=[labels, labels],
        )  # fmt: skip
    else:
        x, scaling = (images, "images") if given_as == "bytes" else (images / np.float32(255), "none")
        data = fedsim.Dataset.from_arrays(x, labels, x, labels, scaling=scaling)
    model = hf.ResNetForImageClassification.from_pretrained("resnet", num_labels=3, ignore_mismatched_sizes=True)
    model = peft.get_peft_model(
        model, peft.LoraConfig(r=2, target_modules=["convolution"], modules_to_save=["classifier"])
    )
    problem = fedsim.Classification(data, model)
    run = fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, out="run")
    table = scores("image-classification", alone(), files)
    assert cross_entropy(table, labels) == pytest.approx(run.metrics.loss.iloc[-1], rel=1e-5)


def test_a_folder_that_cannot_give_the_metrics_gets_a_warning(caplog):
    assembled(f"{TEXTS} model.name=bert problem.private=head problem.client_test=0.3").run()
    assert caplog.text.count("initial values of what clients keep") == 1
    TwoClients("resnet").run(tiny_model("resnet"), out="standardised")
    assert "pretrained has no image processor" in caplog.text
