"""Transforms with their own generators, by stand-ins with the methods of MONAI and Albumentations."""

import random
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Dataset, Subset

import fedsim
from fedsim.core.randomness import has_drawn, seeded
from fedsim.data.partitions import Iid
from fedsim.strategies.fedavg import FedAvg


class Monai:
    def __init__(self, scale=1):
        self.R, self.scale = np.random.RandomState(), scale

    def set_random_state(self, seed=None, state=None):
        self.R = state or np.random.RandomState(seed)

    def __call__(self, x):
        return x + self.scale * self.R.rand(2)


class Albumentations:
    """Two steps, which get the same numbers from ``set_random_seed``, as in the library."""

    def __init__(self):
        self.set_random_seed(None)

    def set_random_seed(self, seed):
        self.steps = [random.Random(seed), random.Random(seed)]

    def set_random_state(self, random_generator, py_random):
        self.steps = [py_random, py_random]

    def __call__(self, x):
        return x + [each.random() for each in self.steps]


class Scans(Dataset):
    def __init__(self, transform=np.asarray):
        self.transform = transform

    def __len__(self):
        return 20

    def __getitem__(self, at):
        return self.transform(np.zeros(2)), int(at) % 2


class Twice(ConcatDataset):
    def __len__(self):
        return 2 * super().__len__()

    def __getitem__(self, at):
        return super().__getitem__(at // 2)


FORMS = {
    "alone": lambda make: Scans(make()),
    "subset": lambda make: Subset(ConcatDataset([Scans(make()), Scans(make())]), torch.arange(-25, -15)),
    "after plain examples": lambda make: ConcatDataset([Scans(), Scans(make())]),
    "subclass": lambda make: Twice([Scans(make()), Scans(make())]),
    "clients": lambda make: [Scans(), Subset(Scans(make()), range(10)), Subset(Scans(make()), range(4))],
}


def examples_of(source):
    return fedsim.Dataset.from_torch(source, Scans()).train_x


def last(examples, seed):
    return examples.read(torch.arange(len(examples))[-8:], seed)[0]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("make", [Monai, Albumentations])
def test_a_batch_depends_only_on_its_seed(make, form):
    one, other = (examples_of(FORMS[form](make)) for _ in range(2))
    batches = torch.stack([last(one, 1), last(one, 2)])
    assert last(other, 2).equal(batches[1])
    assert one.fingerprint == other.fingerprint
    assert len(batches.unique()) == batches.numel()  # no two steps, examples, clients or batches share numbers


def test_a_transform_with_only_set_random_seed_is_seeded():
    class Older(Albumentations):
        set_random_state = None

    one, other = (examples_of(Scans(Older())) for _ in range(2))
    assert last(one, 1).equal(last(other, 1))
    assert not last(one, 1).equal(last(one, 2))


def test_a_data_set_of_monai_that_seeds_its_transform_is_seeded(monkeypatch):
    class Images(Monai, Scans):
        def __getitem__(self, at):
            return self(np.zeros(2)), at % 2

    monkeypatch.setitem(sys.modules, "monai.transforms", SimpleNamespace(Randomizable=Monai))
    assert last(examples_of(Images()), 1).equal(last(examples_of(Images()), 1))


def test_a_batch_does_not_seed_the_transforms_of_other_clients():
    clients = [Scans(Monai()), Scans(Monai())]
    examples, before = examples_of(clients), clients[0].transform.R
    last(examples, 1)
    assert clients[0].transform.R is before


@pytest.mark.parametrize("scale", [0, 1])
def test_only_a_random_transform_counts_as_augmentation(scale):
    """Features of a frozen backbone are kept unless ``has_drawn`` shows an augmentation."""
    assert fedsim.Dataset.from_torch(Scans(Monai(scale))).is_lazy == bool(scale)
    examples = fedsim.Dataset.from_examples(Scans(Monai(scale))).train_x
    with seeded(0):
        examples.items(np.arange(4))
        assert has_drawn(0, torch.device("cpu")) == bool(scale)


class SeedsGlobally:
    def set_random_state(self, seed):
        np.random.seed(seed)

    def __call__(self, x):
        return x + np.random.rand(2)


class OtherMethod(SeedsGlobally):
    def set_random_state(self, state):
        raise AssertionError


class GivenGlobal(Monai):
    def __init__(self):
        self.R, self.scale = np.random, 1


@pytest.mark.parametrize("make", [SeedsGlobally, OtherMethod, GivenGlobal])
def test_a_transform_on_the_global_generators_keeps_its_numbers(make):
    expected = torch.tensor(np.random.RandomState(7).rand(8, 2)).float()
    assert last(examples_of(Scans(make())), 7).equal(expected)


@pytest.mark.parametrize("make", [Monai, Albumentations])
def test_the_line_of_the_refusal_works_for_another_place(make, monkeypatch):
    monkeypatch.setitem(sys.modules, "albumentations", SimpleNamespace())
    names, line = {"t": make(), "np": np, "random": random}, ""

    def hidden(x):
        exec(line, names)
        return names["t"](x)

    with pytest.raises(fedsim.ConfigError) as refusal:
        examples_of(Scans(hidden))
    line = re.search(f"`([^`]+)` for {make.__name__}", str(refusal.value), re.IGNORECASE)[1]
    assert len(last(examples_of(Scans(hidden)), 1).unique()) == 16
    assert line in (Path(__file__).parents[3] / "docs/how-to/images.md").read_text()


def test_a_resumed_run_has_the_same_bits_and_its_predictions_stay_random(tmp_path):
    def simulate(**more):
        with seeded(0):
            problem = fedsim.Classification(Scans(Monai()), nn.Linear(2, 2), Iid())
        return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=3), clients=2, cohort=2, **more)

    def stop(sim):
        if sim.version >= 2:
            raise ZeroDivisionError

    stored = {"out": tmp_path / "run", "checkpoint": fedsim.CheckpointSchedule(seconds=None, events=1)}
    with pytest.raises(ZeroDivisionError):
        simulate(observer=stop, **stored)
    run, new = simulate(), Scans(Monai())
    assert simulate(resume=True, **stored).manifest["model_sha256"] == run.manifest["model_sha256"]
    assert not run.predict(new).equals(run.predict(new))  # users average several of them
