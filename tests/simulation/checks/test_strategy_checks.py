"""A subclass of a method keeps its settings, or the run says what it has lost."""

import pytest

import fedsim
from fedsim.aggregation.robust import Median
from fedsim.communication.privacy import GaussianNoise, PrivateMean
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedat import FedAT
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentum
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.fedfix import FedFix
from fedsim.strategies.scaffold import Scaffold


@pytest.fixture
def caplog(caplog):
    caplog.set_level("WARNING")
    return caplog


def bits(strategy, **more):
    run = fedsim.simulate(strategy, fedsim.Quadratic(), stop=fedsim.Stop(rounds=3), clients=6, cohort=6, **more)
    return run.manifest["model_sha256"]


def passing_on(base, method):
    return type("Logged", (base,), {method: lambda *given: getattr(base, method)(*given)})


class Smallest(fedsim.Mean):
    def __call__(self, updates, weights, discounts=None):
        return min(updates, key=lambda each: each.norm())


@pytest.mark.parametrize("rule", [Median, Smallest])
@pytest.mark.parametrize(("base", "method"), [(FedAvg, "aggregate"), (FedBuff, "on_reply")])
def test_a_subclass_that_calls_super_uses_the_aggregator(base, method, rule, caplog):
    settings = {"aggregator": rule(), "weighting": "uniform"}
    assert bits(passing_on(base, method)(**settings)) == bits(base(**settings)) != bits(base())
    assert not caplog.text


class Skipping(FedAvg):
    skipped = 1

    def aggregate(self, fed, replies):
        if fed.round == self.skipped:
            return fed.model + fedsim.mean_update(replies, "uniform")
        return super().aggregate(fed, replies)


@pytest.mark.parametrize("rule", [Median, passing_on(Median, "combine")])
def test_a_model_without_the_aggregator_is_noticed(rule, caplog):
    with pytest.raises(fedsim.ConfigError, match=r"Skipping has computed a model without calling self\.aggregator"):
        bits(Skipping(aggregator=rule()))
    for members in ({"skipped": 2}, {"calls_aggregator": True}):
        bits(type("Other", (Skipping,), members)(aggregator=rule()))
    assert caplog.text.count("Other has computed a model without") == 2


@pytest.mark.parametrize("base", [fedsim.Mean, Median, fedsim.PlainStep, fedsim.Adam])
def test_a_subclass_keeps_its_own_call(base):
    def call(self, *given):
        return base.__call__(self, *given)

    assert type("Own", (base,), {"__call__": call}).__call__ is call


def test_an_own_call_need_not_reach_the_included_one(caplog):
    rule = type("Own", (Median,), {"__call__": Smallest.__call__})
    server = type("Own", (fedsim.Adam,), {"__call__": lambda self, step: step})
    found = bits(FedAvg(weighting="uniform", aggregator=rule(), server=server()))
    assert found == bits(FedAvg(weighting="uniform", aggregator=Smallest()))
    assert not caplog.text


def test_a_users_private_mean_is_checked():
    class Replacing(Skipping):
        calls_aggregator, skipped = True, 3

        def start(self, fed):
            self.aggregator.__class__ = passing_on(PrivateMean, "__call__")

    with pytest.raises(fedsim.ConfigError, match="which adds the noise"):
        bits(Replacing(weighting="uniform"), privacy=GaussianNoise())


def test_a_method_that_needs_the_mean_still_does_in_a_subclass():
    with pytest.raises(fedsim.ConfigError, match="needs the weighted mean"):
        passing_on(Scaffold, "aggregate")(aggregator=Median())


def test_noise_by_the_server_needs_a_declaration_that_holds():
    with pytest.raises(fedsim.ConfigError, match="declare calls_aggregator = True"):
        bits(passing_on(FedAvg, "aggregate")(weighting="uniform"), privacy=GaussianNoise())
    declared = type("Declared", (Skipping,), {"calls_aggregator": True, "skipped": 2})
    with pytest.raises(fedsim.ConfigError, match="which adds the noise"):
        bits(declared(weighting="uniform"), privacy=GaussianNoise())


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (passing_on(FedAvg, "aggregate"), ["Logged.aggregate", "6 of them", "weights_on_arrival"]),
        (passing_on(DFedAvg, "mix"), ["Logged.mix", "2 more copies", "delete"]),
        (lambda: Scaffold(passing_on(fedsim.LocalSGD, "direction")()), ["Logged.direction", "corrected_by"]),
    ],
)
def test_the_log_names_an_override_with_its_cost_and_remedy(make, words, tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.simulation.tasks.large_models.LARGE_MODEL", 1)
    bits(make(), out=tmp_path)
    (line,) = (each for each in (tmp_path / "run.log").read_text().splitlines() if "Logged." in each)
    assert all(word in line for word in words)


def test_a_change_during_the_run_is_rejected_only_if_it_has_no_effect(caplog):
    assert bits(FedCompass(), observer=lambda sim: setattr(sim.strategy, "server_lr", 0.5)) == bits(
        FedCompass(server_lr=0.5)
    )
    assert not caplog.text
    with pytest.raises(fedsim.ConfigError, match=r"computes with self\.compass\.min_steps=20"):
        bits(FedCompass(), observer=lambda sim: setattr(sim.strategy, "min_steps", 5))
    with pytest.raises(fedsim.ConfigError, match=r'FedAvg\.lr=0\.5: .* self\.jobs\["train"\]\.lr=0\.1'):
        bits(FedAvg(), observer=lambda sim: setattr(sim.strategy, "lr", 0.5))


def test_a_function_is_a_server_optimizer():
    assert bits(FedAvg(server=lambda step: 0.5 * step)) == bits(FedAvg(server_lr=0.5))


def test_a_subclass_gets_a_warning_for_a_setting_that_only_its_rule_has(caplog):
    class Annealed(FedAvgMomentum):
        def aggregate(self, fed, replies):
            self.beta = 0.5 / fed.round
            return super().aggregate(fed, replies)

    assert bits(Annealed()) == bits(FedAvgMomentum())
    assert 'computes with self.jobs["train"].beta' in caplog.text


def test_a_counter_in_place_of_the_round_is_named():
    with pytest.raises(fedsim.ConfigError, match=r"FedAvg\.round=0: must stay the Round"):
        bits(FedAvg(), observer=lambda sim: setattr(sim.strategy, "round", 0))


@pytest.mark.parametrize("base", [FedBuff, FedFix, FedAT, FedCompass, Scaffold, FedADMM])
def test_private_names_of_a_subclass_are_its_own(base):
    class Own(base):
        def start(self, fed):
            self._allowed_clients = self._divided = self._set_weights = 3
            super().start(fed)
            self._terms = []

    assert bits(Own()) == bits(base())


def test_an_override_of_a_helper_of_fedcompass_keeps_its_effect():
    class Halved(FedCompass):
        def _weight(self, *given):
            return super()._weight(*given) / 2

    assert bits(Halved()) == bits(FedCompass(server_lr=0.45))


def test_the_penalty_of_fedadmm_does_not_change_alone(caplog):
    bits(FedADMM(fedsim.LocalSGD(prox=0.1)))
    assert not caplog.text
    with pytest.raises(fedsim.ConfigError, match=r"\.prox=0\.01"):
        bits(FedADMM(), observer=lambda sim: setattr(sim.strategy.jobs["train"], "penalty", 0.5))
    (before_the_run := FedADMM()).jobs["train"].penalty = 0.5
    with pytest.raises(fedsim.ConfigError, match=r"\.prox=0\.01"):
        bits(before_the_run)
