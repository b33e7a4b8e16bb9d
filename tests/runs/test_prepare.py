"""The cohort that simulations and deployments get from their common preparation."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.runs.preparation.prepare import connect


@pytest.mark.parametrize(("nodes_have_data", "cohort"), [(False, 3), (True, 5)])
def test_the_cohort_leaves_out_clients_without_examples(nodes_have_data: bool, cohort: int, tmp_path: Path) -> None:
    assembly = Assembly(*compose_run(["problem=none", "clients=5", "cohort=5"], tmp_path))
    assembly.prepare()
    assembly.problem.samples = assembly.problem.samples * [1, 0, 1, 0, 1]
    assert connect(assembly.setup(is_loaded=True, nodes_have_data=nodes_have_data))["cohort"] == cohort
