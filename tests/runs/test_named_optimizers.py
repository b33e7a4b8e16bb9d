"""``optimizer.make`` in commands, studies and deployments: it is the user's code, unless it names torch's class."""

import signal
import sys
from pathlib import Path

import pytest
import torch
from support.deployed import difference, simulated
from support.grids import deployed, grid_of

import fedsim
from fedsim.cli.main import main
from fedsim.optimizers import TorchOptimizer
from fedsim.problems.convex import Quadratic
from fedsim.runs.trust import foreign_code
from fedsim.strategies.fedavg import FedAvg

SMALL = ["problem=quadratic", "clients=4", "cohort=2", "rounds=3", "local.lr=0.01"]
OWN = "import torch\ndef make(model, lr, alpha):\n    return torch.optim.RMSprop(model.parameters(), lr, alpha)\n"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    Path("her_optimizer.py").write_text(OWN)
    yield
    sys.modules.pop("her_optimizer", None)


def command(make, out="run"):
    return ["run", *SMALL, "optimizer=torch", f"optimizer.make={make}", "optimizer.alpha=0.5", f"out={out}"]


def expected_model():
    method = FedAvg(fedsim.LocalSGD(lr=0.01, optimizer=TorchOptimizer(torch.optim.RMSprop, alpha=0.5)))
    return fedsim.simulate(method, Quadratic(), stop=fedsim.Stop(rounds=3), clients=4, cohort=2).model


def stop_early(make, monkeypatch):
    aggregate = FedAvg.aggregate

    def interrupted(self, fed, replies):
        signal.raise_signal(signal.SIGINT)
        return aggregate(self, fed, replies)

    with monkeypatch.context() as patch:
        patch.setattr(FedAvg, "aggregate", interrupted)
        assert main(command(make)) == 128 + signal.SIGINT
    sys.modules.pop("her_optimizer", None)


def test_another_user_resumes_a_class_of_torch_to_the_model_of_python(monkeypatch):
    stop_early("torch.optim.RMSprop", monkeypatch)
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("other").absolute()))
    assert main(["resume", "run"]) == 0
    assert difference(fedsim.load("run").model, expected_model()) == 0


def test_the_resume_of_a_function_needs_trust_and_the_same_code(monkeypatch, capsys):
    stop_early("her_optimizer.make", monkeypatch)
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("other").absolute()))
    assert main(["resume", "run"]) == 2
    assert "optimizer.make is not part of fedsim (her_optimizer.make)" in capsys.readouterr().err
    assert "her_optimizer" not in sys.modules
    Path("her_optimizer.py").write_text(OWN.replace(", lr, alpha)\n", ", 2 * lr, alpha)\n"))
    assert main(["resume", "run", "--trust"]) == 2
    assert "her_optimizer.py" in capsys.readouterr().err


@pytest.mark.parametrize(
    "settings",
    [
        {"make": "torch.load"},
        {"make": "torch.optim.swa_utils.deepcopy"},
        {"make": "fedsim.optimizers.from_torch.partial"},
        {"make": {"_target_": "her_optimizer.make"}},
        {"make": "torch.optim.Adam", "eps": {"_target_": "her_optimizer.make"}},
    ],
)
def test_no_other_name_is_trusted(settings):
    section = {"_target_": "fedsim.optimizers.TorchOptimizer"}
    assert foreign_code({"optimizer": section | {"make": "torch.optim.Adam"}}) is None
    assert "not part of fedsim" in foreign_code({"optimizer": section | settings})


def test_a_sweep_takes_fixed_arguments():
    assert main(["run", "-m", *command("torch.optim.RMSprop")[1:], "seed=0,1"]) == 0
    (first,) = (each for each in fedsim.load("run") if each.seed == 0)
    assert difference(first.model, expected_model()) == 0


def test_another_optimizer_inherits_no_arguments():
    assert main(command("torch.optim.RMSprop")) == 0
    assert main(["run", "experiment=run/config.yaml", "optimizer=sgd", "out=again"]) == 0
    assert fedsim.load("again").config["optimizer"].keys() == {"_target_"}


def write_study(make):
    Path("study.yaml").write_text(
        "settings: {problem: quadratic, clients: 4, cohort: 2, local.lr: 0.01}\nbudget: {rounds: 3}\nseeds: [0]\n"
        f"methods:\n  RMSprop: {{strategy: fedavg, optimizer: torch, optimizer.make: {make}, optimizer.alpha: 0.5}}\n"
    )


def test_an_untrusted_study_imports_no_function(capsys):
    write_study("her_optimizer.make")
    assert main(["compare", "study.yaml", "out=study"]) == 2
    assert "--trust" in capsys.readouterr().err
    assert "her_optimizer" not in sys.modules


@pytest.mark.parametrize(("make", "flags"), [("torch.optim.RMSprop", []), ("her_optimizer.make", ["--trust"])])
def test_a_study_gives_the_model_of_python(make, flags):
    write_study(make)
    assert main(["compare", "study.yaml", "out=study", *flags]) == 0
    (path,) = Path("study/final").glob("*/manifest.json")
    assert difference(fedsim.load(path.parent).model, expected_model()) == 0


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("optimizer=rmsprop", "optimizer=torch optimizer.make=torch.optim.RMSprop"),
        ("optimizer=torch.optim.RMSprop", "optimizer=torch optimizer.make=torch.optim.RMSprop"),
        ("optimizer._target_=torch.optim.RMSprop", "optimizer=torch optimizer.make=torch.optim.RMSprop"),
        ("optimizer=bare", "optimizer=torch optimizer.make=torch.optim.RMSprop"),
        ("optimizer=torch", "optimizer.make"),
        ("optimizer=torch optimizer.make=torch.optim.RMSProp", "RMSprop"),
        ("optimizer=torch optimizer.make=torch.optim.RMSprop optimizer.lr=1", "local.lr=1"),
        ("optimizer=torch optimizer.make=torch.optim.RMSprop optimizer.alfa=1", "did you mean 'alpha'"),
    ],
)
def test_a_mistake_gets_one_line_with_the_right_form(words, hint, capsys):
    Path("conf/optimizer").mkdir(parents=True)
    Path("conf/optimizer/bare.yaml").write_text("_target_: torch.optim.RMSprop\n")
    assert main(["run", *SMALL, *words.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert hint in line


def test_a_deployment_has_the_bits_of_a_simulation(tmp_path):
    grid = grid_of(tmp_path, "optimizer=torch", "optimizer.make=her_optimizer.make", "optimizer.alpha=0.5", "rounds=2")
    assert difference(deployed(grid).model, simulated(grid, (0.0, 0.0, 0.0)).model) == 0
