"""A function for ``problem.evaluate_fn`` that a configuration can name."""

import torch


def weight_norm(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {"weight_norm": torch.cat([each.flatten() for each in module.parameters()]).norm()}
