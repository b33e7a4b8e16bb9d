"""What holds for SCAFFOLD, FedAvg-M and SCAFFOLD-M alike: a second computation, fixed points, traffic and time."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support.corrections import (
    LOCAL,
    METHODS,
    STEPS,
    ByHand,
    Watch,
    bowls,
    distances,
    dozen,
    run,
    small,
    small_model,
)
from support.small_runs import flat

import fedsim
from fedsim import Classification, LocalSGD, Quadratic
from fedsim.devices.compute import ConstantCompute, UniformCompute
from fedsim.optimizers import ExponentialDecay
from fedsim.pool import InlinePool
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentumVR
from fedsim.strategies.scaffold_m import ScaffoldMomentumVR

CORRECTED = ["scaffold-I", "scaffold-II", "scaffold_m", "scaffold_m_vr"]


@pytest.mark.oracle
@pytest.mark.parametrize(("name", "rho"), [*((name, 0.0) for name in METHODS), ("scaffold-II", 0.3), ("fedavg_m", 0.3)])
def test_every_model_is_that_of_a_second_computation(name: str, rho: float) -> None:
    """Three of eight clients a round, of 1 to 8 steps each; eta = 0.2 with decay 0.95 a round, beta 0.3, eta_g 0.7.

    With rho above 0, these are FedGAMMA and MoFedSAM.
    """
    watch, local = Watch(), fedsim.SAM(lr=0.2, steps=STEPS, schedule=ExponentialDecay(0.95), rho=rho)
    done = run(METHODS[name](local, beta=0.3, server_lr=0.7), 25, observer=watch)
    hand = ByHand(name, 8, 0.3, 0.7, rho)
    for version, tasks in done.events.groupby("applied_version"):
        clients = tasks.client.tolist()
        hand.round(clients, [STEPS[client] for client in clients], 0.2 * 0.95**version)
    assert len(watch.models) == len(hand.models) == 26
    np.testing.assert_allclose(watch.models, hand.models, rtol=1e-10, atol=1e-10)
    assert np.abs(np.diff(hand.models, axis=0)).max(axis=1).min() > 1e-4  # no round in which nothing moved
    if name in CORRECTED:
        c, c_i = watch.controls[-1]
        np.testing.assert_allclose(c, hand.c, atol=1e-10)
        np.testing.assert_allclose(c_i, hand.c_i, atol=1e-10)


def test_both_gradients_of_a_step_share_their_noise() -> None:
    """One step from x^0 = x^{-1} with g = 0: (g + noise) - (1 - beta) (g + noise), so beta of FedAvg's step."""
    local = LocalSGD(lr=0.1, steps=1)
    plain, *reduced = (
        run(strategy, 1, problem=Quadratic(4, noise=2.0)).model["x"].numpy()
        for strategy in (FedAvg(local), FedAvgMomentumVR(local, beta=0.3), ScaffoldMomentumVR(local, beta=0.3))
    )
    for model in reduced:
        np.testing.assert_allclose(model, 0.3 * plain, rtol=1e-12)


@pytest.mark.oracle
@pytest.mark.parametrize("name", CORRECTED)
def test_control_variates_reach_the_optimum_with_a_quarter_of_the_clients(name: str) -> None:
    """eta = 0.2, 5 steps, beta = 0.2."""
    assert distances(METHODS[name](LocalSGD(lr=0.2, steps=5), beta=0.2), 125, **dozen())[-1] < 1e-10


@pytest.mark.parametrize("name", ["fedavg", "fedavg_m", "fedavg_m_vr"])
def test_without_control_variates_the_sampling_shows(name: str) -> None:
    """The same for 60 rounds; the control of the test above."""
    local = LocalSGD(lr=0.2, steps=5)
    strategy = FedAvg(local) if name == "fedavg" else METHODS[name](local, beta=0.2)
    assert distances(strategy, 60, **dozen())[6:].min() > 0.05


@pytest.mark.parametrize("name", [*METHODS, "fedavg"])
def test_in_the_long_run_only_control_variates_are_exact(name: str) -> None:
    """20 bowls in ten dimensions, 5 a round, eta = 0.05, 5 steps, beta = 0.2, gamma = eta K; FedAvg-M and its VR keep
    the floor that FedAvg has."""
    local = LocalSGD(lr=0.05, steps=5)
    strategy = FedAvg(local) if name == "fedavg" else METHODS[name](local, beta=0.2)
    found = distances(strategy, 1000, problem=Quadratic(10), clients=20, cohort=5)
    assert found[-1] < 1e-12 if name in CORRECTED else found[50:].min() > 0.01


@pytest.mark.parametrize(("name", "stragglers"), [("scaffold-II", "cancel"), *((name, "late") for name in CORRECTED)])
def test_deadlines_and_results_that_are_dropped_do_not_show(name: str, stragglers: str) -> None:
    """Speeds and times differ, so that many results are dropped; eta = 0.2, 3 steps, beta = 0.4."""
    deadline = 6.6 if name.endswith("vr") else 3.3  # its steps take two gradients
    round = fedsim.Round(over_selection=2.0, deadline=deadline, stragglers=stragglers)
    devices = {"clients": 5, "cohort": 2, "compute": UniformCompute(0.7, 1.3, jitter=0.4)}
    watch, rounds = Watch(), {"cancel": 90, "late": 210}[stragglers]  # late results count as received
    strategy = METHODS[name](LocalSGD(lr=0.2, steps=3), beta=0.4, round=round)
    problem = Quadratic(4, low=1.0)
    done = run(strategy, rounds, problem=problem, observer=watch, eval_every=rounds, **devices)
    outcomes = done.events.outcome.value_counts()
    assert outcomes["late" if stragglers == "late" else "cancelled"] > outcomes["applied"] / 2
    assert done.metrics.distance.iloc[-1] < 1e-10
    assert len(watch.controls) > 60
    for c, c_i in watch.controls:
        np.testing.assert_allclose(c, c_i.mean(axis=0), atol=1e-12)


class ByAutograd(Classification):
    """Trained client by client."""

    def chain(self) -> None:
        return None


@pytest.mark.parametrize("name", METHODS)
def test_in_a_stack_those_who_have_finished_neither_move_nor_count(name: str) -> None:
    """Clients of different numbers of steps side by side, and one after another by another path."""
    local = LocalSGD(lr=0.1, batch_size=4, epochs=1)
    done = run(METHODS[name](local, beta=0.5), 5, problem=small())
    assert done.events.steps.nunique() >= 4
    by_itself = run(METHODS[name](local, beta=0.5), 5, problem=small(), pool=InlinePool(group=1))
    assert by_itself.manifest["model_sha256"] == done.manifest["model_sha256"]
    general = run(METHODS[name](local, beta=0.5), 5, problem=small(ByAutograd))
    torch.testing.assert_close(flat(general), flat(done), rtol=1e-3, atol=1e-5)
    assert float((flat(done) - small_model()).norm()) > 0.05


VECTORS = {
    "scaffold-I": (2, 2),
    "scaffold-II": (2, 2),
    "fedavg_m": (2, 1),
    "scaffold_m": (2, 2),
    "fedavg_m_vr": (2 + 1 / 4, 1),
    "scaffold_m_vr": (3 + 1 / 4, 2),
}


@pytest.mark.parametrize("name", METHODS)
def test_what_travels_is_counted(name: str) -> None:
    """In vectors of four items of 8 bytes; the VR methods send one number more."""
    down, up = VECTORS[name]
    events = run(METHODS[name](LOCAL, beta=0.5), 3).events
    assert set(events.down_bytes[events.outcome == "applied"]) == {32 * down}
    assert set(events.up_bytes[events.outcome == "applied"]) == {32 * up}


@pytest.mark.parametrize("name", ["fedavg_m", "scaffold_m", "fedavg_m_vr", "scaffold_m_vr"])
def test_settings_that_would_come_back_with_the_momentum_are_refused(name: str) -> None:
    for key in ("momentum", "prox"):
        with pytest.raises(fedsim.ConfigError, match=rf"^local\.{key}=0\.1: must be 0"):
            METHODS[name](LocalSGD(**{key: 0.1}), beta=0.5)
    for beta in (0.0, 1.1):
        with pytest.raises(fedsim.ConfigError, match=rf"^beta={beta}: must be a number > 0 and <= 1"):
            METHODS[name](LocalSGD(), beta=beta)


@pytest.mark.parametrize("name", METHODS)
def test_a_step_costs_as_many_gradients_as_it_takes(name: str) -> None:
    def check_seconds(local: LocalSGD) -> float:
        strategy = METHODS[name](local, beta=0.4)
        return float(run(strategy, 1, clients=2, cohort=2, compute=ConstantCompute(1.0)).events.computed.max())

    gradients = 2 if name.endswith("vr") else 1
    assert check_seconds(LocalSGD(steps=3)) == 3 * gradients
    assert check_seconds(fedsim.SAM(steps=3)) == 6 * gradients


@pytest.mark.parametrize("name", ["scaffold-II", "scaffold_m", "scaffold_m_vr"])
def test_the_control_variates_of_sharpness_aware_clients_are_means_of_their_gradients(name: str) -> None:
    """One step and rho: c_i is the gradient of the bowl at the end of the ascent step from the start."""
    rho, watch, problem = 0.3, Watch(), bowls(5)
    strategy = METHODS[name](fedsim.SAM(lr=0.1, steps=1, rho=rho), beta=0.4)
    run(strategy, 1, clients=5, cohort=5, observer=watch)
    c_i, x = watch.controls[-1][1], problem.initial()
    for client in range(5):
        slope = problem.gradient(x, client, None, 0)
        expected = problem.gradient(x + rho * slope / slope.norm(), client, None, 0)
        np.testing.assert_allclose(c_i[client], expected.numpy(), rtol=1e-10)
