"""An experiment file gives the configuration of the command that it spells out, however it is written and saved."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from fedsim import ConfigError
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import Composer, compose_run
from fedsim.configuration.overrides import read_words
from fedsim.core.messages.shell import override
from fedsim.runs import load

COMMAND = ["strategy=fedbuff", "strategy.buffer_size=3", "local.lr=0.5", "local.steps=2", "clients=12", "out=Käse"]
PLAIN = "strategy: fedbuff\nstrategy.buffer_size: 3\nlocal.lr: 5e-1\nlocal:\n  steps: 2\nclients: 12\nout: Käse\n"
VALUES = "strategy: {buffer_size: 3}\nlocal: {lr: 0.5, steps: 2}\nclients: 12\nout: Käse\n"
HYDRA = f"# @package _global_\ndefaults:\n  - override /strategy: fedbuff\n{VALUES}"


def composed(folder: Path, name: str, content: bytes, *words: str) -> tuple[dict, dict]:
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_bytes(content)
    return without_name(compose_run(words or ["experiment=mine"], folder))


def without_name(run: tuple[dict, dict]) -> tuple[dict, dict]:
    return run[0], {group: name for group, name in run[1].items() if group != "experiment"}


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict, dict]:
    return compose_run(read_words(COMMAND), tmp_path_factory.mktemp("empty"))


@pytest.mark.parametrize(
    "content",
    [
        PLAIN.encode(),
        f"# @author another user\n{PLAIN}".replace("\n", "\r\n").encode("cp1252"),
        f"---\n{HYDRA}...\n".encode("utf-8-sig"),
        f"defaults:\n  - strategy: fedbuff\n  - _self_\n{VALUES}".encode("utf-16"),
    ],
    ids=["plain", "windows", "dashes", "listed"],
)
def test_every_form_gives_the_same_configuration(content: bytes, expected: tuple, tmp_path: Path) -> None:
    assert composed(tmp_path, "conf/experiment/mine.yaml", content) == expected


@pytest.mark.parametrize(
    ("file", "name"),
    [
        ("conf/experiment/mine.yml", "mine"),
        ("mine.yaml", "mine.yaml"),
        ("a/mine.yml", "a/mine.yml"),
        ("A.YAML", "A.YAML"),
    ],
)
def test_a_file_is_found_by_its_name_or_path(file: str, name: str, expected: tuple, tmp_path: Path) -> None:
    assert composed(tmp_path, file, PLAIN.encode(), f"experiment={name}") == expected


@pytest.mark.parametrize(
    "words", [["strategy=fedadam", "server.beta1=0.5"], ["problem=regression"], ["strategy=fedamd"]]
)
def test_a_plain_file_gets_the_presets_and_defaults_of_its_command(words: list[str], tmp_path: Path) -> None:
    content = "\n".join(word.replace("=", ": ") for word in words).encode()
    assert composed(tmp_path, "mine.yaml", content) == compose_run(words, tmp_path)


def test_the_command_line_and_a_sweep_override_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.yml").write_text("problem: quadratic\nstrategy: fedbuff\nlocal.lr: 0.25\nrounds: 9\nclients: 12\n")
    assert main(["run", "-m", "-j", "1", "experiment=mine", "strategy=fedavg,fedasync", "rounds=1", "out=both"]) == 0
    for name in ("fedavg", "fedasync"):
        config = load(f"both/{name}").config
        assert (config["rounds"], config["clients"], config["local"]["lr"]) == (1, 12, 0.25)
        assert name in config["strategy"]["_target_"]


def test_choices_of_other_groups_may_be_saved_likewise(tmp_path: Path) -> None:
    content = "_target_: fedsim.strategies.fedbuff.FedBuff\nbuffer_size: 7\n".encode("utf-8-sig")
    assert composed(tmp_path, "mine.yml", content, "strategy=mine")[0]["strategy"]["buffer_size"] == 7


ALIASES = "a0: &a0 [1, 1]\n" + "".join(f"a{at}: &a{at} [*a{at - 1}, *a{at - 1}]\n" for at in range(1, 40))


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("local.lr: 1\nlocal: {lr: 2}", r"mine\.yaml: local\.lr is given twice"),
        ("rounds: 1\nrounds: 2", r"mine\.yaml line 2: .*duplicate key rounds"),
        ("defaults: [{strategy: fedavg}]\nstrategy: fedbuff", "strategy is chosen twice"),
        ("strategy: fedbuf", "strategy=fedbuf: unknown name, did you mean 'fedbuff'"),
        ("lr: 0.5", r"did you mean local\.lr"),
        ("local.rate: 0.5", r"local\.rate"),
        ("strategy=fedbuff rounds=3", "must contain settings as key: value"),
        ("rounds: 1\n---\nclients: 2", r"mine\.yaml line 2: cannot be read"),
        ("3", "must contain settings"),
        ("a: &a [*a]", "aliases stand for more than"),
        (ALIASES, "aliases stand for more than"),
        ("a: " + "[" * 100 + "]" * 100, "nested more than"),
    ],
    ids=lambda text: text[:12],
)
def test_a_wrong_file_is_rejected(text: str, said: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=said):
        Assembly(*composed(tmp_path, "mine.yaml", text.encode()))


def test_a_printed_override_sets_exactly_its_text() -> None:
    texts = ["runs/a", "my runs", "a,b", "it's (2)", 'say "x"\\', "${seed}", "$(rm)", "null", "1e3", " Käse", "[a]"]
    compose = Composer()
    for text in texts:
        (word,) = shlex.split(override("out", text))
        assert compose(read_words([word])).out == text


def test_a_missing_or_empty_file_is_named(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ConfigError, match=r"^experiment=my/nope\S*: no such \.yaml or \.yml file"):
        compose_run(["experiment=my/nope.yaml"], tmp_path)
    composed(tmp_path, "mine.yaml", b"# nothing yet")
    assert "mine.yaml: has no settings" in caplog.text
