"""Threads for the models of timm and torchvision, and for einops: the same bits as one thread, or else one thread."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from support import ROOT
from support.threaded import all_threads_work, assert_same
from torch import nn

import fedsim
from fedsim.data.partitions import Iid
from fedsim.pool import InlinePool
from fedsim.problems.torch_modules.side_effects import side_effect_of
from fedsim.strategies.fedavg import FedAvg

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.benchmarks.class_programs import LIBRARIES, library

pytestmark = [
    pytest.mark.xdist_group("model libraries"),
    pytest.mark.skipif(not LIBRARIES.is_dir(), reason="make setup installs timm, torchvision and einops"),
]


@pytest.fixture(autouse=True, scope="module")
def hidden_afterwards() -> Iterator[None]:
    """Transformers would use torchvision in later tests."""
    yield
    sys.path.remove(str(LIBRARIES))
    for name in [each for each in sys.modules if each.partition(".")[0] in ("timm", "torchvision", "einops")]:
        del sys.modules[name]


def timm(name: str, **settings: Any) -> nn.Module:
    return library("timm").create_model(name, num_classes=3, **settings)


def torchvision(name: str, *given: Any, **settings: Any) -> nn.Module:
    return getattr(library("torchvision.models"), name)(*given, num_classes=3, **settings)


def with_einops() -> nn.Module:
    einops, layers = library("einops"), library("einops.layers.torch")

    class Mixer(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.patches = layers.Rearrange("b c (h p) (w q) -> b (h w) (c p q)", p=4, q=4)
            self.mix = layers.EinMix("b n c -> b n d", "c d", "d", c=48, d=6)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            x = einops.rearrange(self.mix(self.patches(x)), "b n (h d) -> b (n h) d", h=2)
            return einops.reduce(x.tanh(), "b n d -> b d", "mean")

    return Mixer()


VIT = {"img_size": 32, "patch_size": 8, "depth": 2, "embed_dim": 12, "drop_path_rate": 0.3, "init_values": 0.1}

SAFE = {
    "ResNet": lambda: timm("test_resnet", drop_path_rate=0.3, drop_rate=0.2),
    "ViT": lambda: timm("vit_tiny_patch16_224", **VIT),
    "EfficientNet": lambda: timm("test_efficientnet", drop_path_rate=0.3),
    "ConvNeXt": lambda: timm("test_convnext", drop_path_rate=0.3),
    "NFNet": lambda: timm("test_nfnet"),
    "ConvNormAct": lambda: timm("test_byobnet"),
    "torchvision's ViT": lambda: torchvision("VisionTransformer", 32, 8, 2, 2, 8, 8, dropout=0.2),
    "torchvision's ConvNeXt": lambda: torchvision(
        "ConvNeXt", [library("torchvision.models.convnext").CNBlockConfig(8, None, 2)], 0.5
    ),
    "torchvision's DenseNet": lambda: torchvision("DenseNet", 4, (2, 2), 8, drop_rate=0.2),
    "with checkpoints": lambda: torchvision("DenseNet", 4, (2, 2), 8, drop_rate=0.2, memory_efficient=True),
    "torchvision's Swin": lambda: torchvision("SwinTransformer", [4, 4], 8, [2, 2], [2, 2], [4, 4]),
    "einops": with_einops,
}


def run(model: Any, threads: int, channels_last: bool = False) -> fedsim.Run:
    x, y = torch.randn(70, 3, 32, 32, generator=torch.Generator().manual_seed(0)), torch.arange(70) % 3
    data = fedsim.Dataset(x[:36], y[:36], x[36:], y[36:], 3)
    problem = fedsim.Classification(data, model, Iid(), validation=0, channels_last=channels_last)
    strategy, pool = FedAvg(fedsim.LocalSGD(0.01, 6, momentum=0.9)), InlinePool(threads=threads)
    return fedsim.simulate(strategy, problem, pool=pool, stop=fedsim.Stop(rounds=2), clients=3, cohort=3)


@pytest.mark.parametrize("name", SAFE)
def test_models_use_threads_with_the_same_bits(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    helped = all_threads_work(monkeypatch)
    assert_same(run(SAFE[name], 1), run(SAFE[name], 3))
    assert helped == {"train", "forward"}


@pytest.mark.parametrize("name", ["EfficientNet", "NFNet", "torchvision's DenseNet"])
def test_models_use_threads_with_the_channels_last(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    helped, alone = all_threads_work(monkeypatch), run(SAFE[name], 1, channels_last=True)
    assert_same(alone, run(SAFE[name], 3, channels_last=True))
    assert helped == {"train", "forward"}
    assert alone.manifest["model_sha256"] != run(SAFE[name], 1).manifest["model_sha256"]


def test_common_models_have_no_side_effects() -> None:
    of_timm = (
        "resnet18 mobilenetv3_small_100 mobilenetv4_conv_small regnety_002 densenet121 swin_tiny_patch4_window7_224"
    )
    with torch.device("meta"):
        models = [timm(each) for each in of_timm.split()]
        models += [torchvision(each) for each in ("efficientnet_b0", "mobilenet_v3_small", "swin_v2_t")]
    assert {side_effect_of(each) for each in (*models, torchvision("regnet_y_400mf"))} == {""}


def test_models_that_keep_values_stay_on_one_thread() -> None:
    calls, changed = [], timm("test_byobnet")
    changed.stem.aa = lambda x: calls.append(1) or x  # the layer reads this by `getattr`
    with torch.device("meta"):
        models = timm("levit_128s"), timm("convit_tiny")
    reasons = [side_effect_of(each) for each in (changed, *models)]
    assert all(map(str.__contains__, reasons, ("calls is", "overrides train", "assigns an attribute")))
