"""A private run fits its preprocessing on a test file or a held-out site, and not on the rows that clients train on."""

import json

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from support.stored_runs import stop
from torch import nn

import fedsim
from fedsim import Dataset
from fedsim.data.files import ImageFolder, Leaf, TableFile
from fedsim.data.partitions import Iid, Natural
from fedsim.problems.models import Logistic
from fedsim.runs.grouping.compared_settings import settings_of
from fedsim.runs.preparation import prepare
from fedsim.strategies.fedavg import FedAvg


def patients():
    random, row = np.random.default_rng(0), np.arange(120)
    columns = {"age": random.integers(20, 90, 120), "chol": random.normal(220, 40, 120).round()}
    columns |= {"diagnosis": np.where(row % 2, "flu", "cold"), "site": np.array(["a", "b", "c"])[row // 40]}
    return pd.DataFrame(columns | {"label": (row % 4 == 0).astype(int)})


FRAME = patients()
PUBLIC = FRAME[80:]


def neighbour():
    other = FRAME.astype({"age": float})
    other.loc[5, ["age", "chol", "diagnosis", "label"]] = np.nan, 400, "porphyria", 1
    return other


def simulate(problem, rounds=1, is_private=True, **more):
    more |= {"privacy": fedsim.ExampleNoise()} if is_private else {}
    strategy = FedAvg(fedsim.LocalSGD(batch_size=8, steps=2))
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds), clients=2, cohort=2, **more)


def encoding_of(run):
    return json.loads((run.path / "encoding.json").read_text())["data"]


def of_frames(frame, _, **settings):
    return Dataset.from_frame(frame[:80], test=frame[80:], client="site", fill="median", **settings)


def of_files(frame, folder, **settings):
    frame[:80].to_csv(folder / "train.csv", index=False)
    frame[80:].to_csv(folder / "test.csv", index=False)
    return TableFile(str(folder), client="site", fill="median", **settings)


def held_out(frame, _, **settings):
    return Dataset.from_frame(frame, client="site", fill="median", hold_out="c", folds=4, **settings)


def classification(data, **settings):
    return fedsim.Classification(data, Logistic(), Natural(), validation=0, **settings)


@pytest.mark.parametrize("source", [of_frames, of_files, held_out])
def test_the_encoding_is_that_of_the_public_rows(tmp_path, source):
    runs = [
        simulate(classification(source(frame, tmp_path), class_weights="balanced"), out=tmp_path / "runs" / name)
        for name, frame in (("first", FRAME), ("second", neighbour()))
    ]
    encoding = encoding_of(runs[1])
    assert encoding == encoding_of(runs[0])
    assert runs[1].guarantee.not_covered == ()
    age, chol, diagnosis = encoding["inputs"]["columns"]
    assert (age["fill"], chol["fill"]) == (PUBLIC.age.median(), PUBLIC.chol.median())
    assert diagnosis["categories"] == ["cold", "flu"]
    moments = [(PUBLIC[each].mean(), PUBLIC[each].std(ddof=0)) for each in ("age", "chol")]
    np.testing.assert_allclose(encoding["moments"], [*moments, (0.5, 0.5), (0.5, 0.5)])
    assert encoding["class_weights"] == pytest.approx([40 / 60, 40 / 20])


def test_what_the_public_rows_lack(tmp_path):
    frame = FRAME.assign(chol=FRAME.chol.where(FRAME.site != "c") / 200)
    frame = frame.assign(label=FRAME.label.where(FRAME.index > 5, 2))
    problem = classification(held_out(frame, tmp_path), class_weights="balanced")
    simulate(problem)
    encoding = problem.encoding
    assert (encoding.inputs["columns"][1]["fill"], encoding.moments[1], encoding.class_weights[2]) == (0, (0, 1), 1)


def test_the_scale_of_targets_and_the_intervals():
    data = Dataset.from_frame(FRAME[:80], "chol", FRAME[80:], features=["age"], targets="numbers")
    problem = fedsim.Regression(data, Logistic(), Iid())
    assert simulate(problem).guarantee.not_covered == ()
    np.testing.assert_allclose(problem.encoding.target_moments, [(PUBLIC.chol.mean(), PUBLIC.chol.std(ddof=0))])

    def survival(test):
        data = Dataset.from_frame(FRAME[:80], test=test, features=["age"], duration="chol", event="label")
        return fedsim.Regression(data, Logistic(), Iid(), loss="discrete_hazard", intervals=2)

    problem = survival(PUBLIC)
    assert simulate(problem).guarantee.not_covered == ()
    assert problem.encoding.intervals == tuple(np.sort(PUBLIC.chol[PUBLIC.label == 1])[[4, 9]])
    with pytest.raises(fedsim.ConfigError, match=r"none has the event; give problem.intervals"):
        simulate(survival(PUBLIC.assign(label=0)))


PIXELS = np.random.default_rng(0).integers(0, 256, (40, 16), dtype=np.uint8)
LABELS = np.arange(40) % 2


def arrays(x, **options):
    return Dataset.from_arrays(x[:30], LABELS[:30], x[30:], LABELS[30:], **options)


def image_folder(folder, lazy):
    for at, image in enumerate(PIXELS):
        (part := folder / ("train" if at < 30 else "test") / str(at % 2)).mkdir(parents=True, exist_ok=True)
        Image.fromarray(image.reshape(4, 4)).save(part / f"{at}.png")
    return ImageFolder(str(folder), lazy=lazy)


def rows_of_pixels(_):
    frame = pd.DataFrame(PIXELS).assign(label=LABELS)
    return Dataset.from_frame(frame[:30], test=frame[30:], shape=[4, 4])


@pytest.mark.parametrize(
    "source",
    [
        lambda _: arrays(PIXELS),
        lambda _: arrays(PIXELS, shape=[4, 4]),
        lambda _: arrays(PIXELS / 255, scaling="all"),
        lambda folder: image_folder(folder, lazy=False),
        lambda folder: image_folder(folder, lazy=True),
        rows_of_pixels,
    ],
    ids=["bytes", "images", "all", "folder", "lazy", "table"],
)
def test_arrays_and_images_are_scaled_by_the_test_examples(tmp_path, source):
    problem = fedsim.Classification(source(tmp_path), Logistic(), Iid(), validation=0)
    assert simulate(problem).guarantee.not_covered == ()
    test = PIXELS[30:] / 255
    np.testing.assert_allclose(problem.encoding.moments, [(test.mean(), test.std())])
    x = torch.cat([problem.examples(client)[0] for client in range(2)])
    assert x.mean() == pytest.approx((PIXELS[:30].mean() / 255 - test.mean()) / test.std(), abs=1e-5)


def test_the_characters_are_those_of_the_test_texts(tmp_path):
    for part, texts in (("train", ["ab", "a€"] * 10), ("test", ["ab", "ba"])):
        content = {
            "users": ["u"],
            "num_samples": [len(texts)],
            "user_data": {"u": {"x": texts, "y": [0, 1] * (len(texts) // 2)}},
        }
        (tmp_path / part).mkdir()
        (tmp_path / part / "all.json").write_text(json.dumps(content))
    module = nn.Sequential(nn.Embedding(3, 2), nn.Flatten(), nn.Linear(4, 2))
    simulate(problem := fedsim.Classification(Leaf(str(tmp_path)), module, Iid()))
    assert problem.encoding.inputs["characters"] == [" ", "a", "b"]
    assert problem.train_x[:2].tolist() == [[1, 2], [1, 0]]


def test_a_random_split_gives_no_public_rows():
    data = Dataset.from_frame(FRAME, client="site", fill="median", folds=3)
    pooled = simulate(classification(data, class_weights="balanced")).guarantee.not_covered
    assert pooled == ("pooled scaling", "pooled categories", "pooled fill values", "pooled class weights")


@pytest.mark.parametrize("public", [None, PUBLIC], ids=["random split", "test set"])
def test_a_run_advises_to_publish_its_encoding_only_if_it_has_no_training_row(public, tmp_path, caplog):
    data = Dataset.from_frame(neighbour()[:80], test=public, client="site", fill="median")
    simulate(classification(data), out=tmp_path)
    leaks = "porphyria" in (tmp_path / "encoding.json").read_text()
    assert leaks == (public is None)
    assert ("publish only model.safetensors and encoding.json" in caplog.text) == (not leaks)
    assert ("publish none of these files" in caplog.text) == leaks


def test_a_changed_copy_of_a_data_set_is_not_made_again():
    data = of_frames(FRAME, None)
    problem = classification(fedsim.Dataset(**vars(data.described()) | {"train_x": data.train_x * 0}))
    assert "pooled categories" in simulate(problem).guarantee.not_covered
    assert not problem.train_x.any()


def test_runs_with_and_without_privacy_have_the_same_data(tmp_path):
    source, folder = of_files(FRAME, tmp_path), tmp_path / "runs"
    plain = simulate(classification(source), is_private=False, out=folder / "plain")
    private = simulate(classification(source), out=folder / "private")
    continued = simulate(classification(source), initial=private.path / "model.safetensors", out=folder / "continued")
    assert encoding_of(plain)["moments"][0][0] == pytest.approx(FRAME.age[:80].mean())
    assert len({run.manifest["data_sha256"] for run in (plain, private)}) == 2
    assert len({settings_of(run).values["data_sha256"] for run in (plain, private, continued)}) == 1
    assert (continued.guarantee.earlier_runs, continued.guarantee.not_covered) == (1, ())


@pytest.mark.parametrize("is_public", [True, False])
def test_a_stopped_run_keeps_the_rows_on_which_it_has_fitted(tmp_path, monkeypatch, is_public):
    def problem():
        return classification(of_frames(FRAME, None), class_weights="balanced")

    with monkeypatch.context() as patch:
        patch.setattr(prepare, "is_private", lambda *_: is_public)
        expected = simulate(problem(), rounds=6)
        with pytest.raises(KeyboardInterrupt):
            simulate(problem(), rounds=6, out=tmp_path, observer=stop)
    resumed = simulate(problem(), rounds=6, out=tmp_path, resume=True)
    torch.testing.assert_close(resumed.model, expected.model, rtol=0, atol=0)
    assert bool(resumed.guarantee.not_covered) != is_public


@pytest.mark.parametrize(
    ("private", "public"),
    [(FRAME.chol, np.nan), (FRAME.chol, 0), (pd.date_range("2024-01-01", periods=120), np.nan)],
    ids=["lacking", "constant", "dates"],
)
def test_a_large_column_that_the_public_rows_lack_is_rejected(private, public, tmp_path):
    def problem(**settings):
        return fedsim.Classification(TableFile(str(tmp_path), fill="median", **settings), Logistic(), Iid())

    FRAME.assign(chol=private)[:80].to_csv(tmp_path / "train.csv", index=False)
    PUBLIC.assign(chol=public).to_csv(tmp_path / "test.csv", index=False)
    with pytest.raises(fedsim.ConfigError, match=r"cannot scale chol, .* 'data.exclude=\[site,chol\]'"):
        simulate(problem(exclude="site"))
    simulate(problem(exclude=["site", "chol"]), 0)
    simulate(problem(), 0, is_private=False)


@pytest.mark.parametrize("column", [2024, np.arange(120) // 40 + 1, np.where(np.arange(120) == 3, 9, 0)])
def test_a_column_that_needs_no_scale_may_be_constant_in_the_public_rows(column, tmp_path):
    assert not simulate(classification(held_out(FRAME.assign(more=column), tmp_path)), 0).guarantee.not_covered
