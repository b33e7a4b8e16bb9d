"""A user's networks and optimizer, of which releases have stored runs. A change would make them other runs."""

import torch
from torch import nn

import fedsim
from fedsim.data.partitions import Iid
from fedsim.problems.models import ResNet20
from support.own_training import inputs


class Recurrent(nn.Module):
    """``probes`` stay 0 if subnormal numbers are flushed: the first in the forward pass, the second in the backward."""

    def __init__(self, layer):
        super().__init__()
        self.layer, self.probes = layer(3, 2, batch_first=True), nn.Parameter(torch.zeros(2, 2))

    def forward(self, x):
        tiny = torch.tensor(1e-20) * 1e-20 * 1e30
        return self.layer(x)[0][:, -1] + self.probes[0] * tiny + self.probes[1] * 1e30 * 1e-20 * 1e-20


def lstm():
    return Recurrent(nn.LSTM)


def gru():
    return Recurrent(nn.GRU)


def resnet():
    """The convolutions are frozen and periodic, so that they take little room in an archive."""
    model = ResNet20(norm="group").build((1, 8, 8), 2)
    for weight in model.parameters():
        if weight.ndim == 4:
            weight.requires_grad_(False).copy_((torch.arange(weight.numel()) % 7 - 3).view_as(weight) / 10)
    return model


def classifying(model, *shape):
    x = inputs(*shape)
    return fedsim.Classification((x, (x.flatten(1)[:, -1] > 0.5).long()), model, Iid())


def slow_body(model, lr):
    groups = [{"params": model[:-1].parameters(), "lr": lr / 10}, {"params": model[-1].parameters()}]
    return torch.optim.SGD(groups, lr=lr, momentum=0.5)


def voxelwise():
    return nn.Conv3d(1, 1, 1)


def segment(model, scans):
    outputs, masks = model(scans), (scans > 0.5).float()
    return {
        "loss": nn.functional.binary_cross_entropy_with_logits(outputs, masks),
        "outputs": outputs,
        "targets": masks,
    }


def with_scans():
    scans = fedsim.Dataset.from_items(*inputs(1, 2, 2, 2).split(78))
    return fedsim.StepProblem(scans, voxelwise, Iid(), step=segment, metrics=["dice"], eval_batch_size=1)
