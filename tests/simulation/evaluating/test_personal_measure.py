"""Every method has the personal measure, and choices can follow its twin on validation examples."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import fedsim
from fedsim.data import Dirichlet
from fedsim.local_rules import Ditto, PFedMe
from fedsim.problems.models import Logistic
from fedsim.strategies.centralized import Centralized
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.local import Local

STEPS = {"lr": 0.05, "steps": 3, "batch_size": 10}
METHODS = {
    "shared": lambda: FedAvg(fedsim.LocalSGD(**STEPS)),
    "private": lambda: FedAvg(fedsim.LocalSGD(**STEPS)),
    "ditto": lambda: FedAvg(Ditto(**STEPS)),
    "pfedme": lambda: FedAvg(PFedMe(**STEPS)),
    "peers": lambda: DFedAvg(fedsim.LocalSGD(**STEPS)),
    "local": lambda: Local(fedsim.LocalSGD(**STEPS)),
    "centralized": lambda: Centralized(fedsim.LocalSGD(**STEPS)),
}
CLIENTS = 6


def run(method, stop=None, problem=(), **more):
    settings = {"client_test": 0.2, "client_validation": 0.1, "private": "*bias" if method == "private" else "none"}
    settings |= {"model": Logistic(), "partition": Dirichlet(alpha=0.3), **dict(problem)}
    made, stop = fedsim.Classification(**settings), stop or fedsim.Stop(rounds=2)
    return fedsim.simulate(METHODS[method](), made, stop=stop, clients=CLIENTS, cohort=2, **more), made


@pytest.mark.parametrize("method", METHODS)
def test_the_personal_measure_is_that_of_the_saved_models(method, tmp_path):
    has_own = method not in ("shared", "centralized")
    result, problem = run(method, out=tmp_path, checkpoint=fedsim.CheckpointSchedule(own_models=has_own))
    module = problem.module_at(problem.initial())
    for part, column in (("test", "personal_accuracy"), ("validation", "personal_val_accuracy")):
        expected = []
        for client in range(CLIENTS):
            own = tmp_path / "own_models" / f"{client}.safetensors"
            module.load_state_dict(load_file(own if own.exists() else tmp_path / "model.safetensors"))
            rows = problem.part_rows(np.array([client]), part)
            with torch.no_grad():
                predicted = module(problem.train_x[rows]).argmax(1)
            expected.append((predicted == problem.train_y[rows]).numpy().mean())
        assert result.clients[column].to_numpy() == pytest.approx(expected)
        assert result.metrics[column].iloc[-1] == pytest.approx(np.mean(expected))
    assert "on the clients' test examples" in result.describe()
    assert ("on the test set" in result.describe()) == (method != "private")


def test_private_layers_leave_clients_the_same_examples():
    problems = [run(method, fedsim.Stop(rounds=1))[1] for method in ("shared", "private")]
    for part in ("test", "validation"):
        assert torch.equal(*(each.part_rows(np.arange(CLIENTS), part) for each in problems))


def test_patience_and_the_best_model_follow_the_twin():
    result, _ = run("ditto", fedsim.Stop(rounds=60, patience=1), {"monitor": "personal"})
    values = result.metrics["personal_val_accuracy"].to_numpy()
    assert result.summary["stopped"] == "patience"
    assert (np.diff(values[:-1]) > 0).all()
    assert values[-1] <= values[-2]
    assert result.summary["best"]["metric"] == "personal_val_accuracy"
    assert result.summary["best"]["round"] == values.argmax()


def test_test_examples_cannot_be_monitored():
    with pytest.raises(fedsim.ConfigError, match=r"monitor=personal: test data must not decide"):
        fedsim.Classification(client_test=0.2, monitor="personal")
