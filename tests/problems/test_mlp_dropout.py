"""Dropout in the MLP."""

from __future__ import annotations

import pytest
import torch
from support.small_runs import flat, small

import fedsim
from fedsim.core.errors import ConfigError
from fedsim.pool import InlinePool
from fedsim.problems.models import Mlp
from fedsim.strategies.fedavg import FedAvg


def trained(model: Mlp, group: int) -> torch.Tensor:
    problem = small()
    problem = fedsim.Classification(problem.data, model, problem.partition)
    pool, stop = InlinePool(group=group), fedsim.Stop(rounds=2)
    return flat(fedsim.simulate(FedAvg(), problem, clients=8, cohort=4, pool=pool, stop=stop))


def test_training_drops_the_share_of_hidden_units_and_evaluation_none() -> None:
    hidden = Mlp(4000, dropout=0.25).build((5,), 3)[:-1]
    x = torch.ones(1, 5)
    whole = hidden.eval()(x)
    with torch.random.fork_rng():
        torch.manual_seed(0)
        ratios = (hidden.train()(x) / whole)[whole > 0]
    assert ratios.round(decimals=4).unique().tolist() == pytest.approx([0, 4 / 3], abs=1e-3)
    assert (ratios == 0).float().mean().item() == pytest.approx(0.25, abs=0.08)


@pytest.mark.parametrize("batch_norm", [False, True])
def test_dropout_changes_the_model_but_the_size_of_groups_does_not(batch_norm: bool) -> None:
    alone = trained(Mlp([6, 6], batch_norm, dropout=0.5), group=1)
    assert torch.equal(alone, trained(Mlp([6, 6], batch_norm, dropout=0.5), group=4))
    assert not torch.allclose(alone, trained(Mlp([6, 6], batch_norm), group=1))


def test_dropping_all_units_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"^dropout=1: "):
        Mlp(dropout=1)
