"""The control variates and settings of SCAFFOLD; ``test_corrections`` has its second computation."""

from __future__ import annotations

import numpy as np
import pytest
from support.corrections import (
    LOCAL,
    Watch,
    bowls,
    run,
)
from torch import Tensor

import fedsim
from fedsim import Context, LocalSGD
from fedsim.optimizers import ExponentialDecay
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.scaffold import Scaffold


@pytest.mark.parametrize("option", ["I", "II"])
def test_a_client_by_itself_has_nothing_to_correct(option: str) -> None:
    """c_i = c, so SCAFFOLD is gradient descent."""
    alone = run(Scaffold(LOCAL, option), 20, clients=1, cohort=1)
    np.testing.assert_allclose(alone.model["x"], run(FedAvg(LOCAL), 20, clients=1, cohort=1).model["x"], rtol=1e-12)


@pytest.mark.parametrize("extra", [{}, {"momentum": 0.6}, {"clip": 0.5}, {"weight_decay": 0.3}, {"prox": 0.4}])
def test_option_two_is_the_mean_gradient_whatever_else_the_steps_do(extra: dict[str, float]) -> None:
    """One client; its gradients by hand along the steps that torch's own optimizer would take."""
    a, b = (getattr(bowls(1), name)[0] for name in ("curvature", "centres"))
    watch = Watch()
    run(Scaffold(LocalSGD(lr=0.2, steps=4, **extra)), 1, clients=1, cohort=1, observer=watch)
    x, velocity, slopes = np.zeros(4), np.zeros(4), []
    for _ in range(4):
        slope = a * (x - b)
        slopes.append(slope)
        if "clip" in extra:
            slope = slope * min(1.0, extra["clip"] / np.linalg.norm(slope))
        slope = slope + (extra.get("weight_decay", 0) + extra.get("prox", 0)) * x
        velocity = extra.get("momentum", 0) * velocity + slope
        x = x - 0.2 * velocity
    c, c_i = watch.controls[-1]
    np.testing.assert_allclose(watch.models[-1], x, rtol=1e-12)
    np.testing.assert_allclose(c_i[0], np.mean(slopes, axis=0), rtol=1e-12)
    np.testing.assert_allclose(c, c_i[0], rtol=1e-12)


def test_a_rule_of_another_kind_is_refused_and_all_settings_are_kept() -> None:
    class Own(LocalSGD):
        def run(self, ctx: Context) -> dict[str, Tensor]:
            return {"delta": ctx.change(ctx.start_copy())}

    with pytest.raises(
        fedsim.ConfigError, match=r"^local\._target_=.*Own: overrides run, which this strategy replaces"
    ):
        Scaffold(Own())
    with pytest.raises(fedsim.ConfigError, match=r"^option=III: unknown name, .*allowed: I, II"):
        Scaffold(option="III")
    settings = {"lr": 0.3, "batch_size": None, "epochs": 2.0, "steps": 7, "momentum": 0.5, "weight_decay": 0.1}
    settings |= {"clip": 3.0, "prox": 0.2, "schedule": ExponentialDecay(0.9), "keep_model": True}
    assert {key: getattr(LocalSGD(), key) == value for key, value in settings.items()} == dict.fromkeys(settings, False)
    rule = Scaffold(LocalSGD(**settings), "I").jobs["train"]  # type: ignore[arg-type]
    assert {**vars(rule)} == {**vars(LocalSGD(**settings)), "option": "I"}  # type: ignore[arg-type]
