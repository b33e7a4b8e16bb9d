"""Partitions and test sets of clients in the forms in which projects store them."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, Subset, TensorDataset

import fedsim
from fedsim import ConfigError, Dataset
from fedsim.data.files import NpzFile
from fedsim.data.partitions import Iid, Natural
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedproto import FedProto

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(60) % 2
TRAIN, TEST = TensorDataset(X[:40], Y[:40]), TensorDataset(X[40:], Y[40:])
INDICES = {2: [39, *range(12)], 0: list(range(12, 20)), 1: list(range(20, 39))}
TEST_INDICES = {0: [19, 3, 4], 1: [0, 1, 2, 5, 6], 2: list(range(7, 14))}


class Noisy(Subset):
    def __getitem__(self, at: Any) -> Any:
        x, y = self.dataset[self.indices[at]]
        return x + torch.rand(()), y

    __getitems__ = None


def subsets(data: Any, indices: dict[int, list[int]]) -> list[Any]:
    return [Subset(data, indices[client]) for client in range(3)]


def lists(data: Any, indices: dict[int, list[int]]) -> list[Any]:
    return [list(each) for each in subsets(data, indices)]


FORMS = {
    "mapping": lambda: Dataset.from_torch(TRAIN, TEST, clients=INDICES, test_clients=TEST_INDICES),
    "lazy": lambda: Dataset.from_examples(TRAIN, TEST, clients=INDICES, test_clients=TEST_INDICES),
    "sets and floats": lambda: Dataset.from_arrays(
        *TRAIN.tensors,
        *TEST.tensors,
        clients={str(client): set(each) for client, each in INDICES.items()},
        test_clients=[np.array(TEST_INDICES[client], dtype=float) for client in range(3)],
    ),
    "arrays of objects": lambda: Dataset.from_torch(
        TRAIN,
        TEST,
        clients=np.array(INDICES),
        test_clients=np.array([TEST_INDICES[client] for client in range(3)], dtype=object),
    ),
    "subsets": lambda: Dataset.from_torch(subsets(TRAIN, INDICES), subsets(TEST, TEST_INDICES)),
    "lists": lambda: Dataset.from_clients(lists(TRAIN, INDICES), lists(TEST, TEST_INDICES)),
    "arrays": lambda: Dataset.from_clients(
        {client: TRAIN[each] for client, each in INDICES.items()}, [TEST[TEST_INDICES[client]] for client in range(3)]
    ),
    "key": lambda: Dataset.from_examples(
        *(
            [{"x": data[at][0], "y": data[at][1], "site": client} for client, each in indices.items() for at in each]
            for data, indices in ((TRAIN, INDICES), (TEST, TEST_INDICES))
        ),
        clients="site",
    ),
}


def rows(x: Any, wanted: Any) -> list[list[float]]:
    positions = torch.from_numpy(np.flatnonzero(wanted))
    return sorted((x[positions] if isinstance(x, Tensor) else x.read(positions)[0]).tolist())


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 5), nn.ReLU(), nn.Linear(5, 2))


def simulate(data: Any, strategy: Any = None, every: int = 0, out: Path | None = None, **settings: Any) -> fedsim.Run:
    problem = fedsim.Classification(data, net, Natural(), validation=0, **settings)
    own = {"checkpoint": fedsim.CheckpointSchedule(own_models=True)} if out else {}
    return fedsim.simulate(
        strategy or FedAvg(), problem, stop=fedsim.Stop(rounds=2), clients=3, cohort=3, client_eval_every=every,
        out=out, **own,
    )  # fmt: skip


@pytest.mark.parametrize("form", FORMS)
def test_each_client_has_its_examples_under_its_number(form: str) -> None:
    data = FORMS[form]()
    for client in range(3):
        assert rows(data.train_x, data.train_ids == client) == sorted(X[INDICES[client]].tolist())
        assert rows(data.test_x, data.test_clients == str(client)) == sorted(X[40:][TEST_INDICES[client]].tolist())


@pytest.mark.parametrize("form", ["json", "data sets"])
def test_lists_by_client_reach_the_clients_of_the_project(form: str) -> None:
    parts = [list(range(3 * client, 3 * client + 1 + client % 3)) for client in range(12)]
    if form == "json":  # its keys are texts, of which "10" comes before "2"
        data = Dataset.from_torch(TRAIN, TEST, clients={str(client): parts[client] for client in range(11, -1, -1)})
    else:
        data = Dataset.from_clients([Subset(TRAIN, each) for each in parts], list(TEST))
    problem = fedsim.Classification(data, net, Natural(), validation=0)
    strategy = FedAvg(fedsim.LocalSGD(steps=list(range(1, 13))))
    run = fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=1), clients=12, cohort=12, seed=3)
    assert run.clients["samples"].tolist() == list(map(len, parts))
    assert run.events[:12].sort_values("client")["steps"].tolist() == list(range(1, 13))


@pytest.mark.parametrize("make", [Dataset.from_torch, Dataset.from_examples])
def test_indices_may_overlap_and_leave_examples_out(make: Any) -> None:
    data = make(TRAIN, TEST, clients={"a": [0, 2], "b": [2, 4, 6]}, test_clients={"a": [1], "b": [1, 2]})
    assert rows(data.train_x, data.train_ids == 1) == sorted(X[[2, 4, 6]].tolist())
    assert rows(data.test_x, data.test_clients == "b") == sorted(X[[41, 42]].tolist())
    assert data.train_y.tolist() == [0] * 5
    assert data.classes == 2
    assert len(data.test_y) == 21
    assert data.notes[0] == "left out 36 training examples that no client has"
    assert len(data.notes) == 3
    with pytest.raises(fedsim.ConfigError, match="overlap, so a test set cannot be split off"):
        make(TRAIN, clients={"a": range(30), "b": range(20, 40)})


def test_a_random_transformation_of_a_later_client_stays_random() -> None:
    assert Dataset.from_clients([Subset(TRAIN, range(20)), Noisy(TRAIN, range(20, 40))], TEST).is_lazy


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Dataset.from_torch(TRAIN, clients={0: [1, 40]}), r"clients\[0\] has the index 40; allowed: .* 39"),
        (lambda: Dataset.from_torch(TRAIN, clients={0: [-1]}), "has the index -1"),
        (lambda: Dataset.from_torch(TRAIN, clients={0: [0.5]}), "has the index 0.5"),
        (lambda: Dataset.from_torch(TRAIN, clients={0: Y[:40] == 1}), "must be a list of indices"),
        (lambda: Dataset.from_torch(TRAIN, clients={0: 3}), "must be a list of indices"),
        (lambda: Dataset.from_torch(TRAIN, clients={}), "has no indices"),
        (lambda: Dataset.from_torch(TRAIN, clients=INDICES, test_clients=[0]), "no effect without test examples"),
        (lambda: Dataset.from_torch(TRAIN, TEST, clients=INDICES, test_clients=[0]), "20 test examples, but 1"),
        (lambda: Dataset.from_clients([DataLoader(TRAIN)]), r"train\[0\] is a DataLoader.*give its dataset"),
        (lambda: Dataset.from_clients(TRAIN), "one data set for each client"),
        (lambda: Dataset.from_torch(lists(TRAIN, INDICES)), "from_clients"),
        (lambda: fedsim.Classification(subsets(TRAIN, INDICES)), "from_clients"),
        (lambda: simulate(Dataset.from_clients(subsets(TRAIN, INDICES), TEST), private="head"), "client_test=0.2"),
        (lambda: fedsim.Classification(FORMS["mapping"](), net, Iid(), private="head"), "partition=natural"),
    ],
)
def test_mistakes_are_rejected(make: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make()


@pytest.mark.parametrize(
    ("form", "strategy", "settings"),
    [("mapping", FedAvg, {"private": "head"}), ("lazy", FedAvg, {"private": "head"}), ("lists", FedProto, {})],
)
def test_personal_models_are_tested_on_the_given_examples(
    form: str, strategy: Any, settings: Any, tmp_path: Path
) -> None:
    run = simulate(FORMS[form](), strategy(), out=tmp_path, **settings)
    for at, row in run.clients.iterrows():
        x, y = TEST[TEST_INDICES[at]]
        (module := net()).load_state_dict(load_file(tmp_path / f"own_models/{at}.safetensors"))
        assert row["loss"] == pytest.approx(nn.functional.cross_entropy(module(x), y).item(), abs=1e-6)
        assert (row["samples"], row["test_samples"]) == (len(INDICES[at]), len(y))


def test_a_shared_model_is_tested_at_clients_only_on_request() -> None:
    plain, tested = simulate(FORMS["mapping"]()), simulate(FORMS["mapping"](), every=1)
    assert "test_samples" not in plain.clients
    assert tested.clients["test_samples"].tolist() == [3, 5, 7]
    assert plain.manifest["model_sha256"] == tested.manifest["model_sha256"]


def test_a_file_shows_only_when_it_is_read_whether_its_test_examples_have_clients(tmp_path: Path) -> None:
    arrays = {
        "x_train": X[:40],
        "y_train": Y[:40],
        "x_test": X[40:],
        "y_test": Y[40:],
        "client_train": np.arange(40) % 3,
    }
    np.savez(tmp_path / "with.npz", **arrays, client_test=np.arange(20) // 10)
    np.savez(tmp_path / "without.npz", **arrays)
    assert sorted(simulate(NpzFile(str(tmp_path / "with.npz")), private="head").clients["test_samples"]) == [0, 10, 10]
    without = NpzFile(str(tmp_path / "without.npz"))
    assert "test_samples" not in simulate(without, every=1, client_validation=0.2).clients
    for settings in ({"private": "head"}, {"every": 1}):
        with pytest.raises(ConfigError, match="set problem"):
            simulate(without, **settings)
