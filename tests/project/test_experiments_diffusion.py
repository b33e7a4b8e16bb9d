"""Decentralised diffusion: mixtures of exact experts are the exact field, and small runs lead to the figure."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from support import ROOT
from torch import Tensor

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.diffusion import summary, train
from experiments.diffusion.flow import integrate, mixture

MEANS, SHARES = torch.tensor([[[-2.0], [2.0]], [[0.3], [0.7]]], dtype=torch.float64)
DEVIATION = 0.5


def experts(x: Tensor, t: float) -> tuple[Tensor, Tensor]:
    """The fields ``[2, n, 1]`` of two normal clusters at ``x [n, 1]``, and the probabilities of both, ``[2, n]``."""
    variance = (1 - t) ** 2 + t**2 * DEVIATION**2
    away = x.T - t * MEANS
    density = SHARES * torch.exp(-(away**2) / (2 * variance))
    fields = MEANS + (t * DEVIATION**2 - (1 - t)) / variance * away
    return fields.unsqueeze(-1), density / density.sum(0)


def test_experts_of_normal_clusters_give_the_field_of_all() -> None:
    t, x = 0.5, torch.tensor([[0.4]], dtype=torch.float64)
    fields, probabilities = experts(x, t)
    np.testing.assert_allclose(fields.flatten(), [-3.68, 2.72], atol=1e-12)
    np.testing.assert_allclose(probabilities.flatten(), [0.032068, 0.967932], atol=5e-7)
    image = np.linspace(-8, 8, 20_001)  # the mean of x_1 - noise over all images that may lead to x
    noise = (x.item() - t * image) / (1 - t)
    normal = np.exp(-((image - MEANS.numpy()) ** 2) / (2 * DEVIATION**2))
    weights = (SHARES.numpy() * normal).sum(axis=0) * np.exp(-(noise**2) / 2)
    expected = (weights * (image - noise)).sum() / weights.sum()
    assert mixture(fields, probabilities).item() == pytest.approx(expected, abs=1e-12)
    assert mixture(fields, probabilities, most=1).item() == pytest.approx(2.72, abs=1e-12)


def test_samples_have_the_proportions_of_the_clusters() -> None:
    noise = torch.from_numpy(np.random.default_rng(0).normal(size=(4000, 1)))
    samples = integrate(lambda x, t: mixture(*experts(x, t)), noise, 200)
    right = samples[samples > 0]
    assert len(right) / 4000 == pytest.approx(0.7, abs=0.03)
    assert right.mean().item() == pytest.approx(2, abs=0.05)
    assert right.std().item() == pytest.approx(DEVIATION, abs=0.03)


def test_experts_of_any_clusters_of_examples_give_the_field_of_all() -> None:
    generator = torch.Generator().manual_seed(0)
    images, x = (torch.randn(n, 3, dtype=torch.float64, generator=generator) for n in (20, 7))

    def field(cluster: Tensor, t: float) -> tuple[Tensor, Tensor]:
        """The exact field ``[7, 3]`` of some images, and their number times their density at ``x``, ``[7]``."""
        noise = (x[:, None] - t * cluster) / (1 - t)
        density = torch.exp(-noise.square().sum(-1) / 2)
        return (density[..., None] * (cluster - noise)).sum(1) / density.sum(1, keepdim=True), density.sum(1)

    for t in (0.0, 0.3, 0.8):
        fields, densities = zip(*(field(cluster, t) for cluster in images.split([3, 12, 5])), strict=True)
        found = mixture(torch.stack(fields), torch.stack(densities))
        torch.testing.assert_close(found, field(images, t)[0], rtol=1e-13, atol=1e-13)


def test_small_runs_lead_to_the_figure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(summary, "STEPS", 2)
    monkeypatch.setattr(summary, "TIMES", (0.5,))
    runs = {what: train.train(what, tmp_path, steps=2) for what in ("experts", "single", "router")}
    size = sum(each.numel() for each in runs["single"].model.values()) - summary.PIXELS  # without the fixed noise
    assert runs["experts"].summary["up_bytes"] == train.EXPERTS * 4 * size  # each sends its weights once
    assert (runs["experts"].clients.filter(regex="^class_") == 600).sum(axis=1).tolist() == [2] * train.EXPERTS
    summary.main([str(tmp_path), "--out", str(tmp_path)])
    assert (tmp_path / "report.md").read_text().count("0.") == 3
    assert (tmp_path / "report.png").stat().st_size > 10_000
