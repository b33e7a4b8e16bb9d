"""An example that several clients share is held out at all of them, or at none."""

import json

import numpy as np
import pytest
import torch

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Natural, PartitionFile, Sampled
from fedsim.problems.models import Logistic

X, Y = torch.arange(300.0)[:, None], torch.arange(300) % 3
SHARED = {client: list(range(40 * client, 40 * client + 150)) for client in range(4)}


def prepared(data, partition, clients=4, **shares):
    problem = fedsim.Classification(data, Logistic(), partition, **shares)
    problem.prepare(clients, Randomness(0))
    return problem


@pytest.mark.parametrize("source", ["arrays", "examples", "file", "sampled"])
def test_no_example_is_in_two_parts(source, tmp_path):
    (tmp_path / "parts.json").write_text(json.dumps(SHARED))
    partition = {"file": PartitionFile(str(tmp_path / "parts.json")), "sampled": Sampled(100)}.get(source, Natural())
    clients = SHARED if isinstance(partition, Natural) else None
    data = fedsim.Dataset.from_arrays(X, Y, X[:9] - 9, Y[:9], clients=clients)
    if source == "examples":
        pairs = list(zip(X, Y, strict=True))
        data = fedsim.Dataset.from_examples(pairs, pairs[:9], clients=clients)
    problem = prepared(data, partition, validation=0.1, client_test=0.2, client_validation=0.1)
    rows = [problem.part_rows(np.arange(4), each).numpy() for each in ("training", "validation", "test")]
    example = np.arange(300) if clients is None else np.sort(np.concatenate(list(SHARED.values())))
    parts = [set(example[each]) for each in (*rows, problem.val_rows)]
    assert all(parts)
    assert sum(map(len, parts)) == len(set().union(*parts))
    assert len(rows[0]) == problem.samples.sum()
    assert not problem.has_groups


def test_sampled_clients_are_tested_on_their_own_classes():
    data = fedsim.Dataset.from_arrays(X, Y, X[:9], Y[:9])
    problem = prepared(data, Sampled(alpha=1e-9), 10**6, client_test=0.25)
    for client in np.array([[0], [1], [2], [10**6 - 1]]):
        trained, tested = (Y[problem.part_rows(client, each)].tolist() for each in ("training", "test"))
        assert (trained, tested) == (trained[:1] * 15, trained[:1] * 5)
