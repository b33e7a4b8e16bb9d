"""The traceback of an error in a user's data set has the user's line."""

from __future__ import annotations

import traceback

import pytest
import torch

import fedsim
from fedsim import Dataset


class Broken(torch.utils.data.Dataset):
    def __init__(self, missing=0):
        self.rows = {index: (torch.ones(2) * index, index % 2) for index in range(40) if index != missing}

    def __len__(self):
        return 40

    def __getitem__(self, index):
        return self.rows[index]


READERS = {
    "torch": Dataset.from_torch,
    "test": lambda data: Dataset.from_torch(Broken(None), data),
    "examples": Dataset.from_examples,
    "clients": lambda data: Dataset.from_clients([Broken(None), data]),
    "problem": lambda data: fedsim.Classification(data, torch.nn.Linear(2, 2)),
    "study": lambda data: fedsim.compare({"methods": {"A": {"data": data}}, "budget": {"rounds": 1}}),
}


@pytest.mark.parametrize("missing", [0, 37])
@pytest.mark.parametrize("reader", READERS)
def test_the_first_read_shows_the_line(reader, missing):
    with pytest.raises(fedsim.ConfigError, match=rf"an example cannot be read \(KeyError: {missing}\)") as caught:
        READERS[reader](Broken(missing))
    assert "return self.rows[index]" in "".join(traceback.format_exception(caught.value))
