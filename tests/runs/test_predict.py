"""A run predicts new examples as it has evaluated its test examples."""

from __future__ import annotations

import io
import os
import pickle
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from support.own_data import leaf
from support.pretrained import reviews, save_inputs
from support.releases import unpacked
from torch import nn

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.data import Dataset, Iid, NpzFile
from fedsim.data.packaged import BreastCancer
from fedsim.data.packaged.reading import read_csv
from fedsim.data.partitions import Natural
from fedsim.data.preprocessing.arrays import fixed_split
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg

TABLE = "data=table data.path=rows data.scaling=features data.features=[age,colour,weight]"
NAMES = np.array(["007", "=1+1", "NA"])


def rows(count: int, seed: int) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    age, colour = rng.normal(50, 10, count), rng.choice(["blue", "red"], count)
    columns = {"age": age, "colour": colour, "weight": rng.normal(5000, 900, count)}
    labels = {"label": NAMES[(age > 50).astype(int) + (colour == "red")], "old": age > 50, "red": colour == "red"}
    return pd.DataFrame(columns | labels | {"site": rng.choice(["east", "west"], count)}).astype(
        {"old": int, "red": int}
    )


TRAIN, TEST = rows(80, 0), rows(30, 1)


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("rows").mkdir()
    TRAIN.to_csv("rows/train.csv", index=False)
    TEST.to_csv("rows/test.csv", index=False)


def trained(settings: str, out: str = "run") -> fedsim.Run:
    assert main(["run", "clients=2", "cohort=2", "rounds=2", "partition=iid", *settings.split(), f"out={out}"]) == 0
    return fedsim.load(out)


def simulated(data: Any, model: Any, out: str | None = None, **options: Any) -> fedsim.Run:
    problem = fedsim.Classification(data, model, Iid(), **options)
    return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, out=out)


def check_classes(predicted: pd.DataFrame, labels: Any, metrics: Any) -> None:
    """Compute accuracy and cross-entropy of predictions, and compare them with those that a run reports."""
    right = [predicted[f"probability_{label}"].iloc[at] for at, label in enumerate(labels)]
    assert -np.log(right).mean() == pytest.approx(metrics["loss"], rel=1e-5)
    assert (predicted["prediction"].to_numpy() == np.asarray(labels)).mean() == pytest.approx(metrics["accuracy"])


@pytest.mark.parametrize(
    "settings",
    ["model.batch_norm=true", "strategy=fedbuff strategy.buffer_size=2", "data.label=old problem.loss=binary"],
)
def test_rows_in_any_order_give_the_reported_metrics_without_the_data(settings: str) -> None:
    run = trained(f"{TABLE} {settings}")
    shutil.rmtree("rows")
    TEST[["weight", "colour", "age"]].to_csv("new.csv", sep=";", index=False)
    labels = TEST["old" if "old" in settings else "label"]
    check_classes(run.predict("new.csv"), labels, run.summary["metrics"])
    check_classes(run.predict(TEST, best=True), labels, run.summary["best"]["metrics"])
    assert run.predict(TEST.iloc[7:9]).index.tolist() == [7, 8]
    np.testing.assert_allclose(run.predict(dict(TEST.iloc[3])).iloc[0, -1], run.predict(TEST).iloc[3, -1], rtol=1e-5)
    assert repr(run).startswith("<Run fed")


def test_numbers_and_several_labels() -> None:
    run = trained(
        "data=table data.path=rows data.scaling=features data.features=[age] data.label=old problem=regression"
    )
    error = (run.predict(TEST)["prediction"] - TEST["old"]).abs().mean()
    assert error == pytest.approx(run.summary["metrics"]["mean_absolute_error"], rel=1e-5)
    run = trained(f"{TABLE} data.label=[old,red] problem.targets=multilabel", "labels")
    predicted = run.predict(TEST)
    yes, right = predicted[["probability_old", "probability_red"]].to_numpy(), TEST[["old", "red"]].to_numpy()
    assert -np.log(np.where(right, yes, 1 - yes)).mean() == pytest.approx(run.summary["metrics"]["loss"], rel=1e-5)
    assert np.array_equal(predicted[["prediction_old", "prediction_red"]], yes > 0.5)


def test_the_convex_classifier() -> None:
    run = trained(f"{TABLE} data.label=old problem=logistic")
    assert (run.predict(TEST)["prediction"] == TEST["old"]).mean() == pytest.approx(run.summary["metrics"]["accuracy"])


def test_the_command_keeps_text_as_text_and_files_of_the_user(capsys: pytest.CaptureFixture[str]) -> None:
    exact = trained(f"{TABLE} local.epochs=20").predict(TEST)
    capsys.readouterr()
    assert main(["predict", "run", "rows/test.csv"]) == 0
    printed = pd.read_csv(io.StringIO(capsys.readouterr().out), dtype={"prediction": str}, keep_default_na=False)
    assert set(printed["prediction"]) == {"007", "'=1+1", "NA"}
    assert main(["predict", "run", "rows", "--out", "new.parquet"]) == 0
    written = pd.read_parquet("new.parquet")
    assert written.pop("file").tolist() == ["rows/test.csv"] * 30 + ["rows/train.csv"] * 80
    pd.testing.assert_frame_equal(written[:30], exact)
    for words, message in {
        "run rows/test.csv --out rows/train.csv": "exists, and is not as fedsim has written it",
        "run rows/test.csv --client 0": "checkpoint.own_models=true",
        "run nowhere.csv": "no such file or folder",
        "rows rows/test.csv": "is no run directory",
    }.items():
        assert main(["predict", *words.split()]) == 2
        assert message in capsys.readouterr().err
    Path("run/encoding.json").write_text('{"data": 3, "model": {"batch": 0}}')
    assert main(["predict", "run", "rows/test.csv"]) == 2


def test_personal_models_are_chosen_by_client() -> None:
    personal = "problem.private=head problem.client_test=0.2 checkpoint.own_models=true"
    run = trained(f"{TABLE} data.client=site partition=natural model.hidden=4 {personal}")
    with pytest.raises(ConfigError, match="each client has a personalized model"):
        run.predict(TEST)
    with pytest.raises(ConfigError, match="--client=north: must be one of"):
        run.predict(TEST, client="north")
    west = run.clients["natural_client"].tolist().index("west")
    assert run.predict(TEST, client="west").equals(run.predict(TEST, client=west))
    assert not run.predict(TEST, client="west").equals(run.predict(TEST, client="east"))


@pytest.mark.parametrize("names", [range(6), [f"{each:02}" for each in range(6)], range(100, 106)])
def test_a_name_that_is_a_number_never_gets_the_model_of_another_client(names: Any) -> None:
    table = TRAIN.assign(site=np.resize(list(names), len(TRAIN)))
    problem = fedsim.Classification(Dataset.from_frame(table, "label", client="site"), Logistic(), Natural())
    saved = fedsim.CheckpointSchedule(own_models=True)
    own = FedAvg(fedsim.LocalSGD(keep_model=True))
    fedsim.simulate(own, problem, stop=fedsim.Stop(rounds=1), clients=3, cohort=3, out="run", checkpoint=saved)
    run = fedsim.load("run")
    drawn = [int(each) for each in run.clients["natural_client"]]
    assert drawn != [0, 1, 2]
    for name in map(int, names):
        if name in drawn:
            shutil.copy(f"run/own_models/{drawn.index(name)}.safetensors", "run/model.safetensors")
            assert run.predict(TEST, client=name).equals(fedsim.load("run").predict(TEST))
        else:
            with pytest.raises(ConfigError, match="was not in the run"):
                run.predict(TEST, client=name)
    if min(drawn) >= 100:  # an id that is no name is still taken
        assert run.predict(TEST, client=1).equals(run.predict(TEST, client=drawn[1]))


def test_initial_reuses_the_encoding(caplog: pytest.LogCaptureFixture) -> None:
    first = trained(TABLE)
    TEST[TEST["colour"] == "red"].assign(age=TEST["age"] + 9).to_csv("rows/train.csv", index=False)
    other_order = "data=table data.path=rows data.features=[weight,age,colour] initial=run/model.safetensors"
    assert trained(other_order, "next").metrics["loss"].iloc[0] == pytest.approx(first.summary["metrics"]["loss"])
    assert "has no effect" not in caplog.text
    trained(f"{other_order} data.scaling=all", "scaled")
    assert "data.scaling=all: has no effect" in Path("scaled/run.log").read_text()
    np.savez("other.npz", x=np.zeros((30, 4)), y=np.repeat(["a", "b", "c"], 10))
    trained("data=npz data.path=other.npz initial=run/model.safetensors", "other")
    assert "the data do not fit the encoding of its run" in caplog.text


MISFITS = {
    "a column": lambda frame: frame.rename(columns={"age": "years"}),
    "a class": lambda frame: frame.replace({"label": {"007": "zero"}}),
}


@pytest.mark.parametrize("renamed", MISFITS)
@pytest.mark.parametrize("command", ["run", "check", "run -m hydra/launcher=basic"])
def test_a_model_is_not_evaluated_on_data_that_misfit_its_encoding(renamed: str, command: str, capsys) -> None:
    trained(TABLE)
    for name, frame in (("train", TRAIN), ("test", TEST)):
        MISFITS[renamed](frame).to_csv(f"rows/{name}.csv", index=False)
    words = "data=table data.path=rows data.exclude=[old,red,site] clients=2 partition=iid rounds=0 out=tested"
    capsys.readouterr()
    assert main([*command.split(), *words.split(), "initial=run/model.safetensors"]) == 2
    assert "rounds=0 would evaluate it on inputs or classes with other meanings" in capsys.readouterr().err
    assert not list(Path().glob("tested/**/metrics.*"))
    shutil.copy("run/model.safetensors", "alone.safetensors")  # the remedy
    assert main([*command.split(), *words.split(), "initial=alone.safetensors"]) == 0


PIXELS = np.random.default_rng(0).integers(0, 256, (20, 5, 6, 3), dtype=np.uint8)


@pytest.mark.parametrize("settings", ["data.size=4", "data.lazy=true", "data.scaling=none local.lr=1e-7"])
def test_images(settings: str) -> None:
    for at, pixels in enumerate(PIXELS):
        path = Path("pets", "train" if at < 12 else "test", ("cat", "dog")[at % 2], f"{at}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        (Image.fromarray(pixels) if at else Image.fromarray(pixels[..., 0].astype(np.uint16) * 99)).save(path)
    run = trained(f"data=image_folder data.path=pets model=logistic local.lr=0.01 {settings}")
    shutil.rmtree("pets/train")
    predicted = run.predict("pets/test")
    check_classes(predicted, [Path(each).parent.name for each in predicted["file"]], run.summary["metrics"])
    for same in (
        "pets/test/cat/12.png",
        [Image.fromarray(PIXELS[12])],
        *([] if "size" in settings else [PIXELS[12:13], PIXELS[12]]),
    ):
        assert run.predict(same)["probability_cat"][0] == pytest.approx(predicted["probability_cat"][0], rel=1e-5)
    assert len(run.predict(Image.new("L", (50, 20)))) == 1


@pytest.mark.parametrize("x", [PIXELS[..., 0], PIXELS / 255, PIXELS.reshape(20, -1)], ids=["grey", "floats", "rows"])
def test_arrays(x: np.ndarray) -> None:
    y = np.arange(20) % 2
    np.savez("a.npz", x_train=x[:12], y_train=y[:12], x_test=x[12:], y_test=y[12:])
    np.save("new.npy", x[12:])
    run = trained("data=npz data.path=a.npz model=logistic local.lr=0.01")
    for inputs in ("a.npz", "new.npy", x[12:], list(zip(x[12:], y[12:], strict=True))):
        check_classes(run.predict(inputs), y[12:], run.summary["metrics"])
    with pytest.raises(ConfigError, match="an example has shape"):
        run.predict(x[:, :2])


def test_texts_of_leaf() -> None:
    texts, labels = ["ab c", "cab", "b", "a cc"], [0, 1, 1, 0]
    leaf(Path("leaf"), {"anna": (texts, labels), "ben": (texts, labels)})
    run = trained("data=leaf data.path=leaf data.length=3 model=logistic")
    check_classes(run.predict(texts), labels, run.summary["metrics"])


def test_public_tables_take_raw_values() -> None:
    table = read_csv("breast_cancer", "datasets/data/breast_cancer.csv", (569, 31), skip=1)
    x, y = table[:, :30], table[:, 30].astype(int)
    run, test = simulated(BreastCancer(), Logistic()), fixed_split(y)[1]
    check_classes(run.predict(x[test]), y[test], run.summary["metrics"])


def test_own_modules_are_remembered_or_passed_again() -> None:
    def make() -> nn.Module:
        return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 3))

    data = Dataset.from_frame(TRAIN, "label", TEST, features=["age", "colour", "weight"], scaling="features")
    in_memory = simulated(data, make)
    check_classes(in_memory.predict(TEST), TEST["label"], in_memory.summary["metrics"])
    assert pickle.loads(pickle.dumps(in_memory)).summary == in_memory.summary
    simulated(data, make(), "run")
    run = fedsim.load("run")
    with pytest.raises(ConfigError, match="pass such a module again"):
        run.predict(TEST)
    with pytest.raises(ConfigError, match="size mismatch"):
        run.predict(TEST, module=nn.Sequential(nn.Linear(4, 6)))
    check_classes(run.predict(TEST, module=make), TEST["label"], run.summary["metrics"])


def test_lazy_examples_of_different_lengths() -> None:
    class Bag(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.words = nn.EmbeddingBag(9, 2, padding_idx=0)

        def forward(self, tokens: torch.Tensor) -> torch.Tensor:
            return self.words(tokens)

    examples = [{"tokens": [1 + at % 8] * (1 + at % 3), "label": at % 2} for at in range(20)]
    run = simulated(Dataset.from_examples(examples, examples[:7]), Bag)
    for inputs in (examples[:7], [each["tokens"] for each in examples[:7]]):
        check_classes(run.predict(inputs), np.arange(7) % 2, run.summary["metrics"])


def test_code_of_a_stranger_needs_trust(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    code = "import pathlib, torch\npathlib.Path('imported').touch()\ndef make():\n    return torch.nn.Linear(4, 3)\n"
    Path("named_by_a_run.py").write_text(code)
    Path("conf/model").mkdir(parents=True)
    Path("conf/model/mine.yaml").write_text("_target_: named_by_a_run.make\n")
    run = trained(f"{TABLE} model=mine")
    check_classes(run.predict(TEST), TEST["label"], run.summary["metrics"])
    del sys.modules["named_by_a_run"]
    Path("imported").unlink()
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("another user").absolute()))
    assert main(["predict", "run", "rows/test.csv"]) == 2
    assert "add --trust" in capsys.readouterr().err
    config = Path("run/config.yaml").read_text()
    for target in ("fedsim.problems.models.Dataset", "fedsim.problems.models.torch.load", "fedsim.data.files.npz.Path"):
        Path("run/config.yaml").write_text(config.replace("named_by_a_run.make", target))
        assert main(["predict", "run", "rows/test.csv"]) == 2
        assert "add --trust" in capsys.readouterr().err
    assert not Path("imported").exists()
    Path("run/config.yaml").write_text(config)
    assert main(["predict", "run", "rows/test.csv", "--trust"]) == 0
    del sys.modules["named_by_a_run"]


def test_a_run_is_resumed_with_the_encoding_that_it_began_with() -> None:
    def stop(sim: Any) -> None:
        if sim.round:
            os.kill(os.getpid(), signal.SIGTERM)

    def simulate(out: str, **more: Any) -> fedsim.Run:
        problem = fedsim.Classification(NpzFile("b.npz", "features"), Logistic(), Iid())
        options = {"stop": fedsim.Stop(rounds=3), "clients": 2, "cohort": 2, "initial": "run/model.safetensors"}
        return fedsim.simulate(FedAvg(), problem, out=out, **options, **more)

    x, y = PIXELS[:, 0, 0] / 9, np.arange(20) % 2
    np.savez("b.npz", x=2 * x, y=y)
    simulated(Dataset.from_arrays(x, y, scaling="features"), Logistic(), "run")
    whole = simulate("whole")
    with pytest.raises(KeyboardInterrupt):
        simulate("stopped", observer=stop)
    Path("run/encoding.json").unlink()
    assert simulate("stopped", resume=True).manifest["model_sha256"] == whole.manifest["model_sha256"]


def test_runs_of_an_earlier_release_fit_the_encoding_again() -> None:
    release = unpacked("0.1.0")
    table = pd.read_csv(release / "table.csv")
    test = table.iloc[fixed_split(table["label"].to_numpy())[1]]
    run = fedsim.load(release / "complete/table")
    with pytest.raises(ConfigError, match="pass its training data by --data"):
        run.predict(test)
    table.assign(a=table["a"] + 1).to_csv("table.csv", index=False)
    with pytest.raises(ConfigError, match="trained on other data"):
        run.predict(test)
    check_classes(run.predict(test, data=release / "table.csv"), test["label"], run.summary["metrics"])
    with pytest.raises(ConfigError, match="has no model that predicts"):
        fedsim.load(release / "complete/fedadam").predict(test)


def test_pretrained_models(tmp_path: Path) -> None:
    save_inputs(tmp_path)
    test = reviews().iloc[fixed_split(np.arange(60) % 2)[1]]
    Path("texts.txt").write_text("\n".join(test["text"]))
    texts = "data=table data.path=reviews.csv data.text=text model=huggingface model.name=bert"
    head, lora = trained(f"{texts} model.train=head", "head"), trained(f"{texts} model.lora=2", "lora")
    for run in (head, lora):
        for inputs in (test, test["text"], "texts.txt"):
            check_classes(run.predict(inputs), test["label"], run.summary["metrics"])
    Path("bert").rename("moved")
    check_classes(head.predict(test, best=True), test["label"], head.summary["best"]["metrics"])
    check_classes(lora.predict(test, module="moved"), test["label"], lora.summary["metrics"])
    Path("resnet/preprocessor_config.json").write_text('{"image_mean": [0.9, 0.9, 0.9], "image_std": [0.1, 0.1, 0.1]}')
    run = trained("data=npz data.path=images.npz model=huggingface model.name=resnet model.size=8", "images")
    check_classes(run.predict("images.npz"), np.arange(45) % 3, run.summary["metrics"])
