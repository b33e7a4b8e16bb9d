"""The first and the last line of a run."""

from __future__ import annotations

import shlex

import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.strategies.fedavg import FedAvg

SMALL = ["rounds=1", "clients=4", "local.steps=1"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("strategy=fedprox", "FedProx: data embedded (part of Fashion-MNIST), model mlp, 4 clients"),
        ("problem=quadratic strategy=dfedavg", "DFedAvg: problem quadratic, 4 peers"),
        ("problem=none strategy._target_=fedsim.strategies.fedbuff.FedBuff", "FedBuff: problem none, 4 clients"),
    ],
)
def test_the_first_line_says_what_runs(words, line, capsys):
    assert main(["run", *SMALL, *words.split()]) == 0
    out, err = capsys.readouterr()
    assert err.splitlines()[0] == f"Running {line}"
    assert out.count("\n") == 1


def test_a_loop_over_seeds_names_an_own_class_once(capsys):
    class Mine(FedAvg):
        pass

    for seed in (0, 1):
        fedsim.simulate(Mine(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), clients=4, seed=seed, progress=True)
    assert capsys.readouterr().err == f"Running Mine (own: {__name__}): problem quadratic, 4 clients\n"


def test_a_resumed_run_says_so_and_its_next_command_can_be_pasted(capsys):
    assert main(["run", *SMALL, "problem=quadratic", "checkpoint.keep_final=true", "out='-a;b'"]) == 0
    capsys.readouterr()
    assert main(["resume", "./-a;b", "rounds=2"]) == 0
    first, last = capsys.readouterr().err.splitlines()
    assert first == "Resuming FedAvg: problem quadratic, 4 clients"
    assert last == "Next: fedsim plot timeline './-a;b'"
    assert main(shlex.split(last)[2:]) == 0
