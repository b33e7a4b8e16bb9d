"""FedAvg with full batches as a plain loop of PyTorch, and the same run in fedsim."""

from copy import deepcopy

import torch
from torch.utils.data import default_collate

import fedsim
from fedsim.strategies.fedavg import FedAvg

PARTS, TRAIN, ROUNDS, LR = {0: range(9), 1: range(9, 26)}, 26, 2, 0.1


def by_loop(start, items, loss_of, collate=default_collate):
    """Return the trained module in evaluation mode, given the loss as a function of a module and a batch."""
    model = deepcopy(start)
    for _ in range(ROUNDS):
        mean = dict.fromkeys(model.state_dict(), 0)
        for part in PARTS.values():
            local = deepcopy(model)
            loss_of(local, collate([items[at] for at in part])).mean().backward()
            with torch.no_grad():
                for each in local.parameters():
                    if each.grad is not None:
                        each -= LR * each.grad
            for key, value in local.state_dict().items():
                mean[key] += value * len(part) / TRAIN
        model.load_state_dict(mean)
    return model.eval().requires_grad_(False)


def by_fedsim(problem, batch_size=None, rounds=ROUNDS, **more):
    method = FedAvg(fedsim.LocalSGD(lr=LR, epochs=1, batch_size=batch_size))
    return fedsim.simulate(method, problem, stop=fedsim.Stop(rounds=rounds), clients=2, cohort=2, **more)


def assert_same_weights(run, model):
    assert run.model.keys() == model.state_dict().keys()
    for name, each in model.state_dict().items():
        if each.is_floating_point():
            torch.testing.assert_close(run.model[name], each, rtol=0, atol=1e-5)


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
