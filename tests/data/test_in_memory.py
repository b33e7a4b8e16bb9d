"""What people hold in Python: every form of the same examples makes the same data set, and the rest gives one line."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Iid

X = np.random.default_rng(0).normal(size=(60, 4))
Y = np.arange(60) % 3
TENSORS = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
FRAME = pd.DataFrame(X).assign(label=Y)
EXPECTED = Dataset(X[:40], Y[:40], X[40:], Y[40:], 3)  # type: ignore[arg-type]


class Named:
    """Examples with names for their parts, as Hugging Face's data sets have them."""

    def __init__(self, rows: range, **more: int) -> None:
        self.rows, self.more = rows, more

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, at: int) -> dict[str, object]:
        return {"x": X[self.rows[at]].tolist(), "label": int(Y[self.rows[at]]), **self.more}


class Loader:
    """A source that gives arrays."""

    def load(self) -> object:
        return X[:40], Y[:40], X[40:], Y[40:]


TRAIN, TEST = range(40), range(40, 60)
FORMS = {
    "arrays": (X[:40], Y[:40], X[40:], Y[40:]),
    "pairs of arrays": ((X[:40], Y[:40]), (X[40:], Y[40:])),
    "lists": [X[:40].tolist(), Y[:40].tolist(), X[40:].tolist(), Y[40:].tolist()],
    "frames": (
        (FRAME.iloc[:40].drop(columns="label"), FRAME["label"][:40]),
        (FRAME.iloc[40:].drop(columns="label"), FRAME["label"][40:]),
    ),
    "names of arrays": {"x_train": X[:40], "y_train": Y[:40], "x_test": X[40:], "y_test": Y[40:]},
    "parts of a TensorDataset": (Subset(TENSORS, TRAIN), Subset(TENSORS, TEST)),
    "TensorDatasets": (TensorDataset(*TENSORS[:40]), TensorDataset(*TENSORS[40:])),
    "lists of examples": ([TENSORS[at] for at in TRAIN], [TENSORS[at] for at in TEST]),
    "named parts": {"train": Named(TRAIN), "test": Named(TEST)},
    "source of arrays": Loader(),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_makes_the_same_data_set(form: str) -> None:
    problem = fedsim.Classification(FORMS[form], nn.Linear(4, 3).double(), Iid(), validation=0)
    problem.prepare(2, Randomness(0))
    for name in ("train_x", "train_y", "test_x", "test_y"):
        assert getattr(problem, name).equal(getattr(EXPECTED, name)), name
    assert problem.outputs == 3


def test_logistic_regression_takes_them_too() -> None:
    problem = fedsim.LogisticRegression((X, Y), Iid())
    problem.prepare(2, Randomness(0))
    assert len(problem.targets) == 48


class Shaken(torch.utils.data.Dataset):
    generator = torch.Generator()

    def __len__(self) -> int:
        return 20

    def __getitem__(self, at: int) -> tuple[torch.Tensor, int]:
        return torch.rand(3, generator=self.generator), at % 2


class Endless(IterableDataset):
    def __iter__(self):
        return iter([])


REFUSED = {
    "frame": (FRAME, "data=DataFrame: does not say which column is the label; give fedsim.Dataset.from_frame(frame"),
    "array": (X, "data=ndarray: needs labels, too; give (x, y)"),
    "loader": (DataLoader(TENSORS), "a data set of torch or Hugging Face; give its dataset"),
    "stream": (Endless(), "data=Endless: must be a fedsim Dataset, arrays (x, y)"),
    "path": ("mine.npz", "data=mine.npz: must be a fedsim Dataset"),
    "number": (3, "data=3: must be a fedsim Dataset"),
    "other names": ({"a": X}, "data=dict: must be a fedsim Dataset"),
    "own generator": (Shaken(), "data=Shaken: an example changed when it was read a second time"),
    "nothing but examples": ([1, 2, 3], "data=list: an example must be a pair (x, y), is a int"),
    "masked": ((np.ma.masked_greater(X, 1), Y), "x_train has masked values; fill them in"),
    "sparse": ((scipy.sparse.csr_matrix(X), Y), "x_train is sparse; give toarray() of it"),
    "class": (Loader, "data=type: must be a fedsim Dataset"),
    "texts": ([("a text", 0), ("another", 1)] * 9, "x_train holds text items, not numbers"),
}


@pytest.mark.parametrize("what", REFUSED)
def test_anything_else_gives_one_line_that_says_what_to_do(what: str) -> None:
    data, words = REFUSED[what]
    with pytest.raises(fedsim.ConfigError) as error:
        fedsim.Classification(data)
    assert words in str(error.value)
    assert "\n" not in str(error.value)
    assert len(str(error.value)) < 250


# ---- what models get ---------------------------------------------------------------------------------


def prepared(data: object, model: object) -> fedsim.Classification:
    problem = fedsim.Classification(data, model, Iid(), validation=0)
    problem.prepare(2, Randomness(0))
    return problem


def test_columns_that_may_have_gaps_are_numbers_while_they_have_none() -> None:
    counts = pd.DataFrame(np.arange(120).reshape(60, 2)).astype("Int64")
    labels = pd.Series(Y).astype("category")
    assert prepared((counts, labels, counts, labels), nn.Linear(2, 3)).train_x[1].tolist() == [2, 3]
    counts.iloc[7, 1] = pd.NA
    with pytest.raises(fedsim.ConfigError, match="x_train holds object items, not numbers"):
        prepared((counts, labels), nn.Linear(2, 3))


class Parity(nn.Module):
    """Learns odd and even ids, which it can only while these have all their digits."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(2, 2)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.table(ids[:, 0] % 2)


@pytest.mark.parametrize("dtype", [np.int64, np.int32, np.uint32])
def test_ids_reach_the_model_with_all_their_digits(dtype: type) -> None:
    ids = np.arange(16777216, 16777316, dtype=dtype)[:, None]
    problem = prepared((ids, ids[:, 0] % 2, ids, ids[:, 0] % 2), Parity())
    assert problem.train_x.tolist() == ids.tolist()
    assert problem.evaluate(torch.tensor([9.0, 0.0, 0.0, 9.0]))["accuracy"] == 1.0


def test_bytes_are_codes_for_an_embedding_and_pixels_for_a_linear_layer() -> None:
    text = np.frombuffer(b"to be, or not to be, that is the question:\0\0\0\0\0\0" * 10, dtype=np.uint8).reshape(60, 8)
    data = (text, Y, text, Y)
    reader = nn.Sequential(nn.Embedding(256, 2), nn.Flatten(), nn.Linear(16, 3))
    assert prepared(data, reader).train_x.tolist() == text.tolist()
    seen = prepared(data, nn.Linear(8, 3)).train_x
    np.testing.assert_allclose(seen, (text - text.mean()) / text.std(), atol=1e-5)


def test_an_embedding_that_is_too_small_is_told_before_the_run() -> None:
    ids = np.zeros((60, 2), dtype=np.int64)
    ids[57, 1] = 9
    model = nn.Sequential(nn.Embedding(9, 2), nn.Flatten(), nn.Linear(4, 3))
    with pytest.raises(fedsim.ConfigError, match=r"cannot take examples of shape \[2\].* \(index out of range"):
        prepared((ids, Y, ids, Y), model)


def test_whole_numbers_become_floats_for_a_model_that_computes_with_them() -> None:
    counts = np.random.default_rng(3).integers(0, 9, (60, 4))
    assert prepared((counts, Y, counts, Y), nn.Linear(4, 3)).train_x.equal(torch.from_numpy(counts).float())
    with pytest.raises(fedsim.ConfigError, match="16777217, which float32 cannot hold; scale it down"):
        prepared((counts + 16777217, Y), nn.Linear(4, 3))


class Frozen(nn.Module):
    """A frozen tensor of whole numbers comes before the layer that is trained."""

    def __init__(self) -> None:
        super().__init__()
        self.codebook = nn.Parameter(torch.arange(4, dtype=torch.int8), requires_grad=False)
        self.last = nn.Linear(4, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(x)


def test_a_frozen_tensor_of_whole_numbers_does_not_round_the_examples() -> None:
    problem = prepared((X, Y, X, Y), Frozen())
    assert problem.train_x.equal(torch.from_numpy(X).float())
