"""A setting is stored under the name of its argument."""

import dataclasses
import inspect
from pathlib import Path

import numpy as np
import yaml
from hydra.utils import get_object

from fedsim.core.randomness import Randomness
from fedsim.core.settings.arguments import Calls, settings_of
from fedsim.data.partitions import Dirichlet, LabelTable
from fedsim.optimizers import CosineDecay, Schedule
from fedsim.strategies.fedbuff import FedBuff


def test_the_arguments_of_each_dataclass_are_its_fields():
    files = (Path(__file__).parents[3] / "conf").glob("*/*.yaml")
    names = {(yaml.safe_load(each.read_text()) or {}).get("_target_") for each in files} - {None}
    names.remove("fedsim.optimizers.TorchOptimizer")  # its constructor takes any arguments, and records them
    kinds = list(filter(dataclasses.is_dataclass, map(get_object, names)))
    assert kinds
    for kind in kinds:
        fields = {each.name for each in dataclasses.fields(kind) if each.init}
        assert set(inspect.signature(kind).parameters) == fields | ({"warmup"} if issubclass(kind, Schedule) else set())


def test_the_warmup_of_a_schedule_is_a_setting_although_it_is_no_field():
    own = dataclasses.make_dataclass("Own", [("scale", float)], bases=(Schedule,))
    own.__module__ = __name__
    assert settings_of(CosineDecay(5, warmup=2))["warmup"] == settings_of(own(0.5, warmup=2))["warmup"] == 2
    assert settings_of(CosineDecay(5))["warmup"] == 0
    assert "warmup" not in settings_of(own(0.5))


def test_the_seed_of_a_partition_is_an_attribute():
    def sizes(partition):
        return partition.split(LabelTable(np.arange(400) % 4, 4), 3, Randomness(0)).sizes.tolist()

    ours, own = Dirichlet(seed=1), type("Own", (Dirichlet,), {})(seed=1)
    assert ours.seed == own.seed == 1
    ours.seed = own.seed = 2
    assert sizes(ours) == sizes(own) == sizes(Dirichlet(seed=2)) != sizes(Dirichlet(seed=1))


def test_the_notes_in_a_part_have_the_same_order_in_every_process():
    names = list(Calls.of(FedBuff()).left)
    assert len(names) > 5
    assert names == sorted(names)
