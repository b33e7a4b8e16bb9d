"""A variational autoencoder without a forward pass, its step, and items without labels."""

import torch
from torch import nn

import fedsim


class Vae(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder, self.decoder = nn.Linear(6, 4), nn.Linear(2, 6)


def step(model, batch):
    mean, log_variance = model.encoder(batch["x"]).chunk(2, 1)
    error = (model.decoder(mean + torch.randn_like(mean) * (log_variance / 2).exp()) - batch["x"]).square().sum(1)
    kl = (mean.square() + log_variance.exp() - 1 - log_variance).sum(1) / 2
    return {"loss": (error + kl).mean(), "kl": kl.mean().item(), "error": error}


def data(config=None):
    rows = torch.rand(90, 6, generator=torch.Generator().manual_seed(0))
    return fedsim.Dataset.from_items([{"x": each, "name": f"scan {at}"} for at, each in enumerate(rows)])
