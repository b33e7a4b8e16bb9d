"""DiLoCo against torch's optimizers, its momentum by hand, and numbers of steps in proportion to speed."""

from __future__ import annotations

import pytest
import torch
from support import Given, plain_system
from support.every_strategy import composed

import fedsim
from fedsim.aggregation import NesterovMomentum
from fedsim.optimizers import AdamW
from fedsim.strategies.dylu import DyLU
from fedsim.strategies.fedavg import FedAvg


class Parabolas(fedsim.Problem):
    """F_1 = x^2 / 2 and F_2 = (x - 3)^2, from x = 5."""

    def prepare(self, clients, randomness):
        self.clients, self.layout = clients, fedsim.Layout.flat(1)
        self.samples = torch.ones(clients, dtype=torch.int64).numpy()

    def initial(self):
        return torch.full((1,), 5.0, dtype=torch.float64)

    def gradient(self, x, client, batch, seed):
        return x if client == 0 else 2 * (x - 3)

    def evaluate(self, x):
        return {"x": x.item()}


class LastIsEmpty(Parabolas):
    """The last client has no examples."""

    def prepare(self, clients, randomness):
        super().prepare(clients, randomness)
        self.samples[-1] = 0


def diloco(clients, rounds, server_lr, momentum, keep):
    local = fedsim.LocalSGD(0.1, None, steps=4, optimizer=AdamW(weight_decay=0.1), keep_optimizer=keep)
    strategy = FedAvg(local, "uniform", server_lr, server=NesterovMomentum(momentum))
    run = fedsim.simulate(strategy, Parabolas(), stop=fedsim.Stop(rounds=rounds), clients=clients, cohort=clients)
    return run.metrics.x.tolist()


def by_torch(clients, rounds, server_lr, momentum, keep):
    """The same by torch's optimizers."""
    x = torch.tensor([5.0], dtype=torch.float64, requires_grad=True)
    outer = torch.optim.SGD([x], server_lr, momentum, nesterov=momentum > 0)
    models = [x.detach().clone().requires_grad_() for _ in range(clients)]
    found, inner = [5.0], []
    for _ in range(rounds):
        if not (keep and inner):
            inner = [torch.optim.AdamW([each], 0.1, weight_decay=0.1) for each in models]
        for client, (model, optimizer) in enumerate(zip(models, inner, strict=True)):
            model.data.copy_(x.data)
            for _ in range(4):
                model.grad = Parabolas().gradient(model.detach(), client, None, 0).clone()
                optimizer.step()
        x.grad = x.detach() - sum(each.detach() for each in models) / clients
        outer.step()
        found.append(x.item())
    return found


@pytest.mark.parametrize(("keep", "third"), [(True, 1.961099), (False, 1.998499)])
def test_diloco_is_torchs_adamw_within_torchs_nesterov(keep, third):
    found = diloco(2, 3, 0.7, 0.9, keep)
    assert found == pytest.approx(by_torch(2, 3, 0.7, 0.9, keep), abs=1e-12)
    assert (found[1], found[3]) == pytest.approx((4.216116, third), abs=5e-7)


def test_diloco_of_one_worker_without_momentum_is_adamw():
    x = torch.tensor([5.0], dtype=torch.float64, requires_grad=True)
    optimizer, path = torch.optim.AdamW([x], 0.1, weight_decay=0.1), [5.0]
    for _ in range(12):
        x.grad = x.detach().clone()
        optimizer.step()
        path.append(x.item())
    assert diloco(1, 3, 1.0, 0.0, keep=True) == pytest.approx(path[::4], abs=1e-12)


def moves(server, *steps):
    """Where the server's model is after each step, from 0."""
    return torch.cumsum(torch.cat([server(torch.tensor([each], dtype=torch.float64)) for each in steps]), 0).tolist()


def test_delayed_momentum_by_hand():
    assert 5 + moves(NesterovMomentum(), -0.7, -0.35, 0.14)[-1] == pytest.approx(1.9102, abs=1e-12)
    updates = [-0.7 * each for each in (1, 2, -1, 0.5)]
    assert moves(NesterovMomentum(window=2), *updates) == pytest.approx([-0.35, -1.995, -1.645, -2.513], abs=1e-12)
    synchronous = moves(NesterovMomentum(), sum(updates[:2]) / 2, sum(updates[2:]) / 2)
    assert moves(NesterovMomentum(window=2), *updates)[1::2] == pytest.approx(synchronous, abs=1e-12)
    x = m = total = 0.0
    deltas, path, c = [0.3, 2, -1, 0.5, 4, 1, 1], [], 0.2
    for t, delta in enumerate(deltas):  # the paper's algorithm, for N = 3
        total += delta
        if (t + 1) % 3 == 0:
            m, total = 0.9 * m + total / 3, 0.0
            x -= 0.7 * ((1 - 3 * c + c) * 0.9 * m + delta / 3)
        else:
            x -= 0.7 * (c * 0.9 * m + delta / 3)
        path.append(x)
    found = moves(NesterovMomentum(window=3, spread=c), *(-0.7 * delta for delta in deltas))
    assert found == pytest.approx(path, abs=1e-12)
    with pytest.raises(fedsim.ConfigError, match=r"^spread=0.6: "):
        NesterovMomentum(window=2, spread=0.6)


def test_slower_clients_make_fewer_steps():
    local = fedsim.LocalSGD(steps=9)
    run = fedsim.simulate(
        DyLU(local), LastIsEmpty(), plain_system(Given(0.25, 0.5, 1.0, 4.0, 0.1)), stop=fedsim.Stop(updates=8),
        clients=5, cohort=4,
    )  # fmt: skip
    assert run.events.groupby("client").steps.unique().map(list).to_dict() == {0: [9], 1: [4], 2: [2], 3: [1]}


def test_the_presets_have_the_settings_of_the_papers():
    for name, window in (("diloco", 1), ("async_diloco", 7)):
        config, _ = composed(name, "cohort=7", "rounds=5")
        assert config["server"]["window"] == window
        assert (config["local"]["steps"], config["strategy"]["server_lr"], config["schedule"]["rounds"]) == (
            500,
            0.7,
            5,
        )
