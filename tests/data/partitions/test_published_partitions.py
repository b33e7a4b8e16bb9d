"""Partitions as papers have them: with equal sizes, the same for all seeds, or from a file."""

from __future__ import annotations

import json
import os
import pickle
from collections import defaultdict

import numpy as np
import pandas as pd
import pytest
from scipy.stats import ks_2samp
from support.spreads import balanced, counted, law_holds

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data import partitions
from fedsim.problems import models


def rows(partition, seed=0, clients=3, **more):
    x, y = np.arange(200.0)[:, None], np.arange(200) % 10
    problem = fedsim.Classification(fedsim.Dataset.from_arrays(x, y, x, y), models.Logistic(), partition, **more)
    problem.prepare(clients, Randomness(seed))
    return [problem.rows(each).tolist() for each in range(clients)]


@pytest.mark.parametrize("alpha", [1e-9, 0.3, 1e9])
def test_equal_dirichlet_uses_each_example_once(alpha):
    found = rows(partitions.EqualDirichlet(alpha), validation=0)
    assert sorted(map(len, found)) == [66, 67, 67]
    assert sorted(np.concatenate(found)) == list(range(200))


def test_equal_dirichlet_has_the_skew_of_a_plain_loop():
    generator, counts, left = np.random.default_rng(0), np.zeros((200, 10)), np.full(10, 400)
    shares = generator.dirichlet(np.full(10, 0.3), 200)
    while left.any():
        client = generator.choice(np.flatnonzero(counts.sum(axis=1) < 20))
        weights = shares[client] * (left > 0)
        label = generator.choice(10, p=weights / weights.sum())
        counts[client, label] += 1
        left[label] -= 1
    found = counted(partitions.EqualDirichlet(0.3), balanced(4000), 200)
    assert law_holds(ks_2samp(found.max(axis=1), counts.max(axis=1), method="asymp").pvalue)


@pytest.mark.parametrize("name", ["Iid", "Dirichlet", "EqualDirichlet", "Shard", "Pathological", "Sampled"])
def test_a_seed_of_zero_is_not_unset(name):
    kind = getattr(partitions, name)
    assert rows(kind(seed=0), seed=1) == rows(kind(), seed=0) != rows(kind(), seed=1)


@pytest.mark.parametrize("name", ["Iid", "Dirichlet", "EqualDirichlet", "Shard", "Pathological", "Sampled"])
def test_a_seed_of_its_own_gives_all_runs_the_examples_of_that_seed(name):
    kind = getattr(partitions, name)
    wanted = rows(kind(), seed=7, client_test=0.2)
    assert rows(kind(seed=7), seed=1, client_test=0.2) == wanted != rows(kind(), seed=1, client_test=0.2)


def test_the_seed_of_a_users_partition_stays_its_own():
    class Mine(partitions.Partition):
        def __init__(self, seed):
            self.seed = seed

        def holders(self, table, clients, randomness):
            return randomness("partition", 0).integers(clients, size=len(table))

    assert rows(Mine(7), seed=1) == rows(Mine(8), seed=1) != rows(Mine(7), seed=2)


PARTS = [each.tolist() for each in np.array_split(np.random.default_rng(0).permutation(200), 11)]
ARRAYS = {client: np.array(part) for client, part in enumerate(PARTS)}
WRITERS = {
    "sorted.json": lambda path: path.write_text(json.dumps({str(k): x for k, x in enumerate(PARTS)}, sort_keys=True)),
    "lists.json": lambda path: path.write_text(json.dumps(PARTS), "utf-16"),
    "sets.txt": lambda path: path.write_text(str({client: set(part) for client, part in ARRAYS.items()})),
    "arrays.txt": lambda path: path.write_text(str(ARRAYS)),
    "colons.txt": lambda path: path.write_text("\r\n".join(f"site {k}: {x}" for k, x in enumerate(PARTS))),
    "lines.txt": lambda path: path.write_text("\n".join(" ".join(map(str, each)) for each in PARTS)),
    "table.csv": pd.DataFrame({"sample_idx": PARTS, "Client ID": range(11)}).explode("sample_idx").to_csv,
    "arrays.npz": lambda path: np.savez_compressed(path, *PARTS),
    "objects.npz": lambda path: np.savez(path, parts=np.array(PARTS, dtype=object)),
    "mapping.npy": lambda path: np.save(path, ARRAYS),
    "defaultdict.pkl": lambda path: path.write_bytes(pickle.dumps(defaultdict(list, enumerate(PARTS)))),
    "mapping.pkl": lambda path: path.write_bytes(pickle.dumps(ARRAYS)),
    "sets.pkl": lambda path: path.write_bytes(pickle.dumps(defaultdict(set, enumerate(map(set, ARRAYS.values()))), 3)),
    "frozen.pkl": lambda path: path.write_bytes(pickle.dumps(dict(enumerate(map(frozenset, PARTS))), 2)),
    "settings.json": lambda path: path.write_text(json.dumps({"args": {"a": "..."}, "sizes": [3], "clients": PARTS})),
    "beside.json": lambda path: path.write_text(json.dumps({"alpha": 0.1, **dict(enumerate(PARTS))})),
    "splits.json": lambda path: path.write_text(json.dumps({"test": PARTS[::-1], "train": PARTS, "seed": None})),
    "settings.npz": lambda path: np.savez(path, parts=ARRAYS, alpha=0.1, dataset="mnist"),
}


@pytest.mark.parametrize("name", WRITERS)
def test_clients_get_the_examples_that_a_file_lists(tmp_path, name):
    WRITERS[name](tmp_path / name)
    assert rows(partitions.PartitionFile(str(tmp_path / name)), clients=11, validation=0) == list(map(sorted, PARTS))


@pytest.mark.parametrize("parts", [PARTS, [*PARTS, PARTS[0]]])
def test_validation_takes_examples_away_and_shifts_no_index(tmp_path, parts):
    (tmp_path / "p").write_text(str(parts))
    kept = set(rows(partitions.Iid(), clients=1)[0])
    assert len(kept) == 180
    assert rows(partitions.PartitionFile(str(tmp_path / "p")), clients=len(parts)) == [
        sorted(kept & {*x}) for x in parts
    ]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[[0], [1]]", "set clients=2"),
        ("[[1], [2], [200]]", "training examples are 0 to 199"),
        ("[[1], [2], [-1]]", "client 2 has the index -1"),
        ("{0: [1], 0: [2]}", "client 0 twice"),
        ("{0: array([1, ..., 9])}", "in place of some indices"),
        ("{0: list(range(3))}", "neither JSON nor plain data"),
        ("0,5\n1,6\n2,7", "may be clients or indices"),
        ('{"a": [[0]], "b": [[1]]}', "may be the partition"),
        ('{"0": [0], "1": 1}', "client 1 must be a list"),
        ("", "has no indices"),
        pytest.param(str([[0]] * 100_001), "the limit is 100,000", id="many"),
    ],
)
def test_a_wrong_file_gets_its_cause(tmp_path, text, message):
    (tmp_path / "p").write_text(text)
    with pytest.raises(fedsim.ConfigError, match=message):
        rows(partitions.PartitionFile(str(tmp_path / "p")))


def test_a_pickle_calls_nothing(tmp_path):
    class Calling:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    np.savez(tmp_path / "p.npz", parts={0: Calling()})
    with pytest.raises(fedsim.ConfigError, match="only plain values"):
        partitions.PartitionFile(str(tmp_path / "p.npz"))
    assert not (tmp_path / "made").exists()
