"""Client code that raises: named, and the end of the run or of the task, as the faults model says."""

from __future__ import annotations

import re

import pytest
from support import StopAfter, StoppedError, hashes

import fedsim
from fedsim.devices import Faults, compute, network
from fedsim.strategies.fedbuff import FedBuff


class Raising(fedsim.LocalSGD):
    """Clients 3 and 7 raise in their second step."""

    def direction(self, ctx, x, batch):
        if ctx.clients[0] in (3, 7) and ctx.step == 1:
            raise ZeroDivisionError("on purpose")
        return super().direction(ctx, x, batch)


class Measured(Raising):
    trains_at_dispatch = True


def raising(rule, on_error, **more):
    slow = network.ConstantNetwork(down=0.01, up=0.01, latency=0.0)
    system = fedsim.System(compute.ConstantCompute(mean=1.0), slow, faults=Faults(on_error=on_error))
    stop = fedsim.Stop(updates=40)
    return fedsim.simulate(FedBuff(rule(steps=3)), fedsim.Quadratic(), system, stop=stop, clients=10, cohort=4, **more)


@pytest.mark.parametrize("rule", [Raising, Measured])
def test_the_error_names_strategy_rule_client_task_and_step(rule):
    with pytest.raises(fedsim.SimulationError) as caught:
        raising(rule, "fail")
    said = str(caught.value)
    assert said.startswith(f"FedBuff: {rule.__name__} raised ZeroDivisionError: on purpose (client ")
    assert "task " in said
    assert "local step 2)" in said


@pytest.mark.parametrize("rule", [Raising, Measured])
def test_dropped_failures_are_lost_before_the_upload_and_change_nothing_else(rule, tmp_path):
    run = raising(rule, "drop", out=tmp_path / "run")
    failed = run.events[run.events.outcome == "failed"]
    assert set(failed.client) == {3, 7}
    assert set(run.events[run.events.client.isin([3, 7])].outcome) <= {"failed", "pending"}
    assert run.summary["outcomes"]["failed"] == len(failed) > 1
    assert run.summary["updates"] == 40
    assert failed.arrived.isna().all()
    assert (failed.up_bytes == 0).all()
    assert (failed.down_bytes == 80).all()
    assert "a task is lost, FedBuff: " in (tmp_path / "run/run.log").read_text()
    # The client is busy until its result would have been there, then free for another task.
    again = run.events[run.events.client == failed.client.iloc[0]]
    assert (again.dispatched.diff().dropna() >= failed.computed.iloc[0] - failed.dispatched.iloc[0]).all()


@pytest.mark.parametrize("rule", [Raising, Measured])
@pytest.mark.parametrize("instants", [1, 2, 3, 6, 11])
def test_a_run_with_dropped_failures_is_resumed_to_the_same_results_and_warnings(rule, instants, tmp_path):
    whole = raising(rule, "drop", out=tmp_path / "whole")
    saved = {"out": tmp_path / "parts", "checkpoint": fedsim.CheckpointSchedule(events=1)}
    with pytest.raises(StoppedError):
        raising(rule, "drop", **saved, observer=StopAfter(instants))
    resumed = raising(rule, "drop", **saved, resume=True)
    assert hashes(resumed) == hashes(whole)
    assert "run resumed at" in (tmp_path / "parts/run.log").read_text()
    assert warnings_of(resumed) == warnings_of(whole)
    assert any(line.startswith("test_raising.py, line ") for line in warnings_of(whole))


def warnings_of(run):
    return set(re.findall(r" WARNING (.+)", (run.path / "run.log").read_text()))


def test_an_error_that_ends_the_run_is_in_no_checkpoint_because_a_resume_would_repeat_it(tmp_path):
    with pytest.raises(fedsim.SimulationError, match="on purpose"):
        raising(Measured, "fail", out=tmp_path / "run", checkpoint=fedsim.CheckpointSchedule(events=1))
    (warning,) = [line for line in (tmp_path / "run/run.log").read_text().splitlines() if "cannot be saved" in line]
    assert "Measured raised ZeroDivisionError: on purpose" in warning
    assert "TaskError" not in warning


def test_a_run_in_which_everybody_fails_ends():
    class Hopeless(fedsim.LocalSGD):
        def direction(self, ctx, x, batch):
            raise OSError("nowhere to go")

    with pytest.raises(fedsim.SimulationError, match="were all lost without one result"):
        raising(Hopeless, "drop")


# ---- what is wrong in other ways -------------------------------------------------------------------


class Unspeakable(Exception):  # noqa: N818
    def __str__(self):
        raise RuntimeError("bad str")


def finishing(what):
    class Finishing(fedsim.LocalSGD):
        def finish(self, ctx, x):
            if ctx.clients[0] == 3:
                return what(x)
            return super().finish(ctx, x)

    return Finishing


def unspeakable(x):
    raise Unspeakable


WRONG = {
    "none": (lambda x: None, "TypeError: the payload must be a dict of tensors, is a NoneType"),
    "list": (lambda x: [x], "TypeError: the payload must be a dict of tensors, is a list"),
    "number": (lambda x: {"delta": 3.0}, "n = 1 here, 'delta' is float"),
    "0-d": (lambda x: {"delta": x.sum()}, "n = 1 here, 'delta' is []"),
    "no stack": (lambda x: {"delta": x[0]}, "n = 1 here, 'delta' is [10]"),
    "unspeakable": (unspeakable, "raised Unspeakable: Unspeakable (client 3"),
}


@pytest.mark.parametrize("case", WRONG)
def test_whatever_client_code_gives_back_the_error_names_the_client(case):
    what, expected = WRONG[case]
    with pytest.raises(fedsim.SimulationError) as caught:
        raising(finishing(what), "fail")
    assert expected in str(caught.value)
    assert "(client 3, task " in str(caught.value)
    assert set(raising(finishing(what), "drop").events.query("outcome == 'failed'").client) == {3}


def test_a_lack_of_memory_ends_the_run_whatever_the_policy():
    # How much there is depends on the machine and on the group, and results must not.
    def hungry(x):
        raise MemoryError

    with pytest.raises(fedsim.SimulationError, match=r"Finishing raised MemoryError: out of memory.*client 3"):
        raising(finishing(hungry), "drop")


def test_what_a_rule_writes_to_itself_reaches_no_other_task():
    class Counting(fedsim.LocalSGD):
        count = 0

        def finish(self, ctx, x):
            self.count = self.count + 1
            return {"delta": x - ctx.start + self.count}

    class Always(fedsim.LocalSGD):
        def finish(self, ctx, x):
            return {"delta": x - ctx.start + 1}

    assert raising(Counting, "fail").manifest["model_sha256"] == raising(Always, "fail").manifest["model_sha256"]
