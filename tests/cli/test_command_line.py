"""What people write on the command line: paths with odd characters, words that need quotes, keys of other programs."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

import pytest
from hydra.core.override_parser.overrides_parser import OverridesParser
from hypothesis import given
from hypothesis import strategies as st
from omegaconf import OmegaConf

from fedsim.cli.main import main
from fedsim.configuration import choices as config
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.choices import choices
from fedsim.configuration.compose import compose_run
from fedsim.configuration.constructors import convert
from fedsim.configuration.overrides import read_words
from fedsim.core.errors import ConfigError
from fedsim.core.messages.shell import quoted
from fedsim.core.settings.config_hash import config_sha256


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Every test runs in a folder of its own, whose name holds all that may be in one."""
    path = tmp_path / "Jürgen's [old], (2) ${x} \\ #1"
    path.mkdir()
    monkeypatch.chdir(path)
    return path


def value(override: str) -> object:
    """What Hydra makes of an override's value."""
    return OverridesParser.create().parse_override(override).value()


# ---- texts ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    ["~/data", "~", "/home/Jürgen/x", "copy (2)", "it's", "a=b", "C:\\x", "日本", "a#1 & b;", "50% <new>", "a|b"],
)
def test_a_value_that_is_a_text_needs_no_quotes_but_the_shells(text: str) -> None:
    (word,) = read_words([f"out={text}"])
    assert value(word) == text


@given(st.text(alphabet="ab\\'\"${}, \t\n[]()~#:=é", max_size=8))
def test_a_quoted_text_is_read_back_whatever_it_holds(text: str) -> None:
    read = value(f"out={quoted(text, literally=True)}")
    assert OmegaConf.create({"out": read}).out == text


def test_what_hydra_reads_is_left_alone() -> None:
    words = ["seed=1,2", "+a.b=[1, 2]", "~strategy", "out='a b'", "local.lr=range(1,3)", "x={a: 1}", "y=${seed}"]
    assert read_words(words) == words
    assert value(read_words(["x=~/runs/${seed}"])[0]) == "~/runs/${seed}"
    assert read_words(["x=~/a,b"]) == ['x="~/a",b']  # a comma separates values


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("local.epochs=[1, 2]", "; a value with a blank needs quotes: 'local.epochs=[1, 2]'"),
        ("seed=1 out=my old runs", "; a value with a blank needs quotes: 'out=my old runs'"),
        ("lr = 0.1", "; write it without blanks"),
        ("rounds", "; write it without blanks"),
        ("seed=range(3", ""),
        ("strategy=[fedavg", ""),
        ("out='x", ""),
    ],
)
def test_a_word_that_is_no_override_comes_with_how_to_write_it(words: str, hint: str) -> None:
    with pytest.raises(ConfigError) as wrong:
        read_words(words.split())
    assert str(wrong.value).partition(": cannot be read as key=value")[2] == hint
    if "'" in hint:
        assert read_words(shlex.split(hint.partition("quotes: ")[2]))


def test_a_text_with_commas_is_told_from_a_sweep(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "data=npz", "data.path=/a,b.npz"]) == 2
    error = capsys.readouterr().err
    assert "several values are a sweep, add -m; a text with commas needs quotes: 'data.path=\"/a,b.npz\"'" in error
    assert main(["run", "data=npz", 'data.path="/a,b.npz"']) == 2
    assert "data.path=/a,b.npz: no such file" in capsys.readouterr().err


# ---- keys that are meant -------------------------------------------------------------------------

MEANT = {
    "lr=0.1": "did you mean local.lr?",
    "batch_size=8": "did you mean local.batch_size?",
    "epochs=3": "did you mean local.epochs?",
    "learning_rate=0.1": "did you mean local.lr?",
    "momentum=0.9": "did you mean local.momentum?",
    "momentum=0.9 server=momentum": "did you mean local.momentum or server.momentum?",
    "alpha=0.1": "did you mean partition.alpha?",
    "gossip=2 strategy=dfedavg": "did you mean strategy.gossip?",
    "prox=0.1 strategy=fedprox": "did you mean local.prox?",
    "strategy.lr=0.1": "did you mean local.lr?",
    "strategy=fedbuff strategy.buffers=2": "did you mean problem.buffers or strategy.buffer_size?",
    "training.lr=0.1": "did you mean local.lr?",
    "+lr=0.1": "did you mean local.lr?",
    "num_rounds=3": "did you mean rounds?",
    "strategy=fedbuff strategy.buffersize=1": "did you mean 'buffer_size'? (allowed: buffer_size, concurrency, "
    "max_staleness, server_lr, staleness, staleness_a, staleness_b, unbiased, weighting)",
    "topk=3": "did you mean compression=topk?",
    "foo.bar=1": "unknown key, `fedsim run --help` lists all",
    "local=fedprox": "did you mean strategy=fedprox?",
    "data=dirichlet": "did you mean partition=dirichlet?",
    "strategy=SCAFFOLD": "did you mean 'scaffold'?",
    "--rounds=3": "settings have no dashes: rounds=3",
}


@pytest.mark.parametrize("words", MEANT)
def test_the_key_that_is_meant_is_found_among_those_that_there_are(
    words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", *words.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert any(line.startswith(f"fedsim: {word.lstrip('+')}: ") for word in words.split())
    assert line.endswith(MEANT[words])


# ---- what else lies in the folder ----------------------------------------------------------------

PHONE = "# A phone\n_target_: fedsim.devices.compute.ConstantCompute\nmean: 2.0\n"


def write(path: str, text: str) -> None:
    """A file below the working directory."""
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text, encoding="latin-1")


def test_a_hydra_project_in_the_folder_does_not_disturb(capsys: pytest.CaptureFixture[str]) -> None:
    write("conf/config.yaml", "defaults:\n  - data: mnist\n  - model: mlp\n")
    write("conf/__init__.py", "")
    write("conf/data/mnist.yaml", "_target_: torchvision.datasets.MNIST\nroot: .\n")
    write("conf/model/mlp.yaml", "_target_: mine.Mlp\nlayers: 3\n")
    write("conf/model/cnn.yaml", "layers: 3\n")
    write("conf/strategy/fedavg.yaml", "_target_: mine.FedAvg\n")
    write("conf/compute/phone.yaml", PHONE)
    write("conf/experiment/mine.yaml", "# @package _global_\ndefaults:\n  - override /data: mnist\n")
    folder = Path.cwd()
    made = compose_run(["compute=phone", "model=cnn"], folder)  # the user's cnn has no _target_
    assert made[0]["compute"]["mean"] == 2.0
    assert made[0]["model"] == {"_target_": "fedsim.problems.models.Cnn"}
    assert made[1]["strategy"] == "fedavg"
    assert main(["run", "--help"]) == main(["list", "data"]) == 0
    assert "torchvision.datasets" not in capsys.readouterr().out
    for override, path in (
        ("data=mnist", "conf/data/mnist.yaml"),
        ("model=mlp", "conf/model/mlp.yaml"),
        ("strategy=fedavg", "conf/strategy/fedavg.yaml"),
        ("experiment=mine", "conf/data/mnist.yaml"),
    ):
        with pytest.raises(ConfigError, match=f"{path}; rename the file"):
            compose_run([override], folder)


def test_a_copy_of_a_choice_runs_after_its_description_has_changed(folder: Path) -> None:
    write("conf/faults/dropout.yaml", "# Old words\n_target_: fedsim.devices.Faults\ndropout: 0.1  # old words\n")
    assert compose_run(["faults=dropout"], folder)[0]["faults"]["dropout"] == 0.1


def test_what_is_chosen_reaches_constructors_that_hand_it_on_and_is_refused_by_others(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    head = "from fedsim.strategies.fedavg import FedAvg\nfrom fedsim import Classification\n"
    method = "class {}(FedAvg):\n    def __init__(self, beta{}):\n        super().__init__({})\n"
    problem = "class Problem(Classification):\n    def __init__(self, **more):\n        super().__init__(**more)\n"
    write("handing.py", head + method.format("On", ", **more", "**more") + method.format("Off", "", "") + problem)
    write("conf/strategy/on.yaml", "_target_: handing.On\nbeta: 1\nweighting: uniform\n")
    write("conf/strategy/off.yaml", "_target_: handing.Off\nbeta: 1\n")
    write("conf/problem/own.yaml", "_target_: handing.Problem\n")
    monkeypatch.syspath_prepend(str(folder))
    words = ["local.lr=0.25", "server=momentum", "problem=own", "model=logistic", "partition=iid"]
    made = Assembly(*compose_run(["strategy=on", *words], folder))
    assert made.strategy.jobs["train"].lr == 0.25
    assert type(made.strategy.server).__name__ == "Momentum"
    assert type(made.problem.model).__name__ == "Logistic"  # type: ignore[attr-defined]
    with pytest.raises(ConfigError, match=r"^local\.lr=0\.25: strategy=off has no use for it; leave out local$"):
        Assembly(*compose_run(["strategy=off", "local.lr=0.25"], folder))


def test_the_users_own_search_path_is_searched_too(folder: Path, tmp_path: Path) -> None:
    write("conf/compute/phone.yaml", PHONE)
    (tmp_path / "more/network").mkdir(parents=True)
    (tmp_path / "more/network/slow.yaml").write_text("_target_: fedsim.devices.network.ConstantNetwork\ndown: 1.0\n")
    more = f"hydra.searchpath=['file://{tmp_path / 'more'}']"
    made = compose_run([more, "compute=phone", "network=slow"], folder)[0]
    assert (made["compute"]["mean"], made["network"]["down"]) == (2.0, 1.0)


def test_only_files_that_are_asked_for_are_parsed(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write("annotations.yaml", "images:\n" + "  - {id: 1, _target_: cat}\n" * 1000)
    write("mine.yaml", "# Mine\n_target_: fedsim.strategies.fedavg.FedAvg\n")
    write("other.yaml", "_target_: other.Other\n")
    os.mkfifo("pipe.yaml")  # reading it would wait for ever
    read: list[str] = []
    load = config.load_choice
    monkeypatch.setattr(config, "load_choice", lambda group, path: (read.append(path), load(group, path))[1])
    compose_run(["strategy=fedbuff"], folder)
    assert not any(path.is_relative_to(folder) for path in read)
    assert compose_run(["strategy=mine"], folder)[1]["strategy"] == "mine"
    assert {path for path in read if path.is_relative_to(folder)} == {folder / "mine.yaml"}
    assert {"mine", "other"} <= choices("strategy", folder).keys()
    assert not {"annotations", "pipe"} & choices("strategy", folder).keys()


def test_a_strategy_of_another_folder_is_unknown(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write("mine.yaml", "_target_: fedsim.strategies.fedavg.FedAvg\n")
    compose_run(["strategy=mine"], folder)
    (folder / "other").mkdir()
    monkeypatch.chdir(folder / "other")
    with pytest.raises(ConfigError, match=r"^strategy=mine: unknown name"):
        compose_run(["strategy=mine"], folder / "other")


BROKEN = {
    "strategy=tab": ("tab.yaml", "_target_: x.Y\n\tmean: 1\n", r"tab\.yaml line 2: cannot be read as yaml: found char"),
    "compute=tab": ("conf/compute/tab.yaml", "_target_: x.Y\n\tmean: 1\n", r"compute/tab\.yaml line 2: cannot be read"),
    "strategy=notes": ("notes.yaml", "a: 1\n", r"^strategy=notes: .*notes\.yaml has no _target_ at its beginning"),
}


@pytest.mark.parametrize("override", BROKEN)
def test_a_yaml_file_that_cannot_be_read_is_named(override: str, folder: Path) -> None:
    path, text, said = BROKEN[override]
    write(path, text)
    with pytest.raises(ConfigError, match=said):
        compose_run([override], folder)


# ---- types ---------------------------------------------------------------------------------------


def test_texts_from_the_environment_are_numbers_where_numbers_are_due(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in (("TASK", "08"), ("RATE", " 0.5 "), ("YES", "true"), ("YEAR", "2024")):
        monkeypatch.setenv(name, text)
    words = [
        "seed=${oc.env:TASK}",
        "local.lr=${oc.env:RATE}",
        "local.keep_model=${oc.env:YES}",
        "clients=07",
        "cohort=2",
    ]
    made = Assembly(*compose_run([*words, "pool.group=${oc.env:TASK}", "out=${oc.env:YEAR}"], folder))
    assert (made.seed, made.clients, made.pool.group, made.out) == (8, 7, 8, Path("2024"))
    assert made.strategy.jobs["train"].lr == 0.5
    plain = Assembly(*compose_run(["seed=8", "local.lr=0.5", "local.keep_model=true", "clients=7", "cohort=2"], folder))
    assert config_sha256(made.config) == config_sha256(plain.config)


@pytest.mark.parametrize(
    ("value", "hint", "expected"),
    [
        ([1, 2, 1.5], float | list[float], [1, 2, 1.5]),
        (["1", 2.0], int | list[int], [1, 2]),
        ("1e-3", float, 1e-3),
        (".5", float | None, 0.5),
        ("3", str | None, "3"),
        ("3", int | str, 3),
        ("auto", int | str, "auto"),
        (2024, str, "2024"),
        (True, bool, True),
        (None, int | None, None),
    ],
)
def test_a_value_is_made_what_is_due(value: object, hint: object, expected: object) -> None:
    found = convert("key", value, hint)
    assert found == expected
    assert type(found) is type(expected)


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (True, int), (True, float), ("1,5", float), ("0x10", int), ("1_000", int), (1.5, int), ([1, "x"], list[int]),
        ([1], int), (1.0, str), (None, float), ("", int), ("yes", bool), (1, bool), ({"a": 1}, list[int]),
    ],
)  # fmt: skip
def test_what_is_not_certain_is_rejected(value: object, hint: object) -> None:
    with pytest.raises(ConfigError, match=r"^key=.*: must be "):
        convert("key", value, hint)
