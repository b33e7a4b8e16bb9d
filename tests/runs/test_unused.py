"""Settings without effect: the command line rejects them, and Python warns of the same ones."""

import re
from functools import partial

import pytest
from support import TESTS, hashes

import fedsim
from fedsim import Adam, LocalSGD, Round, System
from fedsim.aggregation.robust import Median
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.messages.repeats import shown_texts
from fedsim.devices import Faults
from fedsim.devices.availability import Charging
from fedsim.devices.compute import LognormalCompute
from fedsim.optimizers import AdamW, ExponentialDecay, Schedule
from fedsim.simulation.selection import ClientCurriculum, Fastest
from fedsim.strategies.async_fedavg import AsyncFedAvg
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff

NOTHING = {"problem": fedsim.ScheduleOnly()}
SAME = {
    "problem=quadratic local.batch_size=5": (partial(FedAvg, LocalSGD(batch_size=5)), {}),
    "local.steps=3 local.epochs=2": (partial(FedAvg, LocalSGD(steps=3, epochs=2)), {}),
    "strategy=dpsgd local.epochs=3": (partial(DPSGD, LocalSGD(epochs=3)), {}),
    "strategy=dpsgd local.prox=0.1": (partial(DPSGD, LocalSGD(prox=0.1)), {}),
    "strategy=fedbuff strategy.staleness_b=2": (partial(FedBuff, staleness_b=2), {}),
    "strategy=fedadmm strategy.switch_round=2": (partial(FedADMM, switch_round=2), {}),
    "server=adam strategy.server_lr=2": (partial(FedAvg, server=Adam(), server_lr=2), {}),
    "round.stragglers=late": (partial(FedAvg, round=Round(stragglers="late")), {}),
    "faults.detect=3": (FedAvg, {"system": System(faults=Faults(detect=3))}),
    "faults.on_offline=pause": (FedAvg, {"system": System(faults=Faults(on_offline="pause"))}),
    "compute.jitter_law=exponential": (FedAvg, {"system": System(LognormalCompute(jitter_law="exponential"))}),
    "availability=charging availability.needs_charger=true availability.threshold=0.5": (
        FedAvg, {"system": System(availability=Charging(threshold=0.5, needs_charger=True))}
    ),
    "strategy=async_fedavg selection=fastest": (AsyncFedAvg, {"selection": Fastest()}),
    "selection=curriculum selection.first_share=1 selection.pacing=quad": (
        FedAvg, {"selection": ClientCurriculum(9, first_share=1, pacing="quad"), "problem": fedsim.LeastSquares()}
    ),
    "problem=none optimizer=adam": (partial(FedAvg, LocalSGD(optimizer=AdamW())), NOTHING),
    "problem=none schedule=exponential": (partial(FedAvg, LocalSGD(schedule=ExponentialDecay())), NOTHING),
    "problem=none aggregator=median": (partial(FedAvg, aggregator=Median()), NOTHING),
}  # fmt: skip


def simulate(strategy, **more):
    return fedsim.simulate(strategy, **{"problem": fedsim.Quadratic(), **more}, stop=fedsim.Stop(rounds=1), clients=12)


def unused(caplog):
    return [line for line in caplog.messages if "has no effect" in line]


@pytest.mark.parametrize("words", SAME)
def test_python_warns_where_the_command_line_refuses(words, caplog):
    with pytest.raises(fedsim.ConfigError, match="has no effect") as refusal:
        Assembly(*compose_run(words.split(), TESTS))
    strategy, more = SAME[words]
    assert simulate(strategy(), **more).summary["round"] == 1
    without_value = partial(re.sub, r"=[^:]*:", ":", count=1)
    assert list(map(without_value, unused(caplog))) == [without_value(str(refusal.value))]


def test_a_warmup_has_no_effect_without_training(caplog):
    with pytest.raises(fedsim.ConfigError, match=r"schedule\.warmup=3: has no effect"):
        Assembly(*compose_run(["problem=none", "schedule.warmup=3"], TESTS))
    simulate(FedAvg(LocalSGD(schedule=Schedule(warmup=3))), **NOTHING)
    assert unused(caplog) == ["schedule.warmup=3: has no effect because this problem trains nothing; leave it out"]


@pytest.mark.parametrize("strategy", [FedAvg, FedBuff, FedADMM, DPSGD, FedAU])
@pytest.mark.parametrize("problem", [fedsim.Quadratic, fedsim.ScheduleOnly])
def test_defaults_get_no_warning(strategy, problem, caplog):
    simulate(strategy(), problem=problem())
    assert unused(caplog) == []


@pytest.mark.parametrize("name", ["fedau", "dpsgd", "rerce_clu"])
def test_an_unused_cohort_gets_a_warning_and_changes_nothing(name, tmp_path, caplog):
    shown_texts().clear()
    words = ["run", f"strategy={name}", "problem=least_squares", "clients=12", "rounds=1"]
    assert main([*words, f"out={tmp_path / 'plain'}"]) == 0
    assert main([*words, "cohort=5", f"out={tmp_path / 'given'}"]) == 0
    assert caplog.text.count("cohort=5: has no effect") == 1
    assert hashes(fedsim.load(tmp_path / "given")) == hashes(fedsim.load(tmp_path / "plain"))


def test_a_stored_configuration_can_be_built_with_warnings(caplog):
    shown_texts().clear()
    Assembly(*compose_run(["topology=full", "faults.detect=3"], TESTS), strict=False)
    assert [line.partition(":")[0] for line in caplog.messages] == ["topology=full", "faults.detect=3"]
