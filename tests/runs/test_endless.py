"""Settings with which a run would compute for days are rejected, or get a warning before it starts."""

from __future__ import annotations

import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.strategies.fedavg import FedAvg


@pytest.mark.parametrize(
    "words",
    [
        "eval_seconds=1e-9",
        "strategy=hierfavg strategy.edge_rounds=1e12",
        *(f"aggregator={each} aggregator.steps=1e12" for each in ("geometric_median", "centred_clipping", "flag")),
        *(f"local=adversarial local.{each}=1e12" for each in ("test_steps", "ascent_steps")),
        "compression=qsgd compression.bucket=1e12",
    ],
    ids=lambda words: words.split()[0],
)
def test_one_line_names_the_setting_and_nothing_is_written(words, tmp_path, capsys):
    assert main(["run", "problem=quadratic", *words.split(), f"out={tmp_path / 'run'}"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"fedsim: {words.split()[-1].partition('=')[0]}=")
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(("steps", "is_long"), [(10**6, False), (10**9, True)])
def test_a_very_long_task_gets_a_warning(steps, is_long, caplog):
    fedsim.simulate(FedAvg(fedsim.LocalSGD(steps=steps)), fedsim.Quadratic(), stop=fedsim.Stop(time_limit=0.01))
    assert (f"one task has {steps:,} local steps" in caplog.text) == is_long
