"""Settings that are derived from another run's equal those that a new composer makes in full."""

from __future__ import annotations

import inspect
from pathlib import Path
from unittest.mock import Mock

import pytest
from omegaconf import OmegaConf

from fedsim.configuration import compose
from fedsim.configuration.compose import Composer
from fedsim.configuration.overrides import expand, read_words
from fedsim.configuration.resolving import choice_names, resolved
from fedsim.core.messages.repeats import run_warnings
from fedsim.sweeps.one_run.naming import folder_name, subdir


@pytest.fixture(autouse=True)
def with_hydra_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(compose, "compose", inspect.unwrap(compose.compose))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("words", "later"),
    [
        ("seed=0,1 local.lr=1,0.5,0.25 hydra.sweep.subdir='${member_name:seed,local.lr}'", ""),
        ("seed=1,2 local.steps=${seed}", ""),
        ("local.steps=1,2 local.batch_size=${.steps}", ""),
        ("seed=1,2 local.steps='${oc.select:seed}'", ""),
        ("local.steps=1,2 seed=${hydra:job.num}", ""),
        ("local.steps=1,2 +copy=${local}", ""),
        ("rounds=3,4 schedule=cosine hydra.sweep.subdir=a,b", ""),
        ("model.hidden=[4,4] model.hidden.0=4,8", ""),
        ("out=1,2", ""),
        ("seed=1,2", "seed=1"),
        ("seed=1,2", "++seed=1"),
        ("strategy=fedadam strategy.server_lr=1.0,0.5", ""),
        ("experiment=first strategy=fedavg,fedbuff seed=0,1", ""),
        ("strategy=fedbuff,fedprox,fedavg,fedpg", ""),
        ("strategy=fedavg,fedbuff +strategy.more=1", ""),
        ("schedule=constant,cosine model=mlp,cnn", ""),
    ],
)
def test_derived_settings_equal_those_composed_in_full(words: str, later: str) -> None:
    composer = Composer()
    for number, run in enumerate(expand(read_words(words.split()))):
        derived, whole = composer.settings([*run, *later.split()], number), Composer()([*run, *later.split()])
        whole.hydra.job.num, whole.hydra.job.id = number, str(number)
        assert repr([derived.values, derived.choices]) == repr([resolved(whole), choice_names(whole.hydra)])
        assert OmegaConf.to_container(derived.config()) == OmegaConf.to_container(whole)
        assert folder_name(derived, number) == subdir(whole)
        derived.values["local"].clear()  # the next run has its own


def test_runs_with_other_numbers_are_composed_once_and_each_is_warned(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("empty.yaml").touch()
    monkeypatch.setattr(compose, "FullComposition", in_full := Mock(wraps=compose.FullComposition))
    composer = Composer()
    for run in expand(["experiment=empty.yaml", "seed=0,1", "local.lr=0.1,0.2", "overwrite=true,false"]):
        with run_warnings() as warned:
            composer.settings(run)
        assert "has no settings" in "".join(warned)
    assert in_full.call_count == 2
