"""A user's step, loss and CNN, of which releases have stored runs. A change would make them other runs."""

import torch
from torch import nn

import fedsim
from fedsim.data.partitions import Iid


def inputs(*shape):
    return (torch.arange(96 * torch.Size(shape).numel()) % 17 / 16).view(96, *shape)


def denoise(model, batch):
    error = model(batch + torch.randn_like(batch) / 10) - batch
    return {"loss": error.square().mean(), "distance": error.abs().mean()}


def autoencoder():
    return nn.Sequential(nn.Linear(3, 2), nn.Tanh(), nn.Linear(2, 3))


def with_step():
    return fedsim.StepProblem(fedsim.Dataset.from_items(*inputs(3).split(78)), autoencoder, Iid(), step=denoise)


def probability():
    return nn.Sequential(nn.Linear(3, 1), nn.Sigmoid())


def with_binary_loss():
    x = inputs(3)
    return fedsim.Classification((x, (x[:, :1] > 0.5).float()), probability, Iid(), loss=nn.BCELoss())


def wide_cnn():
    """The wide layer is frozen and periodic, so that it takes little room in an archive."""
    wide = nn.Conv2d(64, 64, 3, padding=1).requires_grad_(False)
    wide.weight.copy_((torch.arange(wide.weight.numel()) % 7 - 3).view_as(wide.weight) / 100)
    return nn.Sequential(nn.Conv2d(1, 64, 1), wide, nn.Tanh(), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 2))


def with_winograd():
    x = inputs(1, 4, 4)
    return fedsim.Classification((x, (x[:, 0, 0, 0] > 0.5).long()), wide_cnn, Iid(), channels_last=True)
