"""Where examples come from: the embedded images, users' files, and what is refused."""

from __future__ import annotations

import gzip
import pickle
import runpy
import struct
from importlib import resources
from pathlib import Path

import numpy as np
import pytest
import torch
from support import ROOT

import fedsim
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Dirichlet, Iid, LabelTable, NpzFile, Sampled
from fedsim.data.images import EMBEDDED_MEAN, EMBEDDED_STD, Embedded
from fedsim.data.partitions import Natural, Size

SCRIPT = ROOT / "experiments" / "embedded_data.py"
ORIGINAL = Path("/usr/share/datasets/fashion-mnist")


@pytest.fixture(scope="module")
def embedded() -> Dataset:
    return Embedded().load()


def arrays(**changes: object) -> dict[str, object]:
    """Six training and three test examples of two features in three classes."""
    made: dict[str, object] = {
        "x_train": np.arange(12.0).reshape(6, 2),
        "y_train": np.array([0, 1, 2, 0, 1, 2]),
        "x_test": np.ones((3, 2)),
        "y_test": np.array([2, 1, 0]),
    }
    return {name: value for name, value in {**made, **changes}.items() if value is not None}


def npz(folder: Path, **changes: object) -> str:
    path = folder / "own.npz"
    np.savez(path, **arrays(**changes))  # type: ignore[arg-type]
    return str(path)


def one_line(error: pytest.ExceptionInfo[ConfigError]) -> str:
    text = str(error.value)
    assert "\n" not in text
    return text


def test_embedded_shapes_and_balance(embedded: Dataset) -> None:
    assert embedded.train_x.shape == (6000, 1, 28, 28)
    assert embedded.test_x.shape == (1000, 1, 28, 28)
    assert embedded.train_x.dtype == torch.float32
    assert embedded.train_y.dtype == torch.int64
    assert embedded.train_y.bincount().tolist() == [600] * 10
    assert embedded.test_y.bincount().tolist() == [100] * 10
    assert embedded.shape == (1, 28, 28)


def test_embedded_is_standardised_by_the_train_images(embedded: Dataset) -> None:
    with resources.files("fedsim.data.embedded").joinpath("fashion_mnist.npz").open("rb") as file:
        images = np.load(file)["x_train"]
    assert images.mean() / 255 == pytest.approx(EMBEDDED_MEAN, abs=1e-10)
    assert images.std() / 255 == pytest.approx(EMBEDDED_STD, abs=1e-10)
    expected = (images[17] / 255 - EMBEDDED_MEAN) / EMBEDDED_STD
    np.testing.assert_allclose(embedded.train_x[17, 0], expected, atol=1e-6)


def test_embedded_notice_travels_with_the_images() -> None:
    notice = resources.files("fedsim.data.embedded").joinpath("NOTICE").read_text()
    assert "2017 Zalando SE" in notice
    assert "WITHOUT WARRANTY OF ANY KIND" in notice


def write_idx(path: Path, array: np.ndarray) -> None:
    header = b"\0\0\x08" + bytes([array.ndim]) + struct.pack(f">{array.ndim}I", *array.shape)
    path.write_bytes(gzip.compress(header + array.tobytes()))


def test_script_reads_idx_and_takes_the_first_of_each_class(tmp_path: Path) -> None:
    script = runpy.run_path(str(SCRIPT))
    labels = np.array([1, 0, 1, 1, 0, 0, 0], dtype=np.uint8)
    images = np.arange(7 * 6, dtype=np.uint8).reshape(7, 2, 3)
    write_idx(tmp_path / "train-images-idx3-ubyte.gz", images)
    write_idx(tmp_path / "train-labels-idx1-ubyte.gz", labels)
    x, y = script["subset"](tmp_path, "train", 2)
    np.testing.assert_array_equal(x, images[[0, 1, 2, 4]])
    np.testing.assert_array_equal(y, [1, 0, 1, 0])


@pytest.mark.skipif(
    not ORIGINAL.is_dir(), reason="the files are missing; on Debian, `apt-get install dataset-fashion-mnist`"
)
def test_embedded_file_is_what_the_script_makes() -> None:
    script = runpy.run_path(str(SCRIPT))
    with resources.files("fedsim.data.embedded").joinpath("fashion_mnist.npz").open("rb") as file:
        held = dict(np.load(file))
    for part, source, count in (("train", "train", 600), ("test", "t10k", 100)):
        images, labels = script["subset"](ORIGINAL, source, count)
        np.testing.assert_array_equal(held[f"x_{part}"], images)
        np.testing.assert_array_equal(held[f"y_{part}"], labels)


def test_npz_numbers_are_used_as_they_stand(tmp_path: Path) -> None:
    data = NpzFile(npz(tmp_path, y_train=np.array([0.0, 1, 2, 0, 1, 2]))).load()
    assert data.classes == 3
    assert data.train_x.tolist() == np.arange(12.0).reshape(6, 2).tolist()
    assert data.train_y.tolist() == [0, 1, 2, 0, 1, 2]
    assert data.test_y.tolist() == [2, 1, 0]


def test_npz_bytes_are_images(tmp_path: Path) -> None:
    train = np.random.default_rng(0).integers(0, 256, (6, 4, 5), dtype=np.uint8)
    test = np.full((3, 4, 5), 255, dtype=np.uint8)
    data = NpzFile(npz(tmp_path, x_train=train, x_test=test)).load()
    scaled = train / 255
    assert data.shape == (1, 4, 5)
    np.testing.assert_allclose(data.train_x[:, 0], (scaled - scaled.mean()) / scaled.std(), atol=1e-6)
    np.testing.assert_allclose(data.test_x, (1 - scaled.mean()) / scaled.std(), atol=1e-6)
    flat = NpzFile(npz(tmp_path, x_train=np.zeros_like(train), x_test=np.zeros_like(test))).load()
    assert flat.train_x.abs().max() == 0  # no division by a standard deviation of 0


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"y_test": None}, ["no array y_test"]),
        ({"x_train": np.array([[1.0, np.nan], [np.inf, 1]] * 3)}, ["x_train", "6 values", "not finite"]),
        ({"x_train": np.ones((5, 2))}, ["5 examples", "6 labels"]),
        ({"x_test": np.ones((3, 4))}, ["(2,)", "(4,)"]),
        ({"x_test": np.ones((0, 2)), "y_test": np.ones(0)}, ["empty"]),
        ({"x_test": np.ones(3)}, ["x_test", "must be [examples, ...]"]),
        ({"x_train": np.ones((6, 2), dtype=np.uint8)}, ["uint8 and float64", "give both alike"]),
        (
            {"x_train": np.ones((6, 2), np.uint8), "x_test": np.ones((3, 2), int)},
            ["uint8 and int64", "give both alike"],
        ),
        ({"x_train": np.ones((6, 2, 2)) / 2, "x_test": np.full((3, 2, 2), 255.0)}, ["in 0 to 1", "255", "both alike"]),
        ({"x_train": np.array([["a", "b"]] * 6)}, ["x_train", "not numbers"]),
        ({"x_train": np.ones((6, 2), dtype=complex)}, ["x_train", "not numbers"]),
        ({"y_train": np.array([0, 1, 2, 0, 1.5, np.nan])}, ["y_train", "2 labels", "not whole", "1.5"]),
        ({"y_test": np.array([0, 3, 9])}, ["test_y", "2 labels out of range", "3", "0 to 2"]),
        ({"y_train": np.array([1, 2, 4, 1, 2, 4])}, ["y_test", "1 labels that are no class", "0;", "allowed: 1, 2, 4"]),
        ({"y_train": np.eye(6, 2) + 1}, ["y_train", "one-hot", "(6, 2)"]),
        ({"y_train": np.array(list("abcdef"))}, ["y_test", "3 labels that are no class", "2", "allowed: a, b, c"]),
        ({"y_train": np.array([2**63] * 6, dtype=np.uint64)}, ["y_train", "2^63"]),
    ],
)
def test_npz_refuses(tmp_path: Path, changes: dict[str, object], words: list[str]) -> None:
    source = NpzFile(npz(tmp_path, **changes))
    with pytest.raises(ConfigError) as error:
        source.load()
    text = one_line(error)
    assert text.startswith(f"data.path={source.path}")
    for word in words:
        assert word in text


SPRUNG: list[int] = []


def spring() -> None:
    SPRUNG.append(1)


class Trap:
    """Its unpickling would leave a mark."""

    def __reduce__(self) -> tuple[object, ...]:
        return spring, ()


@pytest.mark.parametrize("kind", ["object array", "pickle", "text", "bare array", "cut off"])
def test_npz_never_unpickles_and_names_the_path(tmp_path: Path, kind: str) -> None:
    path = tmp_path / "own.npz"
    if kind == "object array":
        np.savez(path, **arrays(x_train=np.array([Trap()] * 6, dtype=object)))  # type: ignore[arg-type]
    elif kind == "pickle":
        path.write_bytes(pickle.dumps([1, 2, 3]))
    elif kind == "text":
        path.write_text("a,b\n1,2\n")
    elif kind == "bare array":
        with path.open("wb") as file:
            np.save(file, np.ones(3))
    else:
        np.savez(path, **arrays())  # type: ignore[arg-type]
        path.write_bytes(path.read_bytes()[:200])
    with pytest.raises(ConfigError, match="cannot be read") as error:
        NpzFile(str(path)).load()
    assert str(path) in one_line(error)
    assert not SPRUNG


def test_npz_needs_a_path() -> None:
    with pytest.raises(ConfigError, match="path=null"):
        NpzFile()
    with pytest.raises(ConfigError, match=r"path=/nowhere\.npz: no such file") as error:
        NpzFile("/nowhere.npz")
    one_line(error)


def test_dataset_takes_arrays_and_needs_two_classes() -> None:
    given = arrays()
    x, y = given["x_train"], given["y_train"]
    data = Dataset(x, y, x, y, 3)  # type: ignore[arg-type]
    assert data.train_x.dtype == torch.float64
    assert data.test_y.dtype == torch.int64
    with pytest.raises(ConfigError, match="classes=1"):
        Dataset(x, y, x, y, 1)  # type: ignore[arg-type]


# ---- arrays as people have them --------------------------------------------------------------------


def pictures(n: int = 60, *shape: int) -> np.ndarray:
    """Bytes ``[n, *shape]``."""
    return np.random.default_rng(1).integers(0, 256, (n, *shape), dtype=np.uint8)


GREY = pictures(60, 9, 8)
COLOURED = pictures(60, 3, 9, 8)
SAME_IMAGES = {
    "floats": (GREY, GREY / 255),
    "single precision": (GREY, (GREY / 255).astype(np.float32)),
    "torchvision's ToTensor": (GREY[:, None], torch.from_numpy(GREY[:, None]).float().div(255)),
    "numbers to 255": (GREY, GREY.astype(np.float64)),
    "whole numbers": (GREY, GREY.astype(np.int64)),
    "lists": (GREY, GREY.tolist()),
    "channel last": (COLOURED, np.moveaxis(COLOURED, 1, -1)),
    "channel last, floats": (COLOURED, np.moveaxis(COLOURED, 1, -1) / 255),
}


@pytest.mark.parametrize("form", SAME_IMAGES)
def test_images_in_every_form_give_the_same_tensors(form: str) -> None:
    plain, other = SAME_IMAGES[form]
    y = np.arange(60) % 3
    expected, data = (Dataset.from_arrays(x[:40], y[:40], x[40:], y[40:]) for x in (plain, other))
    scaled = plain.reshape(60, -1, 9, 8) / 255
    mean, std = scaled[:40].mean(axis=(0, 2, 3), keepdims=True), scaled[:40].std(axis=(0, 2, 3), keepdims=True)
    np.testing.assert_allclose(expected.test_x, (scaled[40:] - mean) / std, atol=1e-5)
    assert data.train_x.equal(expected.train_x)
    assert data.test_x.equal(expected.test_x)


def test_images_of_sixteen_bits_are_left_alone_and_told_of(caplog: pytest.LogCaptureFixture) -> None:
    x = 257 * GREY.astype(np.uint16)
    data = Dataset.from_arrays(x, np.arange(60) % 3, name="scans")
    assert int(data.as_floats(torch.float32)[0].max()) == 65535
    assert caplog.messages == ["scans: values reach 65535; models learn from values near 1, so scale them down"]


def test_flat_images_are_standardised_alike_and_codes_are_left_alone() -> None:
    flat, y = GREY.reshape(60, -1), np.arange(60) % 3
    scaled = (flat / 255 - flat.mean() / 255) / (flat / 255).std()
    as_bytes, as_floats = (Dataset.from_arrays(x, y, x, y) for x in (flat, flat / 255))
    np.testing.assert_allclose(as_floats.train_x, scaled, atol=1e-5)
    assert as_bytes.as_floats(torch.float32)[0].equal(as_floats.train_x)
    assert as_bytes.train_x.tolist() == flat.tolist()


def test_images_between_the_grey_values_are_standardised_too() -> None:
    x, y = np.random.default_rng(2).random((60, 3, 4, 5)), np.arange(60) % 3
    data = Dataset.from_arrays(x, y, x, y)
    np.testing.assert_allclose(data.train_x.mean(dim=(0, 2, 3)), 0, atol=1e-6)
    np.testing.assert_allclose(data.train_x.std(dim=(0, 2, 3), correction=0), 1, atol=1e-5)


def test_scaling_is_a_setting(tmp_path: Path) -> None:
    x, y = np.arange(24.0).reshape(6, 4), np.array([0, 1, 2, 0, 1, 2])
    path = npz(tmp_path, x_train=x, x_test=x[:3])
    assert NpzFile(path).load().train_x.tolist() == x.tolist()
    np.testing.assert_allclose(NpzFile(path, "all").load().train_x, (x - x.mean()) / x.std(), atol=1e-6)
    each = Dataset.from_arrays(x, y, x, y, scaling="features").train_x
    np.testing.assert_allclose(each, (x - x.mean(axis=0)) / x.std(axis=0), atol=1e-6)
    together = Dataset.from_arrays(GREY, np.arange(60) % 3, GREY, np.arange(60) % 3, scaling="all").train_x
    np.testing.assert_allclose(together, (GREY - GREY.mean()) / GREY.std(), atol=1e-5)
    raw = Dataset.from_arrays(GREY, np.arange(60) % 3, scaling="none")
    assert raw.train_x.dtype == torch.int64
    assert raw.shape == (9, 8)
    with pytest.raises(ConfigError, match="scaling=pictures: unknown name, did you mean 'features'"):
        NpzFile(path, "pictures")
    assert Dataset.from_arrays(x, y, x, y, scaling="none").train_x.tolist() == x.tolist()


def test_opaque_images_have_four_channels() -> None:
    x = pictures(60, 16, 16, 4)
    x[..., 3] = 255
    data = Dataset.from_arrays(x, np.arange(60) % 3)
    assert data.shape == (4, 16, 16)
    assert data.train_x[:, 3].abs().max() == 0


@pytest.mark.parametrize("dtype", [np.int64, np.uint32, np.int32, np.float64])
def test_whole_numbers_keep_their_digits(dtype: type) -> None:
    ids = np.array([[16777217, 5], [3, 2**31 - 1], [7, 8]], dtype=dtype)
    data = Dataset.from_arrays(ids, [0, 1, 1], ids, [0, 1, 1])
    assert data.train_x.tolist() == ids.tolist()
    assert data.as_floats(torch.float64)[0].tolist() == ids.tolist()
    with pytest.raises(ConfigError, match=r"^data: train_x holds 16777217, which float32 cannot hold; scale it down"):
        data.as_floats(torch.float32)


def test_half_precision_rounds_but_rejects_numbers_beyond_its_range() -> None:
    x, y = np.array([[2049, 7], [70000, 7]]), [0, 1]
    with pytest.raises(ConfigError, match=r"^data: train_x holds 70000, which float16 cannot hold"):
        Dataset(x, y, x, y, 2).as_floats(torch.float16)  # type: ignore[arg-type]
    assert Dataset(x[:1], y[:1], x[:1], y[:1], 2).as_floats(torch.float16)[0].tolist() == [[2048, 7]]  # type: ignore[arg-type]


NAMED = {
    "texts": (["dog", "cat", "dog", "ant"], [2, 1, 2, 0], ("ant", "cat", "dog")),
    "objects": (np.array(["dog", "cat", "dog", "ant"], dtype=object), [2, 1, 2, 0], ("ant", "cat", "dog")),
    "-1 and 1": ([-1, 1, 1, -1], [0, 1, 1, 0], (-1, 1)),
    "from 1": ([1, 3, 2, 1], [0, 2, 1, 0], (1, 2, 3)),
    "with gaps": ([0, 4, 4, 0], [0, 1, 1, 0], (0, 4)),
    "numbers as texts": (["0", "10", "2", "1"], [0, 3, 2, 1], (0, 1, 2, 10)),
    "large": ([2**40, 7, 7, 2**40], [1, 0, 0, 1], (7, 2**40)),
    "true and false": ([True, False, False, True], [1, 0, 0, 1], None),
}


@pytest.mark.parametrize("form", NAMED)
def test_labels_of_any_kind_are_numbered_in_sorted_order(form: str) -> None:
    labels, codes, names = NAMED[form]
    x = np.ones((4, 2))
    data = Dataset.from_arrays(x, labels, x, labels)
    assert (data.train_y.tolist(), data.test_y.tolist(), data.label_names) == (codes, codes, names)
    assert data.classes == len(set(codes))


def test_a_numbered_class_may_occur_in_the_test_examples_only() -> None:
    data = Dataset.from_arrays(np.ones((2, 2)), [0, 2], np.ones((1, 2)), [1])
    assert (data.train_y.tolist(), data.test_y.tolist(), data.classes) == ([0, 2], [1], 3)


def test_label_names_decide_where_a_part_lacks_a_class() -> None:
    x = np.ones((2, 2))
    data = Dataset.from_arrays(x, ["dog", "dog"], x, ["fox", "dog"], label_names=["fox", "dog", "cat"])
    assert (data.train_y.tolist(), data.test_y.tolist(), data.classes) == ([1, 1], [0, 1], 3)
    numbers = Dataset.from_arrays(x, [7, 7], x, [7, 7], label_names=range(10))
    assert (numbers.train_y.tolist(), numbers.classes, numbers.label_names) == ([7, 7], 10, None)
    said = Dataset.from_arrays(x, [0, 1], x, [0, 1], label_names=["no", "yes", "perhaps"])
    assert (said.train_y.tolist(), said.classes, said.label_names) == ([0, 1], 3, ("no", "yes", "perhaps"))


def test_clients_of_any_kind_are_numbered_as_they_come() -> None:
    x, y = np.arange(20.0).reshape(10, 2), [0, 1] * 5
    for clients, codes in (
        (["eve", "ann"] * 5, [0, 1] * 5),
        ([2**40, -3] * 5, [0, 1] * 5),
        ([7, 5] * 5, [7, 5] * 5),
        (["7", "5"] * 5, [7, 5] * 5),
    ):
        data = Dataset.from_arrays(x, y, x, y, clients=clients)
        assert data.train_ids is not None
        assert data.train_ids.tolist() == codes
        spread = Natural().split(LabelTable(data.train_y.numpy(), 2, data.train_ids.numpy()), 2, Randomness(0))
        assert sorted(spread.of(client).tolist() for client in range(2)) == [[0, 2, 4, 6, 8], [1, 3, 5, 7, 9]]
    kept = Dataset.from_arrays(x, y, clients=list("abcdefghij"))
    assert kept.train_ids is not None
    assert kept.train_ids.tolist() == (kept.train_x[:, 0] / 2).tolist()  # without those kept for testing


def test_flat_pixels_can_be_given_their_shape() -> None:
    y = np.arange(60) % 3
    expected = Dataset.from_arrays(COLOURED, y)
    for flat, shape in ((COLOURED, [3, 9, 8]), (np.moveaxis(COLOURED, 1, -1).astype(np.int64), [9, 8, 3])):
        data = Dataset.from_arrays(flat.reshape(60, -1), y, shape=shape)
        assert data.train_x.equal(expected.train_x)


LABELS = {
    "column": [[0], [2], [1]],
    "one-hot": np.eye(3)[[0, 2, 1]],
    "one-hot, true and false": np.eye(3, dtype=bool)[[0, 2, 1]],
    "floats": [0.0, 2.0, 1.0],
    "bytes": np.array([0, 2, 1], dtype=np.uint8),
    "tensor": torch.tensor([0, 2, 1], dtype=torch.int32),
}


@pytest.mark.parametrize("form", LABELS)
def test_labels_in_every_form(form: str) -> None:
    y = LABELS[form]
    assert Dataset.from_arrays(np.ones((3, 2)), y, np.ones((3, 2)), y).train_y.tolist() == [0, 2, 1]


WRONG_ARRAYS = {
    "dates for classes": ({"y_train": np.arange(10).astype("M8[s]")}, "y_train holds datetime64[s] items, not whole"),
    "a label is missing": ({"y_train": ["cat", None] * 5}, "y_train has 5 missing values; fill them in"),
    "a client is missing": ({"clients": [1, 2]}, "x_train holds 10 examples, clients 2"),
    "a label twice": ({"label_names": [0, 1, 1]}, "label_names has a label twice"),
    "another shape": ({"shape": [3, 3]}, "x_train: examples [2] cannot be given shape=[3, 3]"),
    "several per example": ({"y_train": np.ones((10, 3))}, "y_train must be [examples], or one-hot"),
    "missing": ({"x_train": [[1.0, np.nan]] * 10}, "x_train has 10 values that are not finite; fill them in"),
    "texts": ({"x_train": [["a", "b"]] * 10}, "x_train holds text items, not numbers"),
    "ragged": ({"x_train": [[1], [1, 2]] * 5}, "x_train holds items of several shapes"),
    "sparse": ({"x_train": torch.eye(10).to_sparse()}, "x_train holds a sparse tensor; give to_dense() of it"),
    "huge": ({"x_train": np.full((10, 2), 2**63, dtype=np.uint64)}, "x_train has whole numbers of 2^63 or more"),
    "no test labels": ({"x_test": np.ones((5, 2))}, "x_test and y_test belong together, give both or none"),
    "no test inputs": ({"y_test": [0, 1]}, "x_test and y_test belong together, give both or none"),
    "too few to split": ({"y_train": range(10)}, "every class has fewer than 5 examples, too few for a test set"),
}


@pytest.mark.parametrize("mistake", WRONG_ARRAYS)
def test_arrays_that_cannot_be_learnt_give_one_line(mistake: str) -> None:
    changes, words = WRONG_ARRAYS[mistake]
    with pytest.raises(ConfigError) as error:
        Dataset.from_arrays(**({"x_train": np.ones((10, 2)), "y_train": [0, 1] * 5} | changes))  # type: ignore[arg-type]
    assert one_line(error).startswith("data: ")
    assert words in str(error.value)


def test_without_a_test_set_a_fifth_of_each_class_is_kept() -> None:
    x = np.arange(100.0).reshape(50, 2)
    data = Dataset.from_arrays(x, np.arange(50) % 2)
    assert data.test_y.bincount().tolist() == [5, 5]
    assert sorted(torch.cat([data.train_x, data.test_x])[:, 0].tolist()) == x[:, 0].tolist()


# ---- what is learnt --------------------------------------------------------------------------------

NUMBERS = np.linspace(-1, 1, 50)
TARGETS = {
    "numbers": ("numbers", NUMBERS, torch.float64, None, 1),
    "column of whole numbers": ("numbers", np.arange(50)[:, None], torch.float64, None, 1),
    "several numbers": ("numbers", np.stack([NUMBERS, -NUMBERS], axis=1), torch.float64, None, 2),
    "several labels": ("multilabel", np.arange(150).reshape(50, 3) % 2, torch.bool, None, 3),
    "class per position": ("sequence", np.arange(200).reshape(50, 4) % 7, torch.int64, 7, 7),
}


@pytest.mark.parametrize("form", TARGETS)
def test_other_targets_than_classes(form: str) -> None:
    targets, y, dtype, classes, outputs = TARGETS[form]
    data = Dataset.from_arrays(np.arange(50.0)[:, None], y, targets=targets)
    assert (data.train_y.dtype, data.classes, data.outputs) == (dtype, classes, outputs)
    assert (len(data.train_y), len(data.test_y)) == (40, 10)
    for x, part in ((data.train_x, data.train_y), (data.test_x, data.test_y)):
        assert part.tolist() == y.reshape(50, *part.shape[1:])[x[:, 0].long()].tolist()
    for partition in (Iid(), Size([3, 5]), Sampled(9, alpha=None)):
        table = LabelTable(data.train_y.numpy(), None)
        assert partition.split(table, 2, Randomness(0)).sizes.min() > 0
    with pytest.raises(ConfigError, match="divides examples by their class, and these have none; take iid, size or na"):
        Dirichlet().split(table, 2, Randomness(0))
    with pytest.raises(ConfigError, match=rf"data: holds .* \(targets={targets}\), but the problem needs a class for"):
        fedsim.Classification(data, targets="classes").prepare(2, Randomness(0))


@pytest.mark.parametrize(
    ("targets", "y", "words"),
    [
        ("numbers", [0.0, np.nan] * 25, "25 values that are not finite"),
        ("numbers", ["a"] * 50, "text items, not numbers"),
        ("numbers", np.zeros(()), "must be [examples] or [examples, numbers]"),
        ("multilabel", np.arange(50), "must be [examples, labels]"),
        ("multilabel", np.full((50, 2), 0.5), "must hold 0 and 1 only"),
        ("sequence", np.full((50, 2), 0.5), "100 labels that are not whole"),
        ("sequence", np.full((50, 2), -1), "80 labels out of range, the first is -1; allowed: 0 to 1"),
        ("tags", np.zeros(50), "targets=tags: unknown name, allowed: classes, multilabel, numbers, sequence, survival"),
    ],
)
def test_targets_of_another_kind_give_one_line(targets: str, y: object, words: str) -> None:
    with pytest.raises(ConfigError) as error:
        Dataset.from_arrays(np.ones((50, 2)), y, targets=targets)
    assert words in one_line(error)
