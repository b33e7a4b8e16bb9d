"""Running statistics and private parameters: what travels, what clients keep, and whose model is evaluated."""

from __future__ import annotations

import copy
import csv
import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from support import hashes, interrupted
from support.deployed import difference, simulated
from support.every_strategy import NAMES, assembled
from support.grids import IMAGES, deployed, grid_of
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim.cli.main import main
from fedsim.communication.compression import TopK
from fedsim.communication.privacy import GaussianNoise
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Iid
from fedsim.data.partitions import Natural
from fedsim.local_rules import Adversarial, Ditto, FedRep
from fedsim.pool import InlinePool, Pool
from fedsim.problems.models import Mlp
from fedsim.problems.sharing import PRIVATE
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedamd import FedAMD
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.svrs import SVRS
from fedsim.topology import Full


def data(n: int = 61) -> Dataset:
    x, y = torch.randn(n, 6, generator=torch.Generator().manual_seed(0)), torch.arange(n) % 3
    x[:, 0] += 2 * y
    return Dataset(x, y, x.clone(), y.clone(), 3, train_ids=torch.arange(n) % 4)


def with_norm(**settings: Any) -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8, **settings), nn.ReLU(), nn.Linear(8, 3))


def problem_of(model: Any = with_norm, **more: Any) -> fedsim.Classification:
    if more.get("private", "none") != "none" or more.get("buffers") == "local":
        more.setdefault("client_test", 0.3)
    return fedsim.Classification(data(), model, Natural(), validation=0.0, **more)


def simulate(strategy: Any, problem: Any, rounds: int = 3, pool: Pool | None = None, **more: Any) -> fedsim.Run:
    return fedsim.simulate(strategy, problem, pool=pool, stop=fedsim.Stop(rounds=rounds), clients=4, cohort=4, **more)


class Kept(dict[int, Tensor]):
    """Receives the private part of each client's model at the end of every instant."""

    def __call__(self, sim: Any) -> None:
        self.update(sim.client_states(PRIVATE))


# ---- running statistics --------------------------------------------------------------------------


def by_hand(module: nn.Module, rows: Any, steps: int, lr: float = 0.1) -> dict[str, Tensor]:
    """The state of a module after plain gradient descent on some examples."""
    whole, module = data(), copy.deepcopy(module).train()
    optimizer = torch.optim.SGD(module.parameters(), lr)
    for _ in range(steps):
        optimizer.zero_grad()
        cross_entropy(module(whole.train_x[rows]), whole.train_y[rows]).backward()
        optimizer.step()
    return {name: each.detach() for name, each in module.state_dict().items()}


STATISTICS = ("1.running_mean", "1.running_var")


@pytest.mark.parametrize(
    "kind",
    [
        fedsim.LocalSGD,
        lambda **more: fedsim.SAM(rho=0, **more),
        lambda **more: Adversarial(radius=0, ascent_steps=1, **more),
    ],
)
def test_one_client_with_batch_norm_is_plain_gradient_descent(kind: Any) -> None:
    problem = fedsim.Classification(data(), with_norm, Iid(), validation=0.0)
    run = fedsim.simulate(
        FedAvg(kind(batch_size=None, steps=3)), problem, stop=fedsim.Stop(rounds=4), clients=1, cohort=1
    )
    expected = by_hand(with_norm(), slice(None), 12)
    assert run.model.keys() == expected.keys()
    for name, each in run.model.items():
        if name != "1.num_batches_tracked":
            torch.testing.assert_close(each, expected[name], rtol=0, atol=1e-6)
    assert run.model["1.num_batches_tracked"] == 0
    with_norm().load_state_dict(run.model)


def test_the_server_averages_running_statistics_with_its_weights() -> None:
    problem = problem_of()
    run = simulate(FedAvg(fedsim.LocalSGD(batch_size=None, steps=2), server_lr=0.5), problem, 1)
    ends, sizes = [by_hand(with_norm(), problem.rows(client), 2) for client in range(4)], problem.samples
    assert len(set(sizes.tolist())) == 2
    for name in STATISTICS:
        expected = sum(each[name] * size / sizes.sum() for each, size in zip(ends, sizes.tolist(), strict=True))
        torch.testing.assert_close(run.model[name], expected, rtol=1e-5, atol=1e-6)
    assert run.events["down_bytes"].iloc[0] == run.events["up_bytes"].iloc[0] == 4 * (56 + 16 + 27 + 16)


EXTRAPOLATE = {"dpsgd": "D-PSGD", "rerce": "RERCE-Fed", "rerce_clu": "RERCE-Fed"}
"""Strategies whose formulas could make a variance negative."""


@pytest.mark.parametrize("name", NAMES)
def test_every_strategy_averages_statistics_or_rejects_them(name: str, tmp_path: Path) -> None:
    """Batches are normalised, so every client's running mean and variance stay within those of single examples."""
    options = {
        "fedavg": ["server=adam"],
        "async_fedavg": ["local.lr=0.1"],  # its own rate is for a hundred clients
        "fedcompass": ["strategy.min_steps=2", "strategy.max_steps=8"],
        "anarchic": ["strategy.max_steps=8"],
        "afa_cd": ["strategy.max_steps=8"],
        "afa_cs": ["strategy.max_steps=8"],
        "diloco": ["local.steps=10"],
        "async_diloco": ["local.steps=10"],
        "single_merge": ["strategy.merge_from=0"],  # or it rejects them
    }.get(name, [])
    strategy = assembled(name, "clients=4", "cohort=4", *options, out=tmp_path).strategy
    problem = problem_of(nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 3)))
    if name in EXTRAPOLATE:
        with pytest.raises(ConfigError, match=f"^problem.buffers=average: {EXTRAPOLATE[name]} .*; take local$"):
            simulate(strategy, problem)
        return
    run = simulate(strategy, problem, 30, eval_every=30)
    x = data().train_x
    assert (run.model["0.running_mean"] - x.mean(0)).abs().max() < 0.3
    assert (run.model["0.running_var"] / x.var(0) - 1).abs().max() < 0.35
    assert run.metrics["loss"].iloc[-1] < run.metrics["loss"].iloc[0]


def test_rules_that_replace_the_whole_training_keep_statistics_on_the_clients() -> None:
    run = fedsim.simulate(SVRS(), problem_of(buffers="local"), stop=fedsim.Stop(rounds=3), clients=4)
    assert run.metrics["loss"].iloc[-1] < run.metrics["loss"].iloc[0]


def test_a_batch_of_one_example_is_normalised_by_the_running_statistics() -> None:
    problem = problem_of()
    problem.prepare(4, Randomness(0))
    assert problem.sharing is not None
    whole = problem.sharing.whole(problem.initial())
    before = whole.clone()
    module = with_norm()
    module[1].eval()
    x, y = problem.examples(0)
    cross_entropy(module(x[2:3]), y[2:3]).backward()
    expected = torch.cat([each.grad.flatten() for each in module.parameters()])
    torch.testing.assert_close(problem.gradient(whole, 0, torch.tensor([2]), 0)[:-16], expected)
    assert torch.equal(whole, before)


def test_counters_start_anew_in_each_task() -> None:
    """Without momentum BatchNorm weighs a batch by the number of batches so far."""
    model = nn.Sequential(nn.BatchNorm1d(6, momentum=None), nn.Linear(6, 3))
    run = simulate(FedAvg(fedsim.LocalSGD(batch_size=None, steps=2), weighting="uniform"), problem_of(model), 3)
    x, ids = data().train_x, data().train_ids
    expected = torch.stack([x[ids == client].mean(0) for client in range(4)]).mean(0)
    torch.testing.assert_close(run.model["0.running_mean"], expected, rtol=1e-5, atol=1e-6)


def test_what_cannot_be_averaged_is_refused_in_one_line() -> None:
    for strategy, more, words in (
        (FedAvg(), {"buffers": "reject"}, "buffers=reject: the model has running statistics, 1.running_mean"),
        (FedAvg(), {"buffers": "local", "model": Mlp(3)}, "buffers=local: has no effect"),
        (DPSGD(), {}, "problem.buffers=average: D-PSGD adds steps"),
        (FedADMM(grid=0.01), {}, "problem: AugmentedSGD sends no vector like the model's"),
        (FedAvg(Ditto()), {}, "problem: Ditto keeps a second model at each client"),
        (FedADMM(), {"private": "head"}, "problem.private: must be none, the local rule AugmentedSGD starts"),
        (FedAvg(), {"way": {"privacy": GaussianNoise()}}, "privacy: must be none, the model's running statistics are"),
        (DFedAvg(), {"way": {"compression": TopK()}}, "compression: must be none, the model's running statistics"),
        (FedAvg(FedRep()), {}, "local: FedRep needs private parameters, set problem.private=head"),
        (
            FedAvg(),
            {"private": "neck"},
            "private=neck: matches no parameter, the model trains 0.weight, 0.bias, 1.weight",
        ),
        (FedAvg(), {"private": "norms", "model": Mlp(3)}, "private=norms: matches no parameter"),
    ):
        way: Any = more.pop("way", {})
        with pytest.raises(ConfigError, match=words):
            simulate(strategy, problem_of(**more), **way)


def test_compression_leaves_running_statistics_as_they_are() -> None:
    models, runs = [], []
    for compression in (None, TopK(share=0.1, direction="both", feedback="none")):
        local = fedsim.LocalSGD(batch_size=None, steps=1, lr=0)  # so that only the statistics change
        runs.append(simulate(FedAvg(local), problem_of(), compression=compression))
        models.append(torch.cat([runs[-1].model[name] for name in STATISTICS]))
    torch.testing.assert_close(*models)
    assert runs[1].events["up_bytes"].iloc[0] < runs[0].events["up_bytes"].iloc[0]


# ---- private parameters --------------------------------------------------------------------------


class Split(nn.Module):
    """``f_i = a_i/2 (u - b_i)^2 + 1/2 (h - c_i - u)^2`` with the squared error; an example is ``sqrt(a_i)``."""

    def __init__(self) -> None:
        super().__init__()
        self.u, self.h = nn.Parameter(torch.zeros(1)), nn.Parameter(torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        return torch.cat([x * self.u, (self.h - self.u).expand(len(x), 1)], 1)


def test_private_heads_have_the_known_fixed_point() -> None:
    a, b, c = torch.tensor([1.0, 2, 4]).sqrt(), torch.tensor([0.0, 3, 6]), torch.tensor([-1.0, 0, 4])
    x, y = a[:, None].repeat(3, 1), torch.stack([a * b, c], 1).repeat(3, 1)  # one example for test
    examples = Dataset(x, y, x, y, None, train_ids=torch.arange(9) % 3, targets="numbers")
    found = {}
    for private in ("none", "h"):
        problem = fedsim.Regression(examples, Split, Natural(), validation=0.0, private=private, client_test=0.34)
        local = fedsim.LocalSGD(lr=0.2, steps=1)
        states = Kept()
        run = fedsim.simulate(
            FedAvg(local), problem, stop=fedsim.Stop(rounds=150), clients=3, cohort=3, eval_every=0,
            observer=states,
        )  # fmt: skip
        of_example = {client: int(examples.train_ids[problem.rows(client)[0]]) for client in range(3)}
        found[private] = run.model["u"].item(), {of_example[client]: each.item() for client, each in states.items()}
    assert found["none"][0] == pytest.approx(30 / 7, abs=1e-4)
    assert found["h"][0] == pytest.approx(30 / 7, abs=1e-4)
    assert found["h"][1] == pytest.approx({0: 23 / 7, 1: 30 / 7, 2: 58 / 7}, abs=1e-3)


@pytest.mark.parametrize("settings", [{"private": "head"}, {"private": "norms", "buffers": "local"}])
def test_fedper_and_fedbn_are_what_their_papers_say(settings: dict[str, str]) -> None:
    """A module for each client, of which the server averages the shared tensors: 3 rounds of 2 steps."""
    problem, states = problem_of(**settings), Kept()
    run = simulate(FedAvg(fedsim.LocalSGD(batch_size=None, steps=2)), problem, 3, observer=states)
    modules = [with_norm().state_dict() for _ in range(4)]
    weights = (problem.samples / problem.samples.sum()).tolist()
    for _ in range(3):
        for client, state in enumerate(modules):
            module = with_norm()
            module.load_state_dict(state)
            modules[client] = by_hand(module, problem.rows(client), 2)
        for name in problem.layout.names:
            mean = sum(weight * state[name] for weight, state in zip(weights, modules, strict=True))
            for state in modules:
                state[name] = mean
    for client, state in enumerate(modules):
        own = [each.flatten() for name, each in state.items() if name in run.summary["initial_in_model"]]
        torch.testing.assert_close(states[client], torch.cat(own), rtol=1e-5, atol=1e-6)
        for name in problem.layout.names:
            torch.testing.assert_close(run.model[name], state[name], rtol=1e-5, atol=1e-6)


def test_own_models_are_saved_and_a_run_can_start_from_one(tmp_path: Path) -> None:
    """They load strictly, and a new run begins with their private layers at all clients."""
    states, saving = Kept(), fedsim.CheckpointSchedule(own_models=True)
    run = simulate(FedAvg(), problem_of(private="head"), observer=states, out=tmp_path / "run", checkpoint=saving)
    paths = sorted((tmp_path / "run" / "own_models").iterdir())
    assert [path.name for path in paths] == [f"{client}.safetensors" for client in range(4)]
    for client, path in enumerate(paths):
        module, saved = with_norm(), load_file(path)
        module.load_state_dict(saved)
        assert torch.equal(torch.cat([saved["3.weight"].flatten(), saved["3.bias"]]), states[client])
        assert torch.equal(saved["0.weight"], run.model["0.weight"])
        problem = problem_of(private="head")
        started = simulate(FedAvg(fedsim.LocalSGD(lr=0.0)), problem, 1, initial=path)
        assert torch.equal(started.model["3.weight"], saved["3.weight"])
        rows = problem.part_rows(np.arange(4), "test")
        with torch.no_grad():
            loss = cross_entropy(module.eval()(problem.train_x[rows]), problem.train_y[rows], reduction="none")
        means = [part.mean().item() for part in loss.split(problem.client_table()["test_samples"].tolist())]
        assert started.metrics["loss"].iloc[0] == pytest.approx(np.mean(means))


def test_a_trained_torch_model_is_a_start_whatever_its_counters_say(tmp_path: Path) -> None:
    module = with_norm().train()
    module(data().train_x)
    assert module.state_dict()["1.num_batches_tracked"] == 1
    save_file(module.state_dict(), tmp_path / "model")
    run = simulate(FedAvg(fedsim.LocalSGD(lr=0.0)), problem_of(), 1, initial=tmp_path / "model")
    expected = cross_entropy(module.eval()(data().test_x), data().test_y).item()
    assert run.metrics["loss"].iloc[0] == pytest.approx(expected)


def test_clients_without_models_of_their_own_have_none_to_save(tmp_path: Path) -> None:
    for more, words in (({"out": tmp_path / "run"}, "clients have no personalized models"), ({}, "needs a folder")):
        local = fedsim.LocalSGD(keep_model="out" not in more)
        with pytest.raises(ConfigError, match=f"^checkpoint.own_models=true: {words}"):
            simulate(FedAvg(local), problem_of(), checkpoint=fedsim.CheckpointSchedule(own_models=True), **more)


def test_a_report_shows_the_worst_tenth(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = simulate(FedAvg(), problem_of(private="head"), out=tmp_path / "run")
    assert main(["report", str(tmp_path / "run"), "--format", "csv"]) == 0
    (row,) = csv.DictReader(io.StringIO(capsys.readouterr().out))
    assert float(row["final_worst_tenth"]) == run.metrics["accuracy_worst"].iloc[-1] == min(run.clients["accuracy"])


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_fedrep_trains_the_head_first_and_then_the_body(momentum: float) -> None:
    """One client, so that the server changes nothing; torch's own optimizer on one part after the other."""
    problem = fedsim.Classification(data(), with_norm, Iid(), validation=0.0, client_test=0.1, private="head")
    states, local = Kept(), FedRep(lr=0.1, batch_size=None, steps=7, private_share=0.6, momentum=momentum)
    run = fedsim.simulate(FedAvg(local), problem, stop=fedsim.Stop(rounds=1), clients=1, observer=states)
    module, (x, y) = with_norm(), problem.examples(0)
    for part, steps in ((module[3], 4), (module[:3], 3)):
        optimizer = torch.optim.SGD(part.parameters(), 0.1, momentum)
        for _ in range(steps):
            module.zero_grad()
            cross_entropy(module(x), y).backward()
            optimizer.step()
    head = torch.cat([each.flatten() for each in module[3].parameters()])
    torch.testing.assert_close(states[0], head, rtol=1e-5, atol=1e-6)
    for name in problem.layout.names:
        torch.testing.assert_close(run.model[name], module.state_dict()[name], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("kernel", ["native", "torch"])
def test_everything_private_is_local_training(kernel: str) -> None:
    """Each client alone, with its own copy of the model, trains with the same batches."""
    problem, states = problem_of(Mlp(5), private="*"), Kept()
    local = fedsim.LocalSGD(batch_size=None, steps=4)
    run = simulate(
        FedAvg(local),
        problem,
        3,
        InlinePool(kernel=kernel),
        observer=states,
    )
    assert (run.events["up_bytes"] == 0).all()
    first = {name: each.clone() for name, each in problem.state_dict(problem.initial()).items()}
    module = Mlp(5).build((6,), 3)
    module.load_state_dict(first)
    for client in range(4):
        expected = torch.cat([each.flatten() for each in by_hand(module, problem.rows(client), 12).values()])
        torch.testing.assert_close(states[client], expected, rtol=1e-5, atol=1e-6)


def own_accuracy(problem: fedsim.Classification, run: fedsim.Run, states: Kept, client: int) -> float:
    """The accuracy of a client's own model on its own test examples."""
    module, private, place = with_norm(), states[client], 0
    for name, each in module.state_dict().items():  # in the order of the vector: parameters, then statistics
        if each.is_floating_point() and "running" not in name:
            place = fill(each, name, problem, run, private, place)
    for name, each in module.state_dict().items():
        if "running" in name:
            place = fill(each, name, problem, run, private, place)
    assert place == len(private)
    rows = problem.part_rows(np.array([client]), "test")
    with torch.no_grad():
        right = module.eval()(problem.train_x[rows]).argmax(1) == problem.train_y[rows]
    return right.double().mean().item()


def fill(own: Tensor, name: str, problem: Any, run: fedsim.Run, private: Tensor, place: int) -> int:
    """Write the shared tensor, or the next items of the private ones, and return how many items were used."""
    if name in problem.layout.names:
        own.copy_(run.model[name])
        return place
    own.copy_(private[place : place + own.numel()].view_as(own))
    return place + own.numel()


@pytest.mark.parametrize(
    ("settings", "shared"),
    [
        ({"private": "head"}, ["0.weight", "0.bias", "1.weight", "1.bias", "1.running_mean", "1.running_var"]),
        ({"private": "norms"}, ["0.weight", "0.bias", "3.weight", "3.bias", "1.running_mean", "1.running_var"]),
        ({"private": "norms", "buffers": "local"}, ["0.weight", "0.bias", "3.weight", "3.bias"]),
        ({"private": "[03].weight"}, ["0.bias", "1.weight", "1.bias", "3.bias", "1.running_mean", "1.running_var"]),
        ({"buffers": "local"}, ["0.weight", "0.bias", "1.weight", "1.bias", "3.weight", "3.bias"]),
    ],
)
def test_only_shared_parts_travel_and_metrics_are_those_of_the_clients_own_models(
    settings: dict[str, str], shared: list[str]
) -> None:
    problem, states = problem_of(**settings), Kept()
    run = simulate(Scaffold(), problem, 4, observer=states)
    assert list(problem.layout.names) == shared
    applied = run.events["outcome"] == "applied"
    assert applied.sum() == 16
    assert (run.events["up_bytes"][applied] == 2 * problem.layout.nbytes).all()
    own = [own_accuracy(problem, run, states, client) for client in range(4)]
    last = run.metrics.iloc[-1]
    assert last["accuracy"] == pytest.approx(np.mean(own))
    assert last["accuracy_worst"] == pytest.approx(min(own))
    assert len({tuple(each.tolist()) for each in states.values()}) == 4
    assert set(run.summary["initial_in_model"]) == {*dict(with_norm().named_parameters()), *STATISTICS} - set(shared)
    assert run.clients["accuracy"].tolist() == pytest.approx(own)


def test_private_parts_follow_their_own_gradient_where_shared_ones_follow_a_common_one() -> None:
    """FedAMD only measures in its first round, so that its second one trains heads as the first one of FedAvg does."""
    heads, local = [], fedsim.LocalSGD(lr=0.1, batch_size=None, steps=1)
    for strategy, rounds in ((FedAMD(local, period=2), 2), (FedAvg(local), 1)):
        kept = Kept()
        simulate(strategy, problem_of(Mlp(5), private="head"), rounds, observer=kept)
        heads.append(torch.stack([kept[client] for client in range(4)]))
    torch.testing.assert_close(heads[0], heads[1])


def test_peers_that_all_exchange_models_are_fedavg() -> None:
    """They mix the running statistics, too, and keep their heads."""
    runs, heads = [], []
    for strategy in (DFedAvg(topology=Full()), FedAvg(weighting="uniform")):
        kept = Kept()
        runs.append(simulate(strategy, problem_of(private="head"), 3, observer=kept))
        heads.append(torch.stack([kept[client] for client in range(4)]))
    for name, each in runs[0].model.items():
        torch.testing.assert_close(each, runs[1].model[name], rtol=1e-5, atol=1e-6)
    torch.testing.assert_close(*heads, rtol=1e-5, atol=1e-6)
    assert runs[0].metrics["nodes_accuracy"].iloc[-1] == runs[1].metrics["accuracy"].iloc[-1]


# ---- the same everywhere -------------------------------------------------------------------------


class Watching(nn.Module):
    """A linear layer; it may keep a mean of its inputs, or a parameter that changes nothing."""

    def __init__(self, part: str) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.last = nn.Linear(6, 3)
        if part == "seen":
            self.register_buffer("seen", torch.zeros(6))
        elif part == "spare":
            self.spare = nn.Parameter(torch.ones(5))

    def forward(self, x: Tensor) -> Tensor:
        if self.training and hasattr(self, "seen"):
            self.seen += 0.1 * (x.mean(0) - self.seen)
        logits: Tensor = self.last(x)
        return logits


def test_what_is_no_shared_parameter_changes_no_bit_of_those_that_are() -> None:
    def trained(part: str, **more: str) -> Tensor:
        strategy = Scaffold(fedsim.LocalSGD(momentum=0.9, prox=0.1), server=fedsim.Adam())
        model = simulate(strategy, problem_of(lambda: Watching(part), client_test=0.3, **more)).model
        return torch.cat([model["last.weight"].flatten(), model["last.bias"]])

    plain = trained("")
    assert torch.equal(trained("seen"), plain)
    assert torch.equal(trained("spare", private="spare"), plain)


def test_a_resumed_run_ends_with_the_same_bits(tmp_path: Path) -> None:
    def run(**more: Any) -> fedsim.Run:
        strategy = FedBuff(fedsim.LocalSGD(momentum=0.5), buffer_size=2)
        return simulate(strategy, problem_of(private="head"), 5, **more)

    whole, resumed = run(), interrupted(run, tmp_path, lambda sim: sim.updates == 9)
    assert hashes(resumed) == hashes(whole)
    assert resumed.clients.equals(whole.clients)


def test_stacks_give_the_bits_of_single_tasks() -> None:
    """A private head of a model that is trained in stacks."""
    runs = [simulate(FedAvg(), problem_of(Mlp(5), private="head"), 3, InlinePool(group=group)) for group in (1, 4)]
    assert runs[0].manifest["model_sha256"] == runs[1].manifest["model_sha256"]


def pinball(outputs: Tensor, targets: Tensor) -> Tensor:
    return cross_entropy(outputs, targets, reduction="none").sqrt()


@pytest.mark.xdist_group("ray")
@pytest.mark.usefixtures("no_task_is_short")
def test_ray_gives_the_hash_of_the_inline_run() -> None:
    from fedsim.pool.ray import RayPool

    hashes = {
        simulate(Scaffold(fedsim.SAM()), problem_of(private="head", loss=pinball), 3, pool).manifest["model_sha256"]
        for pool in (InlinePool(), RayPool(1, group=2))
    }
    assert len(hashes) == 1


@pytest.mark.parametrize(
    "settings",
    [
        ["strategy=fedbuff", "cohort=2"],
        ["strategy=scaffold", "compression=topk"],
        ["strategy=fedasync", "cohort=2", "compression=int8"],
        ["strategy=fedasync", "cohort=2", "attack=sign_flip", "attack.clients=[1]"],
    ],
)
def test_nodes_of_a_deployment_send_running_statistics(tmp_path: Path, settings: list[str]) -> None:
    speeds = (0.25, 0.625, 1.125)
    grid = grid_of(tmp_path, *IMAGES, "model.batch_norm=true", *settings, "rounds=3", speeds=speeds)
    run, prediction = deployed(grid), simulated(grid, speeds)
    assert difference(run.model, prediction.model) <= 1e-6
    assert run.summary["up_bytes"] == prediction.summary["up_bytes"]


def test_clients_with_models_of_their_own_are_simulated_only(tmp_path: Path) -> None:
    grid = grid_of(tmp_path, *IMAGES, "problem.private=head", "problem.client_test=0.2")
    with pytest.raises(ConfigError, match=r"^problem\.private: .* needs a simulation: fedsim run$"):
        deployed(grid)
