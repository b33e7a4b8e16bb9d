"""With the inline pool, the server of a run stays on the GPU. The stand-in rejects every mixture with main memory."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
import signal
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import gpu_runs
from support.every_strategy import assembled
from support.second_device import DEVICE, Traffic, pool_on_device, put_on_device, second_device
from torch import Tensor, nn

import fedsim
import fedsim.strategies
from fedsim.aggregation import Mean
from fedsim.aggregation.robust import Median
from fedsim.communication.compression import TopK
from fedsim.communication.privacy import PrivateMean
from fedsim.core.errors import ConfigError, Interrupted
from fedsim.core.tensors.gpu_memory import GpuMemory
from fedsim.data.partitions import Iid
from fedsim.optimizers import UpdateNorms
from fedsim.pool import InlinePool
from fedsim.runs.grouping.origins import origin_warnings
from fedsim.runs.parts import objects_of
from fedsim.simulation.selection import Selection
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold

SMALL = "data=digits model.hidden=4 partition=iid clients=4 cohort=2 local.steps=2 rounds=2 eval_every=2"
LARGE_STATE = "model.hidden=16"  # smaller tensors never leave the GPU
ALL_CLIENTS = "clients=7 cohort=7"
MAIN = ["fedavg", "fedau", "scaffold_m", "fedadmm", "dfedsam_mgs", "afa_cd", "fedcompass", "fedbuff"]
OF_METHOD = {
    "fedcompass": "-local.steps strategy.min_steps=1 strategy.max_steps=2",
    "dpsgd": "-local.steps",
    "feddf": "strategy.steps=2",
    **dict.fromkeys(("heterofl", "fedrolex", "federated_dropout"), "strategy.rates=[1,0.5]"),
    **dict.fromkeys(("centralized", "local"), "-cohort"),
}
CASES = [
    *MAIN,
    "afa_cs", "async_fedavg", "ca2fl", "centralized", "dpsgd", "dylu", "fadas", "fedamd", "fedasync", "fedat",
    "fedavg_m", "fedavg_m_vr", "feddf", "feddyn", "federated_dropout", "fedex_lora", "fedexp", "fedfix", "fedhyper",
    "fedit", "fedlc", "fednova", "fedproto", "fedrolex", "fedvarp", "fedzo", "ffa_lora", "flora", "hierfavg", "hlora",
    "known_probability", "local", "mifa", "moon", "rerce", "rerce_clu", "sa_srrw", "scaffold", "scaffold_m_vr",
    *(f"{name} -local.steps -cohort strategy.late=1" for name in ("gc", "m_sgc", "sr_sgc")),
    "onebit_adam -local.steps -cohort strategy.warm_up=1 rounds=3",
    "one_byte -local.steps -cohort strategy.directions=2",
    "spiderboost -local.steps -cohort",
    "feddf -model.hidden model=architectures model.models=[logistic,mlp] compression=topk",
    "heterofl strategy.mask_classes=true model.batch_norm=true compression=topk",
    *(f"fedavg server={each}" for each in ("momentum", "nesterov", "adagrad", "adam", "yogi")),
    *(
        f"fedavg {ALL_CLIENTS} aggregator={rule} attack={attack} attack.share=0.3"
        for rule, attack in {
            "median": "label_flip", "trimmed_mean": "backdoor", "krum": "sign_flip", "bulyan": "scale",
            "geometric_median": "noise", "neighbour_mean": "free_rider", "centred_clipping": "alie",
            "norm_bound": "inner_product", "flag": "min_max", "mean": "mimic",
        }.items()
    ),
    *(f"fedavg compression={each}" for each in ("randomk", "qsgd", "sign", "natural", "half", "int8")),
    *(f"fedavg selection={each}" for each in ("power_of_choice", "fastest", "oort", "curriculum")),
    "fedavg strategy.weighting=uniform privacy=gaussian privacy.epsilon=50 privacy.clip=0.1",
    "fedavg privacy=examples privacy.epsilon=8",
    "fedadmm privacy=gaussian privacy.epsilon=50 privacy.clip=0.1 privacy.noise_by=client",
    "fedadmm strategy.grid=0.001",
    "dfedavg compression=topk strategy.own_start=true",
    "dfedavg strategy.keep_variance=true availability=bernoulli availability.p=0.7",
    "fedbuff model.batch_norm=true aggregator=median",
    "fedavg problem.private=head problem.client_test=0.2 client_eval_every=1 checkpoint.own_models=true",
]  # fmt: skip


def words_of(case: str) -> list[str]:
    """Return the strategy and the settings of a small run. A word such as ``-cohort`` leaves a setting out."""
    name, *more = case.split()
    words = [*SMALL.split(), *OF_METHOD.get(name, "").split(), *more]
    by_key = {word.partition("=")[0]: word for word in words}
    return [name, *(word for key, word in by_key.items() if "=" in word and f"-{key}" not in by_key)]


def on_device(case: str, out: Path, **more: Any) -> fedsim.Run:
    assembly = assembled(*words_of(case), out=out)
    put_on_device(assembly.pool)
    with second_device():
        return assembly.run(**more)


def interrupt(sim: Any) -> None:
    if sim.round:
        raise Interrupted("test", signal.SIGINT)


interrupt.works_on_any_device = True


def resumed_on_device(case: str, out: Path) -> fedsim.Run:
    with pytest.raises(Interrupted, match="and saved"):
        on_device(case, out, observer=interrupt)
    return on_device(case, out, resume=True)


def server_of(run: fedsim.Run) -> str:
    return run.manifest["execution"].get("server", "cpu")


def log_of(run: fedsim.Run) -> str:
    return (run.path / "run.log").read_text()


@pytest.fixture
def large_models(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.simulation.tasks.large_models.LARGE_MODEL", 1)


# ---- the included classes ------------------------------------------------------------------------------


@pytest.mark.parametrize("case", CASES)
def test_a_part_works_on_the_device_and_resumes_there(case: str, tmp_path: Path) -> None:
    expected = assembled(*words_of(case), out=tmp_path / "cpu").run()
    found = resumed_on_device(case, tmp_path / "gpu")
    assert (server_of(found), server_of(expected)) == (DEVICE.type, "cpu")
    torch.testing.assert_close(found.model, expected.model, rtol=1e-4, atol=1e-4)
    np.testing.assert_allclose(found.metrics.loss, expected.metrics.loss, rtol=1e-3)
    assert found.events.outcome.tolist() == expected.events.outcome.tolist()


def test_every_class_that_declares_it_has_a_case(tmp_path: Path) -> None:
    packages = fedsim.strategies, fedsim.aggregation, fedsim.communication
    names = [f"{each.__name__}.{module.name}" for each in packages for module in pkgutil.iter_modules(each.__path__)]
    modules = map(importlib.import_module, [*names, Selection.__module__])
    classes = {kind for module in modules for _, kind in inspect.getmembers(module, inspect.isclass)}
    declaring = {kind for kind in classes if vars(kind).get("works_on_any_device")}
    covered = {type(part) for case in CASES for part in objects_of(assembled(*words_of(case), out=tmp_path))}
    assert declaring - covered == {PrivateMean}  # a run with privacy=gaussian makes it


@pytest.mark.parametrize("method", MAIN)
def test_a_resumed_run_of_a_large_model_keeps_its_bits_and_groups(
    method: str, large_models: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(InlinePool, "tasks_at_once", lambda *_: 3)
    case = f"{method} {LARGE_STATE} clients=6 cohort=4 rounds=3"
    whole, resumed = on_device(case, tmp_path / "whole"), resumed_on_device(case, tmp_path / "resumed")
    assert resumed.manifest["model_sha256"] == whole.manifest["model_sha256"]
    assert resumed.events.group.tolist() == whole.events.group.tolist()


# ---- the user's code -----------------------------------------------------------------------------------


class WithNumpy(FedAvg):
    def aggregate(self, fed: fedsim.Federation, replies: Any) -> Tensor:
        return torch.from_numpy(super().aggregate(fed, replies).numpy()) + torch.zeros(fed.layout.size)


class Declared(FedAvg):
    works_on_any_device = True

    def aggregate(self, fed: fedsim.Federation, replies: Any) -> Tensor:
        assert {fed.model.device, replies[0]["delta"].device, fed.layout.device} == {DEVICE}
        return super().aggregate(fed, replies) + fed.layout.zeros()


class Heir(Declared):
    aggregate = FedAvg.aggregate


class OwnMean(Mean):
    def __call__(self, updates: Any, *more: Any) -> Tensor:
        return super().__call__([torch.from_numpy(each.numpy()) for each in updates], *more)


class OwnMedian(Median):
    pass


class OwnStep(fedsim.PlainStep):
    pass


class OwnCodec(TopK):
    pass


class OwnSelection(Selection):
    pass


class OwnSteps(fedsim.LocalSGD):
    def initial_state(self, layout: fedsim.Layout) -> dict[str, Tensor]:
        return {"last": torch.from_numpy(layout.zeros().numpy())}


class OwnOrigin(OwnSteps):
    def untrained_payload(self, start: Tensor, *more: Any) -> dict[str, Tensor]:
        return {}


class OwnMetric(fedsim.Classification):
    def evaluate(self, x: Tensor) -> dict[str, float]:
        return super().evaluate(x) | {"largest": float(x.numpy().max())}


class OwnData(fedsim.Classification):
    def state_dict(self, x: Tensor) -> dict[str, Tensor]:
        return super().state_dict(torch.from_numpy(x.numpy()))


def with_assigned_method() -> FedAvg:
    strategy = FedAvg(gpu_runs.rule())
    strategy.metrics = lambda fed: {"largest": fed.model.numpy().max()}
    return strategy


def look(sim: Any) -> None:
    sim.model.numpy()


def simulate(strategy: Any = None, kind: type = fedsim.Classification, **more: Any) -> fedsim.Run:
    problem = kind(gpu_runs.DATA, gpu_runs.network(), Iid(), validation=0)
    more = {"stop": fedsim.Stop(rounds=2), "clients": 2, "cohort": 2} | more
    with second_device():
        return fedsim.simulate(strategy or FedAvg(gpu_runs.rule()), problem, pool=pool_on_device(), **more)


IN_MAIN_MEMORY = {
    "WithNumpy does not declare works_on_any_device = True": lambda: {"strategy": WithNumpy(gpu_runs.rule())},
    "Heir does not declare": lambda: {"strategy": Heir(gpu_runs.rule())},
    "OwnMean does not declare": lambda: {"strategy": FedAvg(gpu_runs.rule(), aggregator=OwnMean())},
    "OwnMedian does not declare": lambda: {"strategy": FedAvg(gpu_runs.rule(), aggregator=OwnMedian())},
    "OwnStep does not declare": lambda: {"strategy": FedAvg(gpu_runs.rule(), server=OwnStep())},
    "OwnCodec does not declare": lambda: {"compression": OwnCodec()},
    "OwnSelection does not declare": lambda: {"selection": OwnSelection()},
    "OwnOrigin.untrained_payload gets the server's tensors": lambda: {"strategy": FedAvg(OwnOrigin(steps=2))},
    "OwnMetric.evaluate gets the server's tensors": lambda: {"kind": OwnMetric},
    "a function was assigned to FedAvg.metrics": lambda: {"strategy": with_assigned_method()},
    "the observer look does not declare": lambda: {"observer": look},
}
ON_THE_DEVICE = {
    "a declared strategy": lambda: {"strategy": Declared(gpu_runs.rule())},
    "a local rule": lambda: {"strategy": Scaffold(OwnSteps(steps=2))},
    "a problem": lambda: {"kind": OwnData},
    "an included observer": lambda: {"observer": UpdateNorms()},
}


@pytest.mark.parametrize("reason", IN_MAIN_MEMORY)
def test_code_without_the_declaration_keeps_the_server_in_main_memory(reason: str, tmp_path: Path) -> None:
    run = simulate(**IN_MAIN_MEMORY[reason](), out=tmp_path / "run")
    assert server_of(run) == "cpu"
    assert f"the server runs in main memory, because {reason}" in log_of(run)


@pytest.mark.parametrize("code", ON_THE_DEVICE)
def test_other_code_leaves_it_on_the_device_and_gets_results_in_main_memory(code: str, tmp_path: Path) -> None:
    run = simulate(**ON_THE_DEVICE[code](), out=tmp_path / "run")
    assert f"the server runs on {DEVICE}" in log_of(run)
    assert all(each.is_cpu for each in run.model.values())
    torch.testing.assert_close(fedsim.load(run.path).model, run.model, rtol=0, atol=0)


def test_a_function_in_an_included_class_keeps_the_server_in_main_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FedAvg, "metrics", lambda _, fed: {"largest": fed.model.numpy().max()}, raising=False)
    assert server_of(simulate()) == "cpu"


def test_a_server_that_would_fill_the_gpu_stays_in_main_memory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    vector = 4 * sum(each.numel() for each in gpu_runs.network().parameters())
    memory = GpuMemory(capacity=40 * vector, held=0, free=0)
    monkeypatch.setattr("fedsim.runs.preparation.server_device.gpu_memory", lambda _: memory)
    assert server_of(simulate(clients=10)) == DEVICE.type
    with_peers = simulate(DFedAvg(gpu_runs.rule()), clients=10, cohort=10, out=tmp_path / "run")
    assert server_of(with_peers) == "cpu"
    assert "in main memory, because it needs about" in log_of(with_peers)


# ---- checkpoints ---------------------------------------------------------------------------------------


def test_a_run_that_began_in_main_memory_goes_on_there(tmp_path: Path) -> None:
    with pytest.raises(Interrupted):
        simulate(observer=gpu_runs.interrupt, out=tmp_path / "run")
    run = simulate(out=tmp_path / "run", resume=True)
    assert server_of(run) == "cpu"
    assert not run.manifest["changed_on_resume"]


def test_a_report_says_if_its_runs_differ_in_the_device_of_the_server(tmp_path: Path) -> None:
    runs = [simulate(out=tmp_path / "gpu"), simulate(seed=1, observer=look, out=tmp_path / "cpu")]
    assert f"the server's device (cpu, {DEVICE})" in " ".join(origin_warnings({"FedAvg": runs}))


def test_a_checkpoint_of_a_gpu_goes_on_without_one_if_that_is_allowed(tmp_path: Path) -> None:
    case = f"scaffold_m {LARGE_STATE}"
    with pytest.raises(Interrupted):
        on_device(case, tmp_path / "run", observer=interrupt)
    with pytest.raises(ConfigError, match=f"server {DEVICE} -> None"):
        assembled(*words_of(case), out=tmp_path / "run").run(resume=True)
    found = assembled(*words_of(case), out=tmp_path / "run").run(resume=True, allow_changes=True)
    torch.testing.assert_close(found.model, on_device(case, tmp_path / "whole").model)


class WithViews(FedAvg):
    works_on_any_device = True

    def start(self, fed: fedsim.Federation) -> None:
        self.total, self.counts = fed.layout.zeros(), torch.zeros(1)
        self.end = self.total[-3:]

    def aggregate(self, fed: fedsim.Federation, replies: Any) -> Tensor:
        self.end += 1
        self.counts += torch.ones(1)
        return super().aggregate(fed, replies) + self.total * self.counts.item()


def test_restored_tensors_are_on_their_devices_and_share_their_memory(tmp_path: Path) -> None:
    with pytest.raises(Interrupted):
        simulate(WithViews(gpu_runs.rule()), observer=interrupt, out=tmp_path / "run")
    resumed = simulate(WithViews(gpu_runs.rule()), out=tmp_path / "run", resume=True)
    gpu_runs.assert_same_model(resumed, simulate(WithViews(gpu_runs.rule())))


# ---- memory --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["fedadmm", "fedadmm compression=topk", "heterofl compression=topk"])
def test_states_go_to_main_memory_and_to_the_disk_with_the_same_bits(
    method: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    case, places = f"{method} {LARGE_STATE} cohort=4 rounds=3", set()
    expected = on_device(case, tmp_path / "roomy")

    def note_places(sim: Any) -> None:
        for state in (*sim.tasks.client_states.stored.values(), *sim.channel.feedback_vectors.values()):
            kept = [each.tensor for each in state.values() if not isinstance(each, Tensor)]
            places.update("disk" if each is None else each.device.type for each in kept)

    note_places.works_on_any_device = True
    monkeypatch.setattr("fedsim.core.tensors.gpu_memory.LOOK_BYTES", 1)
    monkeypatch.setattr("fedsim.core.tensors.gpu_memory.gpu_memory", lambda _: GpuMemory(12_000, 0, 12_000))
    found = on_device(f"{case} checkpoint.client_gigabytes=0.000006", tmp_path / "full", observer=note_places)
    assert places == {DEVICE.type, "cpu", "disk"}
    assert found.manifest["model_sha256"] == expected.manifest["model_sha256"]


def test_the_update_of_a_straggler_does_not_keep_its_stack() -> None:
    class Measuring(FedBuff):
        works_on_any_device = True

        def on_reply(self, fed: fedsim.Federation, reply: fedsim.Reply) -> None:
            shares.append(reply["delta"].nbytes / reply["delta"].untyped_storage().nbytes())
            super().on_reply(fed, reply)

    shares: list[float] = []
    run = simulate(Measuring(gpu_runs.rule(), buffer_size=2), clients=4, cohort=4)
    assert run.events.group.max() == 4
    assert set(shares) == {1}


# ---- speed ---------------------------------------------------------------------------------------------


def traffic_of(case: str, out: Path) -> Traffic:
    """Return the traffic of a run's second and third round."""
    traffic, assembly = Traffic(), assembled(*words_of(f"{case} rounds=4 eval_every=1"), out=out)
    put_on_device(assembly.pool)
    seen = {}

    def cut(sim: Any) -> None:
        seen.setdefault(sim.round, (traffic.waits.copy(), {kind: len(each) for kind, each in traffic.sizes.items()}))

    cut.works_on_any_device = True
    with second_device(), traffic:
        assembly.run(cut)
    (waits_before, first), (waits_after, last) = seen[1], seen[3]
    traffic.waits = waits_after - waits_before
    traffic.sizes = {kind: each[first[kind] : last[kind]] for kind, each in traffic.sizes.items()}
    return traffic


PARTLY_ONLINE = "availability=bernoulli availability.slot=round availability.p=0.8 strategy.mix_online_only=true"


@pytest.mark.parametrize("method", [*MAIN, f"dfedsam_mgs topology=full {PARTLY_ONLINE}"])
def test_a_round_copies_no_vector_and_waits_no_more_for_more_tasks(
    method: str, large_models: None, tmp_path: Path
) -> None:
    waits: list[Counter[str]] = []
    for clients in (4, 12):
        more = "strategy.eval_peers=end" if method.startswith("dfedsam") else ""
        case = f"{method} {more} model.hidden=32 clients={clients} cohort={clients} compute=constant network=none"
        traffic = traffic_of(f"{case} local.batch_size=4 problem.validation=0", tmp_path / str(clients))
        assert max(max(each, default=0) for each in traffic.sizes.values()) < 32 * 64  # the test set is larger, too
        waits.append(traffic.waits)
    assert waits[1] == waits[0]


def test_an_asynchronous_method_gives_the_gpu_full_groups(
    large_models: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(InlinePool, "tasks_at_once", lambda *_: 4)
    overtaking = "compute=exponential network=none"  # so that a new task is due before the results of earlier ones
    run = on_device(f"fedbuff clients=24 cohort=12 rounds=5 local.batch_size=4 {overtaking}", tmp_path / "run")
    assert run.manifest["group_sizes"] == {"min": 4, "mean": 4, "max": 4}


def test_an_evaluation_sees_a_test_set_that_was_changed() -> None:
    def spoil(sim: Any) -> None:
        if sim.round == 1:
            sim.problem.test_x = torch.zeros_like(sim.problem.test_x)

    spoil.works_on_any_device = True
    problem = fedsim.Classification(gpu_runs.DATA, nn.Linear(4, 3, bias=False), Iid(), validation=0)
    with second_device():
        run = fedsim.simulate(
            FedAvg(gpu_runs.rule()), problem, pool=pool_on_device(), stop=fedsim.Stop(rounds=2), clients=2, cohort=2,
            observer=spoil,
        )  # fmt: skip
    assert run.metrics.loss.iloc[-1] == pytest.approx(np.log(3))


def test_by_default_a_gpu_has_neither_graphs_nor_the_server(tmp_path: Path) -> None:
    assembly = assembled(*words_of("fedavg model.batch_norm=true"), out=tmp_path)
    assembly.pool.device = str(DEVICE)
    with second_device():
        run = assembly.run()
    log = (tmp_path / "run.log").read_text()
    assert "without CUDA graphs, because of pool.graphs=false" in log
    assert "the server runs in main memory, because of pool.server_on_gpu=false" in log
    assert not run.manifest["execution"].keys() & {"graphs", "server"}
    with pytest.raises(fedsim.ConfigError, match=r"^server_on_gpu=true: has no effect with device=cpu"):
        InlinePool(server_on_gpu=True)
