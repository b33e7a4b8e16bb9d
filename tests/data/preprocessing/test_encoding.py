"""The encoding of a data set: fitted on training examples, stored as JSON, and given to other data."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pytest
import torch

import fedsim
from fedsim.core.errors import ConfigError
from fedsim.data import Dataset
from fedsim.data.partitions import Natural
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg

RNG = np.random.default_rng(0)
Y = np.array(["cat", "dog", "fox"] * 10)
ARRAYS: dict[str, tuple[Any, dict[str, Any]]] = {
    "features": (RNG.normal(5, 3, (30, 4)), {"scaling": "features"}),
    "all": (RNG.normal(5, 3, (30, 4, 2)), {"scaling": "all"}),
    "none": (RNG.integers(0, 9, (30, 4), dtype=np.uint8), {"scaling": "none"}),
    "grey": (RNG.integers(0, 256, (30, 5, 6), dtype=np.uint8), {}),
    "floats": (RNG.random((30, 5, 6, 3)), {}),
    "rows of pixels": (RNG.integers(0, 256, (30, 90)), {"shape": [5, 6, 3]}),
    "bytes": (RNG.integers(0, 256, (30, 7), dtype=np.uint8), {}),
}


@pytest.mark.parametrize("kind", ARRAYS)
def test_a_stored_encoding_makes_the_same_inputs(kind: str) -> None:
    x, options = ARRAYS[kind]
    data = Dataset.from_arrays(x[:20], Y[:20], x[20:], Y[20:], **options)
    stored = Encoding.from_json(json.loads(json.dumps(data.encoding.to_json())))
    assert stored.as_floats(stored.encode(x[20:]), torch.float32).equal(data.as_floats(torch.float32)[1])
    part = Dataset.from_arrays(x[22::3], Y[22::3], x[20:], Y[20:], encoding=stored, **options)  # only dogs
    assert part.as_floats(torch.float32)[1].equal(data.as_floats(torch.float32)[1])
    assert (part.train_y.tolist(), part.classes) == ([1, 1, 1], 3)


@pytest.mark.parametrize("kind", ["features", "grey"])
def test_a_data_set_takes_the_encoding_of_another(kind: str) -> None:
    x, options = ARRAYS[kind]
    first = Dataset.from_arrays(x[:20], Y[:20], x[20:], Y[20:], **options)
    second = Dataset.from_arrays(x[Y != "cat"], Y[Y != "cat"], x[22:24], Y[22:24], **options)
    changed = second.with_encoding(first.encoding)
    torch.testing.assert_close(changed.test_x, first.test_x[2:4])
    assert changed.test_y.tolist() == [1, 2]


@pytest.mark.parametrize("content", [None, [], {"other": 1}, {"scaling": "features"}, {"shape": "ab"}, {"inputs": 3}])
def test_other_json_is_no_encoding(content: Any) -> None:
    with pytest.raises(ConfigError, match="file: is no encoding"):
        Encoding.from_json(content, "file")


@pytest.mark.parametrize("ids", [["1_11", "11_1", "2"], ["007", "07", "7"], ["001", "002", "01067"], ["+1", "-1", "0"]])
def test_ids_and_classes_stay_as_written(ids: list[str]) -> None:
    names = np.repeat(ids, 10)
    data = Dataset.from_arrays(ARRAYS["features"][0], names, clients=names)
    assert [data.label_names[each] for each in data.test_y] == np.repeat(ids, 2).tolist()  # type: ignore[index]
    problem = fedsim.Classification(data, Logistic(), Natural())
    run = fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=1), clients=3, cohort=3)
    assert sorted(run.clients["natural_client"]) == sorted(ids)
