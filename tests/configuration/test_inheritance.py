"""Another choice replaces a part of an experiment together with its settings."""

from __future__ import annotations

from pathlib import Path

import pytest

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.choices import CONFIG_FOLDER
from fedsim.configuration.command_line import compose_command
from fedsim.core.errors import ConfigError
from fedsim.core.messages.repeats import shown_texts


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shown_texts().clear()


def composed(words):
    return compose_command(words.split(), "")[0]


@pytest.mark.parametrize("name", sorted(path.stem for path in CONFIG_FOLDER.glob("experiment/*.yaml")))
def test_each_experiment_takes_other_parts(name):
    words = "data=digits model=lenet partition=iid availability=markov schedule=exponential"
    if name in ("coding", "rerce"):  # they have neither data nor local steps
        words += " problem=classification strategy=fedavg"
    config, choices = compose_command([f"experiment={name}", *words.split()], "")
    built, alone = Assembly(config, choices).config, composed(words)
    for group in ("data", "model", "schedule"):
        assert built[group] == alone[group]
    for group in ("partition", "availability"):  # these inherit `minimum` and `slot`
        assert built[group].keys() == alone[group].keys()


@pytest.mark.parametrize(
    ("text", "words", "same"),
    [
        ("partition.alpha: 3", "partition=iid ~partition.alpha", "partition=iid"),
        ("partition.alpha: 3", "partition=equal_dirichlet", "partition=equal_dirichlet partition.alpha=3"),
        ("model: cnn\npartition.alpha: 3", "problem=quadratic", "problem=quadratic"),
        ("strategy: dfedavg\ntopology: grid\nstrategy.gossip: 2", "strategy=fedadam", "strategy=fedadam"),
        ("availability: bernoulli\navailability.slot: round", "availability=markov", "availability=markov"),
        ("availability: bernoulli\navailability.slot: round", "availability=cyclic", "availability=cyclic"),
        (
            "availability: markov\navailability.slot: round",
            "availability=cyclic",
            "availability=cyclic availability.slot=round",
        ),
        ("availability: bernoulli\navailability.slot: round", *["availability=markov availability.slot=round"] * 2),
        ("availability: bernoulli\navailability.slot: 5", "availability=cyclic", "availability=cyclic"),
        ("partition._target_: fedsim.data.partitions.Iid", "partition=shard", "partition=shard"),
        ("attack: sign_flip\nattack.share: 0.3\nrounds: 3", "~attack ~rounds", ""),
        ("defaults: [other]\npartition: iid\n~clients:", "", "partition=iid"),
    ],
)
def test_the_result_is_that_of_the_plain_command(text, words, same):
    Path("other.yaml").write_text("partition.alpha: 3\nclients: 7")
    Path("mine.yaml").write_text(text)
    assert composed(f"experiment=mine.yaml {words}") == composed(same)


def test_one_line_names_what_is_left_out(caplog):
    composed("experiment=lm model=mlp")
    assert caplog.messages == ["model=mlp ignores model.every=True, model.width=32."]


def test_a_setting_of_another_part_that_has_no_effect_names_the_tilde():
    with pytest.raises(ConfigError, match=r"'~local.batch_size' removes"):
        Assembly(*compose_command(["experiment=graphs", "problem=quadratic"], ""))


@pytest.mark.parametrize("words", ["first partition.alpha=1", "first ++partition.alpha=1", "typo"])
def test_typed_and_misspelt_keys_are_still_rejected(words):
    Path("typo.yaml").write_text("partition.alpah: 1")
    with pytest.raises(ConfigError, match=r"partition.alp..=1: unknown key"):
        Assembly(*compose_command(f"partition=iid experiment={words}".split(), ""))


def test_each_member_of_a_sweep_inherits_what_its_part_has():
    words = "experiment=defences partition=iid,dirichlet ~partition.minimum ~attack ~eval_every rounds=1 out=sweep"
    runs = fedsim.sweep(*words.split(), jobs=1)
    assert {run.setting("partition.alpha") for run in runs} == {None, 0.5}
    assert {(run.manifest["choices"]["attack"], run.setting("eval_every")) for run in runs} == {("none", "auto")}
    assert 10 not in {run.setting("partition.minimum") for run in runs}


@pytest.mark.parametrize(
    ("strategy", "key", "value"),
    [
        ("fedprox", "local.prox", 0.5),
        ("fedadam", "server", "momentum"),
        ("fedavg", "local.lr", 0.5),
        ("fedavg", "rounds", 3),
    ],
)
def test_a_removed_setting_gets_the_default_of_the_strategy(strategy, key, value):
    Path("changed.yaml").write_text(f"strategy: {strategy}\n{key}: {value}")
    found, expected = (
        compose_command([*words, "out=null"], "")[0]
        for words in (["experiment=changed.yaml", f"~{key}"], [f"strategy={strategy}"])
    )
    assert found == expected
