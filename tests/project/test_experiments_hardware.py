"""The experiment on other people's hardware: its page, the speeds that it gives, and what its fits may see."""

from __future__ import annotations

import sys

import pandas as pd
import pytest
from support import ROOT

from fedsim.devices.device_classes import DEVICE_CLASSES

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.hardware import diloco, pis


@pytest.mark.parametrize("check", [pis, diloco])
def test_the_page_has_the_present_tables(check) -> None:
    assert check.tables() in (ROOT / "experiments/hardware/README.md").read_text()


@pytest.mark.parametrize("device", pis.DEVICES)
def test_the_classes_have_the_fitted_rates_and_meet_the_targets(device: str) -> None:
    models = pis.models()
    assert DEVICE_CLASSES[device].with_outputs[1] == round(pis.outputs_per_second(models, device), -6)
    seconds = pis.predictions(models, device)
    median, order = pis.errors(seconds["measured"], seconds["FLOPs and outputs"])
    assert median <= 0.25
    assert order >= 0.9


def test_no_prediction_depends_on_the_times_that_it_predicts() -> None:
    models, settings = pis.models(), diloco.settings().query("mbit == 5000 and local_steps <= 8")
    other_models, other_settings = models.assign(pi4_head=1.0), settings.copy()
    other_models.loc[models["family"] == "vit", "pi4"] *= 3
    other_settings.loc[settings["local_steps"] > 1, ["step", "exchange", "round"]] *= 3
    for part in "", "_head":
        one, other = (pis.predictions(each, "pi4", part).query("family == 'vit'") for each in (models, other_models))
        pd.testing.assert_series_equal(one["FLOPs and outputs"], other["FLOPs and outputs"])
    one, other = (diloco.predictions(each)[list(diloco.LINKS)] for each in (settings, other_settings))
    pd.testing.assert_frame_equal(one, other)
