"""What tests share of a configuration is what Hydra composes."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from functools import cache
from itertools import zip_longest

import pytest
from hydra import compose, initialize_config_module
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf
from support.shared_choices import is_plain, sharing

from fedsim.configuration.choices import CONFIG_FOLDER, GROUPS
from fedsim.configuration.resolving import choice_names, resolved
from fedsim.core.errors import ConfigError


@cache
def composed(*overrides: str) -> DictConfig:
    with initialize_config_module("fedsim.conf", version_base="1.3"):
        return compose("config", list(overrides), return_hydra_config=True)


def by_hydra(overrides: Sequence[str], mode: RunMode = RunMode.RUN) -> DictConfig:
    return copy.deepcopy(composed(*overrides))


@pytest.mark.parametrize(
    "overrides",
    [
        ["strategy=scaffold_m", "problem=quadratic", "topology=random"],
        ["model=cnn", "server=momentum", "pool=ray"],
        ["experiment=first", "strategy=fedbuff"],
        ["strategy=diloco", "local=sam", "model=cnn"],
        ["experiment=graphs", "partition=equal_dirichlet", "availability=markov"],
        ["strategy=fedavg", "strategy=fedasync"],
        ["hydra.verbose=true", "local=sam"],
    ],
)
def test_shared_choices_are_what_hydra_makes_of_them(overrides: list[str]) -> None:
    shared, expected = sharing(by_hydra), by_hydra(overrides)
    for _ in range(2):  # from nothing, and from what is there then
        config = shared(overrides)
        assert list(config) == list(expected)
        assert resolved(config) == resolved(expected)
        assert choice_names(config.hydra) == choice_names(expected.hydra)
        assert OmegaConf.is_struct(config) == OmegaConf.is_struct(expected)
        OmegaConf.update(config, "local.lr", 17.0)


def test_what_is_wrong_is_said_by_whoever_composes() -> None:
    def refusing(overrides: Sequence[str], mode: RunMode = RunMode.RUN) -> DictConfig:
        if "model=nope" in overrides:
            raise ConfigError("model=nope: unknown name")
        return by_hydra(overrides)

    with pytest.raises(ConfigError, match=r"^model=nope: unknown name$"):
        sharing(refusing)(["local=sam", "model=nope"])


def test_hydra_composes_every_plain_choice_to_what_tests_share() -> None:
    files = [filter(is_plain, sorted((CONFIG_FOLDER / group).glob("*.yaml"))) for group in GROUPS]
    shared = sharing(by_hydra)
    for row in zip_longest(*files):  # one of each group at a time
        overrides = [f"{path.parent.name}={path.stem}" for path in row if path]
        ours, expected = (OmegaConf.to_container(each(overrides)) for each in (shared, by_hydra))
        assert repr({**ours, "hydra": None}) == repr({**expected, "hydra": None})


def test_only_presets_are_composed() -> None:
    asked: list[tuple[str, ...]] = []

    def counting(overrides: Sequence[str], mode: RunMode = RunMode.RUN) -> DictConfig:
        asked.append(tuple(overrides))
        return by_hydra(overrides)

    shared = sharing(counting)
    for overrides in (["local=sam", "server=momentum"], ["strategy=fedadam"], ["strategy=fedadam", "pool=ray"]):
        shared(overrides)
    assert asked == [(), ("strategy=fedadam",)]
