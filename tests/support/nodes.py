"""Executes the tasks of a cluster in the test's process, without Ray."""

from __future__ import annotations

from pathlib import Path

from fedsim.sweeps.on_ray.cluster_run import ClusterRun
from fedsim.sweeps.on_ray.node_run import Command, execute
from fedsim.sweeps.one_run.failures import report_failure
from fedsim.sweeps.one_run.inputs import Inputs
from fedsim.sweeps.one_run.members import MemberRunner


def returned_by_a_node(path, config, choices, **options) -> bool:
    """Make a run as a node without the shared folder does, and return whether it is complete or paused."""
    run, inputs = ClusterRun(path, config, choices), Inputs()
    ended = execute(Command(MemberRunner(**options), Path()), run.job(inputs, with_files=True), shares_folder=False)
    if failure := ended.failure or run.receive(ended, inputs):
        report_failure(path, failure, [], "inline")
    return failure is None
