"""A run warns if a setting drops the learning rate that its method brings."""

from __future__ import annotations

import pytest

import fedsim
from fedsim.configuration.compose import compose_run
from fedsim.core.repeats import run_warnings
from fedsim.runs.preparation.own_defaults import apply_own_defaults
from fedsim.strategies.fedamd import FedAMD
from fedsim.strategies.lora import LoRA

FILES = {
    "short.yaml": "rounds: 3\n",
    "rated.yaml": "local.lr: 0.1\n",
    "plain.yaml": "strategy: fedamd\n",
    "mine.yaml": "_target_: fedsim.strategies.fedamd.FedAMD\nweighting: uniform\n",
    "conf/local/own.yaml": "_target_: fedsim.SAM\n",
    "conf/local/rated.yaml": "_target_: fedsim.SAM\nlr: 0.1\n",
    "conf/local/slow.yaml": "_target_: fedsim.local_rules.PFedMe\n",
}


@pytest.mark.parametrize(
    ("command", "dropped"),
    [
        ("strategy=fedamd strategy.weighting=uniform", 0.01),
        ("strategy=fedamd schedule=cosine", 0.01),
        ("strategy=fedamd initial=model.safetensors", 0.01),
        ("strategy=fedamd experiment=short.yaml", 0.01),
        ("strategy=fedamd local=own", 0.01),
        ("experiment=plain.yaml local.steps=3", 0.01),
        ("strategy=mine", 0.01),
        ("strategy=async_fedavg server=adam", 0.0003),
        ("strategy=fedit strategy.rank=2", 0.03),
        ("strategy=fedamd", None),
        ("experiment=plain.yaml", None),
        ("strategy=fedamd partition=iid", None),
        ("strategy=fedamd local.steps=3 local.lr=0.1", None),
        ("strategy=fedamd local.steps=3 optimizer=adam", None),
        ("strategy=fedamd local.steps=3 model=logistic", None),
        ("strategy=fedamd local.steps=3 data=digits", None),
        ("strategy=fedamd local.steps=3 problem=quadratic", None),
        ("strategy=fedamd initial=model.safetensors rounds=0", None),
        ("strategy=fedamd experiment=rated.yaml", None),
        ("strategy=fedamd local=rated", None),
        ("strategy=fedamd local=slow", None),
        ("strategy=flora strategy.rank=2", None),
        ("strategy=hlora local.steps=3", None),
        ("strategy=sapo partition=iid", None),
        ("strategy=fedavg local.steps=3", None),
    ],
)
def test_the_warning_names_both_rates(command, dropped, tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    with run_warnings() as warned:
        rate = compose_run(command.split(), tmp_path)[0]["local"]["lr"]
    assert len(warned) == (dropped is not None)
    assert all(f"own local.lr={dropped} " in each and f"has local.lr={rate} " in each for each in warned)


@pytest.mark.parametrize(
    ("strategy", "has_initial", "rate", "warns"),
    [
        (FedAMD(), False, 0.01, False),
        (FedAMD(), True, 0.1, True),
        (FedAMD(weighting="samples"), False, 0.1, True),
        (FedAMD(fedsim.LocalSGD(lr=0.1, steps=2)), False, 0.1, False),
        (LoRA(merge="stacked"), False, 0.1, False),
    ],
)
def test_python_warns_too(strategy, has_initial, rate, warns):
    with run_warnings() as warned:
        apply_own_defaults(strategy, 10, has_initial)
    assert (strategy.jobs["train"].lr, bool(warned)) == (rate, warns)
