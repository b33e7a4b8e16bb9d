"""A preset is the strategy, local rule and server optimizer of its paper. Each part has its own test of results."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run


@pytest.mark.parametrize(
    ("preset", "classes", "values"),
    [
        ("fedavgm", {"strategy": "FedAvg", "server": "Momentum"}, {}),
        ("fedadagrad", {"strategy": "FedAvg", "server": "Adagrad"}, {}),
        ("fedsam", {"strategy": "FedAvg", "local": "SAM"}, {}),
        ("mofedsam", {"strategy": "FedAvgMomentum", "local": "SAM"}, {"local.rho": 0.1}),
        ("fedgamma", {"strategy": "Scaffold", "local": "SAM"}, {"local.rho": 0.01}),
        ("dfedsam", {"strategy": "DFedAvg", "local": "SAM"}, {"local.rho": 0.01}),
        ("fedhyper_cl", {"strategy": "FedHyper"}, {"strategy.step_bound": 10}),
        ("single_merge", {"strategy": "DFedAvg", "topology": "Pull"}, {"strategy.merge_from": 7}),
        ("hyperfl", {"strategy": "FedAvg", "model": "GeneratedMlp"}, {"problem.private": "own.*"}),
    ],
)
def test_a_preset_has_the_parts_of_its_paper(preset: str, classes: dict, values: dict) -> None:
    config = Assembly(*compose_run([f"strategy={preset}", "rounds=7"], Path.cwd())).config
    assert {group: config[group]["_target_"].rpartition(".")[2] for group in classes} == classes
    for key, value in values.items():
        group, name = key.split(".")
        assert config[group][name] == value
