"""A program resumes the run of another release although an argument that it leaves open had a value then."""

import json
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from support.stored_runs import stop

import fedsim
from fedsim.data.partitions import Iid
from fedsim.devices.network import ConstantNetwork
from fedsim.problems.models import Mlp
from fedsim.strategies.fedbuff import FedBuff


def simulate(eval_seconds=None, clip=None, max_staleness=None, server_in=None, seed=None, loss=None, **more):
    data = fedsim.data.packaged.BreastCancer()
    return fedsim.simulate(
        FedBuff(fedsim.LocalSGD(steps=2, clip=clip), buffer_size=2, max_staleness=max_staleness),
        fedsim.Classification(data, Mlp(3), Iid(seed=seed), loss=loss),
        fedsim.System(network=ConstantNetwork(server_in=server_in)),
        stop=fedsim.Stop(rounds=6), clients=6, cohort=4, eval_seconds=eval_seconds, **more,
    )  # fmt: skip


@pytest.mark.parametrize(
    "stored",
    [{"eval_seconds": 0.3}, {"clip": 0.01}, {"max_staleness": 1}, {"server_in": 0.01}, {"seed": 5}, {"loss": "binary"}],
    ids=lambda each: next(iter(each)),
)
def test_an_open_argument_takes_the_stored_value(stored, tmp_path):
    with pytest.raises(KeyboardInterrupt):
        simulate(**stored, out=tmp_path, observer=stop)
    with pytest.raises(fedsim.ConfigError, match="another configuration"):  # within a release, it is a mistake
        simulate(out=tmp_path, resume=True, allow_changes=True)
    identity = Path(tmp_path, "checkpoint/identity.json")
    identity.write_text(json.dumps(json.loads(identity.read_text()) | {"fedsim": "0.13.0"}))
    with pytest.raises(KeyboardInterrupt):
        simulate(out=tmp_path, resume=True, allow_changes=True, observer=stop)
    resumed, expected = simulate(out=tmp_path, resume=True), simulate(**stored)
    assert resumed.metrics.equals(expected.metrics)
    assert not resumed.metrics.equals(simulate().metrics)
    assert resumed.settings == expected.settings


class Amounts(fedsim.Regression):
    _default = None

    def __init__(self):
        x = np.arange(40.0).reshape(20, 2) / 40
        super().__init__((x, x.sum(axis=1)), Mlp(3), Iid(), scale_targets=self._default)


def test_so_does_an_argument_that_a_subclass_leaves_to_its_base_class(tmp_path):
    def regress(**more):
        return fedsim.simulate(FedBuff(), Amounts(), stop=fedsim.Stop(rounds=6), clients=2, cohort=2, **more)

    with mock.patch.object(Amounts, "_default", True):
        expected = regress()
        with pytest.raises(KeyboardInterrupt):
            regress(out=tmp_path, observer=stop)
    identity = Path(tmp_path, "checkpoint/identity.json")
    identity.write_text(json.dumps(json.loads(identity.read_text()) | {"fedsim": "0.13.0"}))
    resumed = regress(out=tmp_path, resume=True, allow_changes=True)
    assert resumed.metrics.equals(expected.metrics)
    assert not resumed.metrics.equals(regress().metrics)
