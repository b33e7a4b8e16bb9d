"""What must hold for every strategy there is, the next one included: it learns, it resumes, Ray changes nothing."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from support import TESTS, Scripted, StopAfter, StoppedError, hashes
from support.every_strategy import (
    LIVELY,
    LONG_OTHERWISE,
    LONG_WITH_DEFAULTS,
    NAMES,
    PEERS,
    QUADRATIC,
    SMALL,
    SMALL_OTHERWISE,
    SMALLEST,
    VARIANTS,
    WAITING,
    WALKING,
    assembled,
    improvement,
    run,
)

import fedsim
from fedsim.configuration.choices import choices
from fedsim.devices import Faults
from fedsim.devices.compute import ConstantCompute

OWN_RULES = {"dfedsam_mgs", "fedadmm", "fedavg_m", "fedavg_m_vr", "rerce", "rerce_clu", "scaffold"}
OWN_RULES |= {"fedamd", "feddyn", "scaffold_m", "scaffold_m_vr"}
"""Strategies with local rules of their own. All others run the same code on their clients as FedAvg."""


def test_every_name_is_tested_once() -> None:
    """``flower`` needs a user's app, and has tests of its own."""
    assert sorted([*NAMES, *SMALLEST, "flower"]) == sorted(choices("strategy", TESTS))


@pytest.mark.parametrize("name", sorted(SMALLEST))
def test_a_special_method_learns_and_resumes_with_the_same_bits(name: str, tmp_path: Path) -> None:
    settings, instants, parts = [*SMALLEST[name], "rounds=6", "eval_every=6"], list[Any](), tmp_path / "parts"
    done = run(name, *settings, out=tmp_path / "whole", observer=instants.append)
    assert improvement(done) > 0.1
    assert not done.manifest["read_round_limit"]
    assembly = assembled(name, *settings, out=parts)
    assembly.checkpoint = fedsim.CheckpointSchedule(events=len(instants) // 3)
    with pytest.raises(StoppedError):
        assembly.run(StopAfter(2 * len(instants) // 3))
    resumed = StopAfter(10**9)
    assert hashes(run(name, *settings, out=parts, observer=resumed, resume=True)) == hashes(done)
    assert resumed.instants[0] > 0


@pytest.mark.parametrize("name", NAMES)
def test_a_few_steps_on_the_images_teach_much(name: str, tmp_path: Path) -> None:
    """Quick and rough; the full guard against errors of sign or unit is the slow one below."""
    runs: list[Any] = []  # the simulation, once for each instant
    settings = SMALL_OTHERWISE.get(name, ["local.steps=5"])
    done = run(name, *SMALL, *settings, out=tmp_path / "run", observer=runs.append)
    assert done.metrics.accuracy.iloc[0] < 0.3
    assert done.metrics.accuracy.iloc[-1] >= 0.6
    assert done.manifest["read_round_limit"] == (name == "single_merge")  # then a larger budget cannot continue it
    # Without a call of fed.pick, the setting `selection` has no effect and must be rejected.
    assert ("selection" in runs[0].strategy.unused_settings()) == (not runs[0].picks)
    assert (done.summary["mean_staleness"] == 0) == (name in WAITING)
    is_plain = all(type(rule) is fedsim.LocalSGD for rule in runs[0].strategy.jobs.values())
    assert name in VARIANTS or is_plain == (name not in OWN_RULES)


@pytest.mark.parametrize("name", [name for name in NAMES if name != "async_diloco"])  # DyLU and DiLoCo take a minute
def test_seventy_percent_of_the_test_images_are_right(name: str, tmp_path: Path) -> None:
    """On the embedded images, an MLP, Dirichlet(0.3) labels, unequal speeds: no error of sign or unit survives this."""
    population = ["clients=20", "topology=exponential"] if name in PEERS else []
    network = [] if name in WAITING else ["network=none"]
    # The run ends early, by validation data alone.
    usual = ["target=0.75", "rounds=60", "eval_every=5"]
    done = run(name, *population, *network, *usual, *LONG_OTHERWISE.get(name, []), out=tmp_path / "run")
    assert done.metrics.accuracy.iloc[0] < 0.15
    if name in LONG_WITH_DEFAULTS:
        assert done.metrics.accuracy[done.metrics["round"] <= 20].iloc[-1] > 0.25
    assert done.metrics.accuracy.iloc[-1] >= 0.7
    assert (done.summary["mean_staleness"] == 0) == (name in WAITING)


# ---- what travels, as each strategy's file says it ------------------------------------------------------

TRAFFIC = {
    **dict.fromkeys(("scaffold", "fedgamma"), (2, 2, 0)),
    "scaffold_m": (2, 2, 0),
    **dict.fromkeys(("fedavg_m", "mofedsam"), (2, 1, 0)),
    "fedhyper_cl": (2, 1, 1),  # and the growth of the rate
    "fedavg_m_vr": (2, 1, 1),  # and gamma
    "scaffold_m_vr": (3, 2, 1),
    **dict.fromkeys({*PEERS, *WALKING, "single_merge"}, (0, 0, 0)),  # in links
}
"""Vectors down and up for each result that was used, and numbers down; of the others one vector each way."""
ASKED = {"fedamd", "rerce", "rerce_clu"}
"""In which tasks of several kinds differ: of each kind in ``test_fedamd`` and ``test_rerce``."""


@pytest.mark.parametrize("name", [name for name in NAMES if name not in ASKED])
def test_results_that_were_used_cost_the_vectors_that_the_file_says(name: str, tmp_path: Path) -> None:
    short = ["problem=quadratic", "problem.dimension=7", "clients=6", "cohort=3", "rounds=3", "topology=ring"]
    more = ["strategy.min_steps=2", "strategy.max_steps=9"] if name == "fedcompass" else ["local.steps=2"]
    done = run(name, *short, *([] if name == "dpsgd" else more), out=tmp_path / "run")
    down, up, numbers = TRAFFIC.get(name, (1, 1, 0))
    vector, number = 7 * 8, 8
    applied = done.events[done.events.outcome == "applied"]
    assert len(applied) >= 3
    assert set(applied.down_bytes) == {down * vector + numbers * number}
    assert set(applied.up_bytes) == {up * vector}
    if name in PEERS:
        degree, steps = 2, 4 if name == "dfedsam_mgs" else 1
        assert done.summary["up_bytes"] == done.summary["version"] * 6 * degree * steps * vector


# ---- the same bits, however it was run -----------------------------------------------------------------


@pytest.mark.parametrize("name", NAMES)
def test_a_run_that_is_stopped_three_times_ends_with_the_same_bits(name: str, tmp_path: Path) -> None:
    whole, parts = tmp_path / "whole", tmp_path / "parts"
    settings = [*QUADRATIC, "checkpoint.events=null"]
    done = run(name, *settings, out=whole)
    instants, began = 5 + len(set(done.events.dispatched)) // 6, list[float]()
    for _ in range(3):
        stop, assembly = StopAfter(instants), assembled(name, *settings, out=parts)
        assembly.checkpoint = fedsim.CheckpointSchedule(events=instants - 2)
        with pytest.raises(StoppedError):
            assembly.run(stop, resume=parts.exists())
        began.append(stop.instants[0])
    assert hashes(run(name, *settings, out=parts, resume=True)) == hashes(done)
    assert (parts / "summary.json").read_text() == (whole / "summary.json").read_text()
    assert 0 == began[0] < began[1] < began[2] < done.summary["time"]  # each time it went on, none began anew


# ---- nobody there --------------------------------------------------------------------------------------

SCRIPTED_OTHERWISE = {"known_probability": ["strategy.probability=0.5"]}  # no script says how often anybody comes


@pytest.mark.parametrize("name", NAMES)
def test_a_run_to_which_nobody_comes_says_so(name: str, tmp_path: Path) -> None:
    leaving = [(2.5, client, False) for client in range(12)]
    for number, presence in enumerate((Scripted(absent=tuple(range(12))), Scripted(*leaving))):
        assembly = assembled(
            name, *QUADRATIC, "checkpoint.events=null", *SCRIPTED_OTHERWISE.get(name, []), out=tmp_path / str(number)
        )
        assembly.system = fedsim.System(ConstantCompute(mean=1.0), assembly.system.network, presence, Faults())
        with pytest.raises(fedsim.SimulationError, match="nothing is left to happen at"):
            assembly.run()


@pytest.mark.parametrize("name", sorted({"fedavg", "fedbuff"} | OWN_RULES))
@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_ray_gives_the_same_bits(name: str, tmp_path: Path) -> None:
    """With one worker, whose start takes longer than the run; ``test_ray_cluster`` varies their number."""
    inline = run(name, *LIVELY, "model=logistic", out=tmp_path / "inline")
    remote = run(name, *LIVELY, "model=logistic", "pool=ray", "pool.workers=1", "pool.group=3", out=tmp_path / "ray")
    assert hashes(inline) == hashes(remote)
