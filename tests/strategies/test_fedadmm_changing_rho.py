"""FedADMM stays ADMM if rho changes during a run."""

import numpy as np
import pytest
import torch
from support import interrupted
from support.changing_rules import GrowingRho
from support.grids import SMALL, deployed, grid_of

import fedsim
from fedsim.cli.main import main
from fedsim.strategies.fedadmm import AugmentedSGD, FedADMM
from fedsim.strategies.feddyn import FedDyn

GROWING = "strategy=fedadmm", "strategy._target_=support.changing_rules.GrowingRho", "strategy.rho=1", "local.steps=3"


def simulate(problem, cohort=2, rounds=12, grid=None, **more):
    method = GrowingRho(fedsim.LocalSGD(steps=5), rho=1.0, grid=grid)
    return fedsim.simulate(method, problem, stop=fedsim.Stop(rounds=rounds), clients=4, cohort=cohort, **more)


@pytest.mark.oracle
@pytest.mark.parametrize("cohort", [4, 2])
def test_against_a_plain_loop_also_after_a_resume(cohort, tmp_path, caplog):
    problem = fedsim.Quadratic()
    run = simulate(problem, cohort)
    assert [each for each in caplog.records if each.levelname == "WARNING"] == []
    theta, y, sent, rho = np.zeros(10), np.zeros((4, 10)), np.zeros((4, 10)), 1.0
    for number, (_, tasks) in enumerate(run.events.query("outcome == 'applied'").groupby("dispatched"), 1):
        for i in tasks.client:
            w = theta.copy()
            for _ in range(5):
                w -= 0.1 * (problem.curvature[i] * (w - problem.centres[i]) + y[i] + rho * (w - theta))
            y[i] += rho * (w - theta)
            sent[i] = w + y[i] / rho
        theta = sent.mean(0)
        if number in (1, 2, 5):
            rho *= 1.3
    np.testing.assert_allclose(*run.model.values(), theta, rtol=1e-10)
    resumed = interrupted(
        lambda **more: simulate(fedsim.Quadratic(), cohort, **more), tmp_path, lambda sim: sim.round == 2
    )
    assert resumed.manifest["model_sha256"] == run.manifest["model_sha256"]


def test_with_a_grid_theta_stays_the_mean_of_the_clients():
    seen = []
    simulate(fedsim.Quadratic(), cohort=4, grid=0.1, observer=seen.append)
    terms = [seen[0].state(i, "model") + seen[0].state(i, "dual") / 1.3**3 for i in range(4)]
    torch.testing.assert_close(seen[0].strategy.theta, sum(terms) / 4)


def test_a_rule_may_set_a_penalty_for_each_client():
    class ByClient(AugmentedSGD):
        def begin(self, ctx):
            self.penalty = torch.ones_like(ctx.lr)

    own = FedADMM()
    own.jobs["train"] = ByClient(prox=1.0)
    runs = [
        fedsim.simulate(each, fedsim.Quadratic(), stop=fedsim.Stop(rounds=3), clients=4)
        for each in (own, FedADMM(rho=1))
    ]
    torch.testing.assert_close(runs[0].model, runs[1].model)


def test_at_nodes(tmp_path):
    assert main(["run", *SMALL, *GROWING, f"out={tmp_path / 'simulated'}"]) == 0
    expected = fedsim.load(tmp_path / "simulated").model
    torch.testing.assert_close(deployed(grid_of(tmp_path, *GROWING)).model, expected, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("factor", [1, 2])
def test_feddyn_warns_of_a_new_alpha(factor, caplog):
    class Growing(FedDyn):
        def aggregate(self, fed, replies):
            self.jobs["train"].prox *= 2
            self.jobs["train"].alpha *= factor
            return super().aggregate(fed, replies)

    fedsim.simulate(Growing(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=3), clients=2)
    assert caplog.text.count("unlike in the paper") == (factor == 2)
