"""FedDF against FedAvg and a plain loop."""

from __future__ import annotations

import copy

import pytest
import torch
from support import hashes
from support.small_federation import CLIENTS, DATA, THREE, Normed, descend, initial_modules, problem, simulate, small
from torch.nn.functional import cross_entropy, kl_div

import fedsim
from fedsim import LocalSGD
from fedsim.data.partitions import Iid
from fedsim.problems.models import Architectures
from fedsim.problems.uses.server_examples import server_share
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.feddf import FedDF


@pytest.mark.parametrize("model", [small, Normed])
def test_without_steps_it_is_fedavg(model):
    runs = [simulate(each, problem(model, server_examples=0.2), 3, cohort=4) for each in (FedDF(steps=0), FedAvg())]
    assert hashes(runs[0]) == hashes(runs[1])


def test_with_one_client_the_first_gradient_is_zero(monkeypatch):
    norms, step = [], torch.optim.Adam.step

    def noting(adam):
        norms.append(float(adam.param_groups[0]["params"][0].grad.norm()))
        step(adam)

    monkeypatch.setattr(torch.optim.Adam, "step", noting)
    for cohort in (1, CLIENTS):
        simulate(FedDF(steps=1), problem(server_examples=0.2), 1, cohort=cohort)
    assert norms[0] < 1e-6
    assert norms[1] > 1e-3


@pytest.mark.parametrize("models", [small, THREE])
def test_one_round_equals_a_plain_loop(models):
    made = problem(models, server_examples=0.2)
    run = simulate(FedDF(LocalSGD(steps=2, batch_size=None), steps=3, lr=0.01, server_batch_size=1000), made, 1)
    students, of_client = initial_modules(made), run.clients.get("architecture", [0] * CLIENTS)
    teachers = [copy.deepcopy(students[each]) for each in of_client]
    for client, teacher in enumerate(teachers):
        x, y = made.examples(client)
        for _ in range(2):
            descend(teacher, cross_entropy(teacher(x), y))
    public = server_share(made).x
    target = torch.stack([each.eval()(public) for each in teachers]).mean(0).softmax(-1).detach()
    for number, student in enumerate(students):
        own = [client for client in range(CLIENTS) if of_client[client] == number]
        weights = made.samples[own] / made.samples[own].sum()
        states = [teachers[client].state_dict() for client in own]
        names = [name for name, each in states[0].items() if each.is_floating_point()]
        mean = {name: sum(w * state[name] for w, state in zip(weights, states, strict=True)) for name in names}
        student.eval().load_state_dict(mean, strict=False)
        adam = torch.optim.Adam(student.parameters(), 0.01)
        cosine = torch.optim.lr_scheduler.CosineAnnealingLR(adam, 3)
        for _ in range(3):
            adam.zero_grad()
            kl_div(student(public).log_softmax(-1), target, reduction="batchmean").backward()
            adam.step()
            cosine.step()
        for name in names:
            got = run.model[name if models is small else f"{number}.{name}"]
            torch.testing.assert_close(got, student.state_dict()[name], atol=2e-5, rtol=0)


def test_an_architecture_without_clients_learns_from_the_others():
    made = fedsim.Classification(DATA, Architectures(THREE[:2], [0]), Iid(), server_examples=0.3)
    metrics = simulate(FedDF(LocalSGD(epochs=5), steps=40, lr=0.03), made, 3).metrics
    assert metrics.architecture1_accuracy.iloc[0] < 0.4
    assert metrics.architecture1_accuracy.iloc[-1] > 0.55
    assert list(metrics.accuracy) == list(metrics.architecture0_accuracy)


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({}, "problem.server_examples=null: this strategy needs examples"),
        ({"server_examples": 0.1, "private": "head"}, "problem: this strategy computes with whole models"),
    ],
)
def test_what_it_lacks_is_named(settings, line, tmp_path):
    with pytest.raises(fedsim.ConfigError, match=line):
        simulate(FedDF(), problem(**settings), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_noise_at_the_server_is_rejected_and_other_noise_names_the_examples():
    def run(**noise):
        strategy, made = FedDF(steps=1, weighting="uniform"), problem(server_examples=0.1)
        return simulate(strategy, made, 1, privacy=fedsim.GaussianNoise(**noise))

    with pytest.raises(fedsim.ConfigError, match="FedDF learns from the model of each client"):
        run()
    assert "the server's examples" in run(noise_by="client").guarantee.not_covered
