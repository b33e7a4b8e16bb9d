"""A rule that lowers `ctx.steps` trains like one that was given these steps, and the run logs them."""

import pytest
import torch
from support.changing_rules import DeclaredTired, Tired
from torch import nn

import fedsim
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.pool import InlinePool
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fednova import FedNova
from fedsim.strategies.scaffold import Scaffold

PATHS = {
    "compiled": (nn.ReLU, {}),
    "stacks": (nn.ReLU, {"pool": lambda: InlinePool(kernel="torch")}),
    "statistics": (lambda: nn.BatchNorm1d(4), {}),
    "large": (lambda: nn.BatchNorm1d(4), {}),
    "private": (nn.ReLU, {"privacy": lambda: ExampleNoise(noise_multiplier=1)}),
}


def simulate(strategy, path="compiled"):
    torch.manual_seed(0)
    layer, parts = PATHS[path]
    model = nn.Sequential(nn.Linear(5, 4), layer(), nn.Linear(4, 2))
    problem = fedsim.Classification((torch.randn(200, 5), torch.arange(200) % 2), model)
    more = {name: make() for name, make in parts.items()}
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=2), clients=5, cohort=5, eval_every=0, **more)


def work(run):
    return sorted(run.events.query("outcome == 'applied'")[["client", "steps", "samples"]].to_numpy().tolist())


@pytest.mark.parametrize(("kind", "momentum"), [(FedAvg, 0), (FedNova, 0.5), (Scaffold, 0)])
@pytest.mark.parametrize("path", PATHS)
def test_every_path_follows_the_rule(path, kind, momentum, monkeypatch, caplog):
    if path == "large":
        monkeypatch.setattr("fedsim.training.steppers.LARGE", 1)
    lowered = simulate(kind(DeclaredTired(steps=3, momentum=momentum)), path)
    given = simulate(kind(fedsim.LocalSGD(steps=[0, 1, 2, 3, 3], momentum=momentum)), path)
    torch.testing.assert_close(lowered.model, given.model)
    assert work(lowered) == work(given)
    assert lowered.summary["time"] == given.summary["time"]


@pytest.mark.parametrize("path", PATHS)
def test_lowered_steps_need_the_declaration(path):
    with pytest.raises(fedsim.ConfigError, match=r"Tired has lowered ctx\.steps .* trains_at_dispatch = True"):
        simulate(FedAvg(Tired(steps=3)), path)


@pytest.mark.parametrize("path", ["compiled", "stacks"])
@pytest.mark.parametrize(("wanted", "made"), [(3, 3), (1.5, 2), (-1, 0)])
def test_other_numbers_are_logged_as_they_were_made(wanted, made, path):
    class Setting(DeclaredTired):
        def begin(self, ctx):
            ctx.steps = wanted

    run, given = simulate(FedAvg(Setting(steps=3)), path), simulate(FedAvg(fedsim.LocalSGD(steps=made)), path)
    torch.testing.assert_close(run.model, given.model)
    assert work(run) == work(given)


@pytest.mark.parametrize("path", ["compiled", "stacks"])
@pytest.mark.parametrize("base", [fedsim.LocalSGD, DeclaredTired])
@pytest.mark.parametrize("client", range(0, 5, 2))
def test_raised_steps_stop_the_run(client, base, path):
    class Eager(base):
        def begin(self, ctx):
            ctx.steps = ctx.steps + 6 * (ctx.clients == client)

    with pytest.raises(fedsim.ConfigError, match=r"Eager has raised ctx\.steps from 3 to 9, .* set local\.steps"):
        simulate(FedAvg(Eager(steps=3)), path)


def test_the_shortened_tasks_of_an_estimate_do_not_count_as_raised(monkeypatch):
    class Fixed(DeclaredTired):
        def begin(self, ctx):
            ctx.steps = 30

    monkeypatch.setattr("fedsim.runs.estimates.step_times.StepTimes.share_of", lambda *_: 0.1)
    stop = fedsim.Stop(rounds=2)
    estimate = fedsim.simulate(FedAvg(Fixed(steps=40)), fedsim.Quadratic(), stop=stop, clients=2, estimate=True)
    assert estimate.seconds > 0


def test_a_step_that_has_begun_counts():
    class Stopping(fedsim.LocalSGD):
        trains_at_dispatch = True

        def direction(self, ctx, x, batch):
            if ctx.step == 1:
                ctx.steps[:] = 0
            return super().direction(ctx, x, batch)

    assert work(simulate(FedAvg(Stopping(steps=4)))) == work(simulate(FedAvg(fedsim.LocalSGD(steps=2))))


def test_a_method_that_needs_durations_names_the_declaration():
    with pytest.raises(fedsim.ConfigError, match=r"trains_at_dispatch=True: .* round\.partial_work"):
        FedAvg(DeclaredTired(), round=fedsim.Round(partial_work=0.5))


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_on_ray_steps_are_lowered_and_not_raised(monkeypatch):
    from fedsim.pool.ray import RayPool

    class ByClient(DeclaredTired):
        def begin(self, ctx):
            ctx.steps = ctx.clients

    monkeypatch.setitem(PATHS, "ray", (nn.ReLU, {"pool": lambda: RayPool(1)}))
    with pytest.raises(fedsim.ConfigError, match=r"ByClient has raised ctx\.steps from 3 to 4"):
        simulate(FedAvg(ByClient(steps=3)), "ray")
    run = simulate(FedAvg(DeclaredTired(steps=3)), "ray")
    assert run.manifest["model_sha256"] == simulate(FedAvg(DeclaredTired(steps=3))).manifest["model_sha256"]
