"""A hand-written loop of FedAvg as a whole program, with PyTorch's default threads and an evaluation after each round.

``python whole_loop.py cnn|mlp PLAN RESULT`` reads data, first weights and batches from the file of
:func:`~experiments.benchmarks.whole_machine.write_plan`, and writes the last weights and test loss.
"""

import copy
import sys

import torch
from torch import nn
from torch.nn import functional


def build(name: str) -> nn.Module:
    """Return the layers of fedsim's ``model=cnn`` or ``model=mlp``."""
    if name == "mlp":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 10))
    return nn.Sequential(
        nn.Conv2d(1, 32, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(32, 64, 5, padding=2), nn.ReLU(),
        nn.MaxPool2d(2), nn.Flatten(), nn.Linear(3136, 512), nn.ReLU(), nn.Linear(512, 10),
    )  # fmt: skip


def main(name: str, plan_file: str, result_file: str) -> None:
    """Train and evaluate all rounds of a plan."""
    plan, model = torch.load(plan_file), build(name)
    nn.utils.vector_to_parameters(plan["initial"], model.parameters())
    local, (x, y) = copy.deepcopy(model), plan["train"]
    for cohort in plan["rounds"]:
        total = [torch.zeros_like(each) for each in model.parameters()]
        for rows in cohort:
            local.load_state_dict(model.state_dict())
            optimizer = torch.optim.SGD(local.parameters(), lr=plan["lr"])
            for batch in rows.split(plan["batch"]):
                optimizer.zero_grad()
                functional.cross_entropy(local(x[batch]), y[batch]).backward()
                optimizer.step()
            share = len(rows) / sum(map(len, cohort))
            torch._foreach_add_(total, [each.data for each in local.parameters()], alpha=share)
        torch._foreach_copy_([each.data for each in model.parameters()], total)
        with torch.no_grad():
            losses = [
                functional.cross_entropy(torch.cat([model(part) for part in inputs.split(100)]), targets).item()
                for inputs, targets in plan["evaluated"]
            ]
    torch.save({"model": nn.utils.parameters_to_vector(model.parameters()).detach(), "loss": losses[0]}, result_file)


if __name__ == "__main__":
    main(*sys.argv[1:])
