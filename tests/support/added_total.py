"""A program that adds the total ``steps`` with a limit, as ``accounts.py`` says, and checks all that follows from it.

It runs in a process of its own, because modules read the table of costs when they are imported.
"""

from dataclasses import dataclass

import pytest

from fedsim.core.records.costs import COSTS, Cost, Ranked

COSTS.append(
    Cost(
        "steps",
        "steps",
        is_whole=True,
        ranked=Ranked("steps", "local steps", "as many local steps"),
        is_optional=True,
        text="{value:,} local steps",
        if_missing="peers count no steps; set another limit",
    )
)


def main() -> None:
    import fedsim
    from fedsim.report import make_report
    from fedsim.runs.monitoring.progress import completed_share
    from fedsim.runs.storage.checkpoint import CheckpointSchedule
    from fedsim.simulation.accounts.base import Account
    from fedsim.simulation.accounts.opening import ACCOUNTS
    from fedsim.strategies.dpsgd import DPSGD
    from fedsim.strategies.fedavg import FedAvg
    from fedsim.studies.definition.sections import read_budget

    @dataclass(frozen=True)
    class Stop(fedsim.Stop):
        steps: int | None = None

    class Steps(Account):
        key = column = "steps"

        def __init__(self):
            self.count = 0

        @classmethod
        def of(cls, sim):
            return cls() if sim.strategy.has_server else None

        def on_tasks_start(self, sim, tasks):
            self.count += sum(task.steps for task in tasks)

        def total(self, sim):
            return self.count

    ACCOUNTS.append(Steps)

    def run(limit, lr=0.1, strategy=None, **more):
        strategy = strategy or FedAvg(fedsim.LocalSGD(lr=lr, steps=5))
        return fedsim.simulate(strategy, fedsim.Quadratic(), stop=Stop(steps=limit), clients=4, **more)

    shares, kept = [], {"out": "run", "checkpoint": CheckpointSchedule(keep_final=True)}
    first = run(50, **kept, observer=lambda sim: shares.append(completed_share(sim)))
    # The tasks of a round start in the instant in which the round before it is evaluated.
    assert first.metrics.steps.tolist() == [0, 40, 60]
    assert first.metrics.steps.dtype == "int64"
    assert (first.summary["stopped"], first.summary["steps"]) == ("steps", first.events.steps.sum())
    assert sorted(set(shares)) == [0.4, 0.8, 1]
    assert fedsim.load("run").totals["steps"] == 60
    assert ", 60 local steps, distance" in first.describe()

    with pytest.raises(fedsim.ConfigError, match="steps=60: the run has reached this limit already"):
        run(60, **kept, resume=True)
    resumed, whole = run(400, **kept, resume=True), run(400)
    assert resumed.metrics.equals(whole.metrics)
    assert resumed.summary["steps"] == 400

    slow, level = run(400, lr=0.05), whole.metrics.distance[4]
    report = make_report({"fast": [whole], "slow": [slow]}, target=level)
    assert report.measure == "steps"
    needed = [each.metrics.steps[each.metrics.distance <= level].iloc[0] for each in (whole, slow)]
    assert [each[0] for each in report.rankings["steps"].estimates.values()] == pytest.approx(needed)
    assert "as many local steps" in " ".join(report.verdict)
    report.write("report", html=True, latex=True)

    without_metrics = run(50, eval_every=0)
    assert not without_metrics.evaluated
    assert make_report([without_metrics]).text()

    assert read_budget({"steps": 7}) == {"steps": 7}
    for wrong in (lambda: Stop(steps=1.5), lambda: read_budget({"steps": 1.5})):
        with pytest.raises(fedsim.ConfigError, match=r"steps=1\.5"):
            wrong()
    with pytest.raises(fedsim.ConfigError, match="steps=50: peers count no steps"):
        run(50, strategy=DPSGD())


if __name__ == "__main__":
    main()
