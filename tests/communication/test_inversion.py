"""What an update reveals, and what hides it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

import fedsim
from fedsim import Classification, ConfigError, LocalSGD, Quadratic, Stop
from fedsim.communication.compression import TopK
from fedsim.communication.privacy import GaussianNoise
from fedsim.inversion import Inversion, Reconstruction
from fedsim.problems.models import GeneratedMlp, Mlp
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.fedavg import FedAvg


def attacked(
    method: str = "linear", steps: int = 1, problem: Classification | None = None, **more: Any
) -> Reconstruction:
    """The picture behind the update of client 0, which has made some steps on one example."""
    spy = Inversion([0], method=method, steps=200)
    rule = LocalSGD(lr=0.01, batch_size=1, steps=steps)
    settings = {"clients": 5, "cohort": 5, "stop": Stop(rounds=1), "eval_every": 0, **more}
    fedsim.simulate(FedAvg(rule, weighting="uniform"), problem or Classification(), observer=spy, **settings)
    (found,) = spy.attack()
    return found


def test_one_example_of_a_linear_layer_is_found_exactly() -> None:
    assert attacked().psnr > 100


def test_a_search_finds_a_picture(tmp_path: Path) -> None:
    found = attacked("cosine")
    assert found.psnr > 25
    found.save(tmp_path / "picture.png")
    assert (tmp_path / "picture.png").stat().st_size > 1000


@pytest.mark.parametrize(("model", "private"), [(Mlp(), "head"), (GeneratedMlp(), "own.*")])
def test_private_layers_do_not_hide_the_picture(model: Any, private: str) -> None:
    assert attacked("cosine", problem=Classification(model=model, private=private, client_test=0.2)).psnr > 20


@pytest.mark.parametrize(
    "defence",
    [
        {"privacy": GaussianNoise(noise_by="client", noise_multiplier=0.1)},
        {"compression": TopK(0.002, feedback="none")},
    ],
    ids=repr,
)
def test_what_happens_to_an_update_on_its_way_hides_the_picture(defence: dict[str, Any]) -> None:
    assert attacked(**defence).psnr < 15


def test_listening_changes_no_bit() -> None:
    def run(observer: Any) -> fedsim.Run:
        return fedsim.simulate(FedAvg(), Classification(), clients=5, stop=Stop(rounds=2), observer=observer)

    assert run(Inversion([0])).manifest["model_sha256"] == run(None).manifest["model_sha256"]


def test_the_gradient_is_that_of_the_steps() -> None:
    spies = [Inversion([0]), Inversion([0])]
    for spy, strategy in zip(spies, (FedAvg, AfaCd), strict=True):
        rule = LocalSGD(lr=0.01, batch_size=1, steps=2)
        fedsim.simulate(strategy(rule), clients=5, cohort=5, stop=Stop(updates=5), eval_every=0, observer=spy)
    first, second = (spy.updates[0].gradient for spy in spies)
    torch.testing.assert_close(first, second, rtol=1e-3, atol=1e-4)


def test_it_needs_examples() -> None:
    with pytest.raises(ConfigError, match=r"^inversion\.clients=\[7\]: the server has received no update"):
        Inversion([7]).attack()
    with pytest.raises(ConfigError, match=r"^inversion: needs classification"):
        fedsim.simulate(FedAvg(), Quadratic(), observer=Inversion([0]), stop=Stop(rounds=1))
