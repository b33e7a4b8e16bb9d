"""Batches may be any containers, also those that torch's pytree does not enter."""

from collections import OrderedDict, UserDict, namedtuple

import pytest
import torch
from torch.nn.utils.rnn import pack_sequence

from fedsim.data.batching.batches import Inputs, copied, map_tensors, moved, tensors_in

Pair = namedtuple("Pair", "first second")


class Fields(dict):
    pass


class Encoding(UserDict):
    def to(self, device):
        self.data = {name: each.to(device) for name, each in self.items()}


DICTS = [dict, OrderedDict, Fields]


def batch_of(kind):
    return Inputs((torch.ones(1), "text"), {"more": [kind(first=torch.ones(2), second=torch.ones(3))]})


@pytest.mark.parametrize("kind", [*DICTS, Encoding, Pair])
def test_a_copy_has_the_same_classes_and_its_own_tensors(kind):
    batch = batch_of(kind)
    other = copied(batch)
    assert type(other["more"][0]) is kind
    assert [len(each.zero_()) for each in tensors_in(other)] == [1, 2, 3]
    assert all(each.all() for each in tensors_in(batch))


@pytest.mark.parametrize("kind", [*DICTS, Encoding, Pair])
def test_all_tensors_move_and_the_data_stay(kind):
    batch = batch_of(kind)
    assert [each.is_meta for each in tensors_in(moved(batch, torch.device("meta")))] == [True] * 3
    assert all(each.is_cpu for each in tensors_in(batch))


@pytest.mark.parametrize("kind", DICTS)
def test_all_tensors_are_changed(kind):
    changed = map_tensors(batch_of(kind), lambda each: 2 * each)
    assert [each.sum() for each in tensors_in(changed)] == [2, 4, 6]
    assert changed[1] == "text"


def test_a_packed_sequence_keeps_its_lengths():
    batch = [pack_sequence([torch.ones(2), torch.ones(1)])]
    for (packed,) in (moved(batch, torch.device("meta")), map_tensors(batch, torch.zeros_like), copied(batch)):
        assert packed.batch_sizes.tolist() == [2, 1]
