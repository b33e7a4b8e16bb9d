"""The warnings of batch systems save a run, also before a handler of the user's program is called."""

import os
import signal
import sys

import pytest
from support import hashes

import fedsim
from fedsim.core.process.signals import WARNING_SIGNALS
from fedsim.strategies.fedavg import FedAvg


def run(**more):
    return fedsim.simulate(FedAvg(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=3), **more)


@pytest.mark.parametrize("number", WARNING_SIGNALS)
def test_a_warning_signal_saves_the_run(number, tmp_path):
    with pytest.raises(KeyboardInterrupt, match="and saved"):
        run(out=tmp_path, observer=lambda sim: sim.round == 2 and os.kill(os.getpid(), number))
    assert signal.getsignal(number) is signal.SIG_DFL
    assert hashes(run(out=tmp_path, resume=True)) == hashes(run())


def test_a_handler_of_the_user_stays(tmp_path):
    received = []
    before = signal.signal(signal.SIGUSR1, lambda number, frame: received.append(number))
    try:
        assert run(out=tmp_path, observer=lambda sim: os.kill(os.getpid(), signal.SIGUSR1)).finished
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert received


def test_a_run_is_saved_before_a_handler_that_exits(tmp_path):
    before = signal.signal(signal.SIGUSR2, lambda number, frame: sys.exit(7))
    try:
        with pytest.raises(SystemExit, match="7"):
            run(out=tmp_path, observer=lambda sim: sim.round == 2 and os.kill(os.getpid(), signal.SIGUSR2))
    finally:
        signal.signal(signal.SIGUSR2, before)
    assert "failed" not in (tmp_path / "run.log").read_text()
    rounds = []
    assert hashes(run(out=tmp_path, resume=True, observer=lambda sim: rounds.append(sim.round))) == hashes(run())
    assert min(rounds) == 2
