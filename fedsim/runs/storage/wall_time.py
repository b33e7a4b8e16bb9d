"""The line of ``run.log`` that says where the wall time of a run went.

It leaves out loading the data and starting Ray. ``training`` is the time for which the driver trained, exchanged tasks
with the workers or waited for them. ``checkpoints`` includes writing the tables. The average of busy workers is over
all parts except their start.
"""

from __future__ import annotations

from fedsim.simulation.engine import Simulation


def wall_time_line(sim: Simulation) -> str:
    """Return the line for the time since the run began or was resumed."""
    seconds = sim.stopwatch.seconds()
    total = sum(seconds.values())
    workers, trained, delay, start = sim.pool._worker_times()
    delay = min(delay, seconds["evaluation"])  # an observer may have evaluated, too
    seconds["training"] += delay
    seconds["evaluation"] -= delay
    if workers:
        seconds = {"start of workers": start, **seconds, "training": seconds["training"] - start}
    if sim.clock == "wall":  # the server of a deployment also waits for its nodes
        del seconds["training"]
        seconds = {"server and nodes": seconds.pop("server"), **seconds}
    parts = ", ".join(f"{name} {each:.1f} s" for name, each in seconds.items())
    usage = f"{trained / (total - start):.1f} of {workers} workers were training on average"
    return f"wall time {total:.1f} s: {parts}; {usage if workers else 'no workers'}"
