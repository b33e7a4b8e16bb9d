"""``privacy.epsilon`` with ``privacy=examples``: a run makes its rounds and spends its epsilon, or it warns."""

from __future__ import annotations

import pytest
from support.every_strategy import NAMES, run
from support.small_runs import small

import fedsim
from fedsim import ConfigError, ExampleNoise, LocalSGD, Round, Stop
from fedsim.devices import Edges, Faults
from fedsim.devices.availability import Markov
from fedsim.devices.compute import ConstantCompute
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.hierfavg import HierFAVG
from fedsim.strategies.rerce import RERCE

RULE, FREE = LocalSGD(batch_size=None, steps=2), LocalSGD(batch_size=None)


def private(strategy, rounds=4, cohort=2, updates=None, tasks=None, time_limit=None, **devices):
    problem = fedsim.Classification(small().data, fedsim.problems.models.Logistic(), fedsim.data.Iid())
    system = fedsim.System(ConstantCompute(0.1), **devices)
    privacy, stop = ExampleNoise(epsilon=3, tasks=tasks), Stop(rounds=rounds, updates=updates, time_limit=time_limit)
    return fedsim.simulate(
        strategy, problem, system, stop=stop, clients=4, cohort=cohort, privacy=privacy, eval_every=0
    )


@pytest.mark.parametrize(
    ("strategy", "settings", "tasks"),
    [
        (lambda: FedAvg(RULE), {}, [2] * 4),
        (lambda: FedAvg(RULE, round=Round(over_selection=1.1)), {"rounds": 8, "cohort": 3}, [8] * 4),
        (lambda: FedBuff(RULE), {"rounds": 9, "updates": 12}, [3] * 4),
        (lambda: RERCE(RULE), {"rounds": 5}, [3] * 4),
        (lambda: FedCompass(FREE, 5, 5), {}, [2] * 4),
        (lambda: HierFAVG(RULE, 3), {"edges": Edges(2), "cohort": 4}, [12] * 4),
        (lambda: HierFAVG(RULE, 3), {"edges": Edges(by=[0, 1, 1, 1])}, [12, 4, 4, 4]),
        (lambda: HierFAVG(RULE, 3), {"edges": Edges(by=[0, 1, 1, 1]), "rounds": None, "updates": 12}, [6, 2, 2, 2]),
        (lambda: HierFAVG(RULE, 2, "buffered"), {"edges": Edges(2)}, [2] * 4),
    ],
)
def test_a_known_plan_is_spent_at_the_end_of_the_run(strategy, settings, tasks, caplog):
    done = private(strategy(), **settings)
    assert done.summary["stopped"] == ("updates" if "updates" in settings else "rounds")
    assert list(done.events.groupby("client").size()) == tasks
    assert done.clients["epsilon"].between(2.99, 3).all()
    assert "privacy.epsilon=3" not in caplog.text


@pytest.mark.parametrize("strategy", [lambda: FedCompass(FREE, 2, 6), lambda: AfaCd(FREE, max_steps=6)])
def test_the_noise_suits_the_longest_tasks_of_a_strategy_that_chooses_them(strategy, caplog):
    done, longest = private(strategy()), private(FedAvg(FREE.replace(steps=6)))
    assert done.summary["stopped"] == "rounds"
    assert list(done.clients["noise_multiplier"]) == list(longest.clients["noise_multiplier"])
    assert "the noise suits its longest tasks" in caplog.text


class Twice(FedAvg):
    def local_steps(self, fed, clients):
        return 2 * self.jobs["train"].local_steps(clients, fed.samples[clients])


class Described(Twice):
    def planned_workload(self, *run):
        return super().planned_workload(*run)._replace(longest_task=self.jobs["train"].replace(steps=4))


@pytest.mark.parametrize(
    ("strategy", "settings", "warning"),
    [
        (lambda: Twice(RULE), {}, "which tasks Twice gives"),
        (lambda: Described(RULE), {}, ""),
        (lambda: FedAvg(RULE, round=Round(partial_work=0.5)), {}, "longest tasks"),
        (lambda: FedAvg(RULE, round=Round(sampling="binomial")), {}, "random number of clients"),
        (lambda: FedAvg(RULE), {"availability": Markov()}, "not always online"),
        (lambda: FedAvg(RULE), {"time_limit": 1}, "time_limit may end"),
        (lambda: FedAvg(RULE), {"faults": Faults(dropout=0.3)}, ""),
        (lambda: FedBuff(RULE), {"faults": Faults(dropout=0.3)}, "counts updates"),
        (lambda: FedBuff(RULE), {"faults": Faults(dropout=0.3), "tasks": 5}, ""),
    ],
)
def test_a_plan_that_may_not_hold_is_announced(strategy, settings, warning, caplog):
    done = private(strategy(), **settings)
    wanted = [True] if warning else []
    assert [warning in line for line in caplog.messages if line.startswith("privacy.epsilon")] == wanted
    assert warning or done.summary["stopped"] == "rounds"
    assert done.guarantee.epsilon <= 3


@pytest.mark.parametrize("name", NAMES)
def test_every_strategy_makes_its_rounds_and_spends_its_epsilon_or_warns(name, tmp_path, caplog):
    settings = "data=digits model=logistic partition=iid clients=6 cohort=3 rounds=5 eval_every=0 local.batch_size=150"
    if name.endswith("diloco"):
        settings += " local.steps=4"
    try:
        done = run(name, *settings.split(), "privacy=examples", "privacy.epsilon=3", out=tmp_path / "run")
    except ConfigError as error:
        assert "privacy" in str(error)  # noqa: PT017
        return
    assert done.summary["stopped"] == "rounds"
    assert 2.99 < done.guarantee.epsilon <= 3 or "the noise suits its longest tasks" in caplog.text
