"""Own clients and learning rates in synchronous rounds, and the warning about an unused server optimizer."""

import copy
import pkgutil

import numpy as np
import pytest
import torch
from support.bypassing import as_of_release
from support.changing_rules import GrowingRounds

import fedsim
from fedsim.aggregation.server_optimizers import Momentum, NesterovMomentum
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.optimizers import ExponentialDecay
from fedsim.simulation.checks import method_attributes
from fedsim.simulation.watching.own_rounds import OwnRounds
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.scaffold_m import ScaffoldMomentum


def simulate(strategy, problem=None, cohort=2, **more):
    problem = problem or fedsim.Quadratic()
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=4), clients=8, cohort=cohort, **more)


def sizes(run):
    return run.events.query("outcome == 'applied'").groupby("dispatched").size().tolist()


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("round", [{}, {"deadline": 1000}, {"sampling": "binomial"}, {"sampling": "online"}])
def test_a_round_uses_all_clients_that_it_has_asked(round, is_large, monkeypatch):
    if is_large:
        monkeypatch.setattr("fedsim.simulation.tasks.large_models.LARGE_MODEL", 1)
    problem, x = fedsim.Quadratic(), np.zeros(10)
    run = simulate(GrowingRounds(fedsim.LocalSGD(steps=1), "uniform", round=fedsim.Round(**round)), problem)
    for count in (2, 3, 4, 5):
        x -= 0.1 * (problem.curvature * (x - problem.centres))[:count].mean(0)
    np.testing.assert_allclose(*run.model.values(), x, rtol=1e-12)
    assert set(run.events.outcome) == {"applied", "pending"}


def test_over_selection_still_ends_a_round_after_a_cohort():
    assert sizes(simulate(GrowingRounds(round=fedsim.Round(over_selection=1.5)))) == [2, 2, 2, 2]


@pytest.mark.parametrize(
    "privacy",
    [fedsim.GaussianNoise(noise_by="server"), fedsim.GaussianNoise(epsilon=50), ExampleNoise(epsilon=5)],
    ids=["server", "clients", "examples"],
)
def test_noise_that_was_planned_for_a_cohort_rejects_more(privacy):
    problem = fedsim.Classification((torch.eye(80, 3), torch.arange(80) % 2), torch.nn.Linear(3, 2))
    with pytest.raises(fedsim.ConfigError, match=r"cohort=1: GrowingRounds\.dispatch has given 2 tasks"):
        simulate(GrowingRounds(weighting="uniform"), problem, cohort=1, privacy=privacy)


@pytest.mark.parametrize(("noise_by", "cohort"), [("client", 2), ("server", 5)])
def test_other_noise_allows_it(noise_by, cohort):
    run = simulate(GrowingRounds(weighting="uniform"), cohort=cohort, privacy=fedsim.GaussianNoise(noise_by=noise_by))
    assert sizes(run) == [2, 3, 4, 5]


@pytest.mark.parametrize("is_old", [False, True])
def test_an_extended_run_checks_the_round_after_its_old_end(is_old, tmp_path, monkeypatch):
    def run(rounds, **more):
        more |= {"privacy": fedsim.GaussianNoise(), "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
        method, stop = GrowingRounds(weighting="uniform"), fedsim.Stop(rounds=rounds)
        return fedsim.simulate(method, fedsim.Quadratic(), stop=stop, clients=8, cohort=3, out=tmp_path / "run", **more)

    run(1)
    with monkeypatch.context() as patch:
        if is_old:
            patch.setattr(OwnRounds, "key", None)
        assert sizes(run(2, resume=True)) == [2, 3]
    if is_old:
        as_of_release(tmp_path / "run", "0.8.0")
    with pytest.raises(fedsim.ConfigError, match=r"cohort=3: GrowingRounds\.dispatch has given 4 tasks"):
        run(3, resume=True, allow_changes=is_old)
    assert sizes(fedsim.load(tmp_path / "run")) == [2, 3]


class First(FedAvg):
    def dispatch(self, fed, clients):
        return super().dispatch(fed, fed.idle()[:1])


class InTurn(FedAvg):
    def dispatch(self, fed, clients):
        return super().dispatch(fed, [fed.round])


class AsDrawn(FedAvg):
    def dispatch(self, fed, clients):
        return super().dispatch(fed, clients)


@pytest.mark.parametrize("more", [{"noise_by": "client"}, {"noise_by": "server", "correlation": 0.5}])
def test_own_clients_do_not_exceed_the_target_epsilon(more):
    privacy = fedsim.GaussianNoise(epsilon=5, **more)
    for kind in InTurn, AsDrawn:
        assert simulate(kind(weighting="uniform"), privacy=privacy).summary["privacy"]["epsilon"] <= 5
    with pytest.raises(fedsim.ConfigError, match=r"epsilon=5: round \d would exceed it"):
        simulate(First(weighting="uniform"), privacy=privacy)


def test_a_dispatch_without_a_result_is_named():
    class Forgetful(FedAvg):
        def dispatch(self, fed, clients):
            super().dispatch(fed, clients)

    with pytest.raises(fedsim.SimulationError, match=r"Forgetful\.dispatch\(\) must return the ids"):
        simulate(Forgetful())


def test_amplification_needs_the_drawn_clients():
    strategy = First(weighting="uniform", round=fedsim.Round(sampling="binomial"))
    with pytest.raises(fedsim.ConfigError, match="epsilon holds for a random cohort"):
        simulate(strategy, privacy=fedsim.GaussianNoise(noise_by="server"))


@pytest.mark.parametrize("name", ["aggregate", "dispatch", "schedule"])
def test_the_momentum_has_the_learning_rate_of_its_round(name):
    def method(self, fed, *more):
        result = getattr(ScaffoldMomentum, name)(self, fed, *more)
        self.jobs["train"].lr = 0.1 * 0.5**fed.round
        return result

    halving = type("Halving", (ScaffoldMomentum,), {name: method, "__module__": __name__})
    expected = simulate(ScaffoldMomentum(fedsim.LocalSGD(schedule=ExponentialDecay(0.5))))
    torch.testing.assert_close(simulate(halving()).model, expected.model, rtol=0, atol=0)


class WithoutServer(FedAvg):
    def aggregate(self, fed, replies):
        return fed.model + (fed.round > 1) * fedsim.mean_update(replies, "uniform")


class AsynchronousWithoutServer(fedsim.Asynchronous):
    def on_reply(self, fed, reply):
        fed.publish(fed.model + reply["delta"], used=[reply])


class WithCopies(FedAvg):
    def aggregate(self, fed, replies):
        return fed.model + copy.deepcopy(self.server)(fedsim.mean_update(replies, "uniform"))


class Halved(fedsim.PlainStep):
    def __call__(self, step):
        return step / 2


@pytest.mark.parametrize("server", [None, fedsim.Adam(), Momentum(), NesterovMomentum(), Halved()])
@pytest.mark.parametrize("kind", [WithoutServer, AsynchronousWithoutServer, WithCopies, GrowingRounds])
def test_an_unused_server_optimizer_gets_one_warning(kind, server, caplog):
    simulate(kind(server=server))
    is_included = server is not None and not isinstance(server, Halved)
    is_unused = is_included and kind in (WithoutServer, AsynchronousWithoutServer)
    assert caplog.text.count("without calling self.server(step)") == is_unused


def test_a_method_states_its_concurrency():
    class Three(AsynchronousWithoutServer):
        def schedule(self, fed):
            fed.dispatch(fed.pick(3 - fed.in_flight))

    class Stated(Three):
        def allowed_concurrency(self, fed):
            return 3

    assert simulate(Stated()).manifest["allowed_concurrency"]["clients"] == 3
    assert simulate(Three()).manifest["allowed_concurrency"] is None
    assert simulate(GrowingRounds()).manifest["allowed_concurrency"] is None


def test_the_table_of_attributes_names_classes():
    for name in method_attributes._BY_CLASS:
        kind = pkgutil.resolve_name(name)
        assert f"{kind.__module__}.{kind.__name__}" == name
