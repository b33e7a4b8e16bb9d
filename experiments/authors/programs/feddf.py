"""FedDF beside its authors' program.

Its ``main`` runs whole, the master and each worker in a thread. Replaced are MPI, the data and the network. It
validates only after the last step of distillation, so it does not stop early.
"""

from __future__ import annotations

import importlib
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, chdir
from copy import deepcopy
from functools import partial
from pathlib import Path
from queue import Queue
from threading import Barrier, local
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Subset

import fedsim
from experiments.authors.comparison import Comparison, Program, Weights
from experiments.authors.shared import flat, images, importable, loaded, mlp, positions, problem
from fedsim.strategies.feddf import FedDF

PROGRAM = Program("epfml/federated-learning-public-code", "44dd555")
UNUSED = [
    "bit2byte", "cv2", "gpytorch", "gpytorch.distributions", "gpytorch.lazy", "lmdb", "pytorch_pretrained_biggan",
    "six", "six.moves", "torchcontrib", "torchvision", "torchvision.datasets", "torchvision.datasets.utils",
    "torchvision.transforms", "torchvision.utils",
]  # fmt: skip
SIZES, AT_SERVER, BATCH = (10, 40, 25), 60, 64
# With a smaller rate the student begins so near its teachers that Adam magnifies the rounding of tiny gradients.
ROUNDS, EPOCHS, SERVER_STEPS, LR, MOMENTUM = 3, 3, 10, 0.3, 0.5
PATIENCE = 20  # seconds for which a thread waits for another one, which may have failed
ARGUMENTS = (
    f"--arch mlp --complex_arch master=mlp,worker=mlp --on_cuda false --world_conf 0,0,1,1,1 --timestamp 0 "
    f"--num_workers 0 --pin_memory false --n_clients {len(SIZES)} --n_participated {len(SIZES)} "
    f"--participation_ratio 1 --n_comm_rounds {ROUNDS} --local_n_epochs {EPOCHS} --batch_size {BATCH} --lr {LR} "
    f"--momentum_factor {MOMENTUM} --weight_decay 0 --lr_warmup_epochs 0 "
    "--fl_aggregate scheme=noise_knowledge_transfer,"
    "update_student_scheme=avg_logits,data_source=other,data_type=train,data_scheme=random_sampling,data_name=other,"
    f"data_percentage=1,randomness=false,total_n_server_pseudo_batches={SERVER_STEPS},eval_batches_freq={SERVER_STEPS}"
)


def server_examples() -> Subset[Any]:
    return Subset(images(sum(SIZES) + AT_SERVER), range(sum(SIZES), sum(SIZES) + AT_SERVER))


class Threads:
    """The functions of ``torch.distributed`` that the program calls, between threads."""

    def __init__(self, size: int) -> None:
        self.size, self.own = size, local()
        self.barrier = Barrier(size, timeout=PATIENCE).wait
        self.queues = {(source, target): Queue() for source in range(size) for target in range(size)}

    def init_process_group(self, backend: str) -> None:
        pass

    def get_rank(self) -> int:
        return self.own.rank

    def send(self, tensor: Tensor, dst: int) -> None:
        self.queues[self.own.rank, dst].put(tensor.clone())

    def recv(self, tensor: Tensor, src: int) -> None:
        tensor.copy_(self.queues[src, self.own.rank].get(timeout=PATIENCE))

    def irecv(self, tensor: Tensor, src: int) -> SimpleNamespace:
        return SimpleNamespace(wait=partial(self.recv, tensor, src))

    def broadcast(self, tensor: Tensor, src: int) -> None:
        if self.own.rank == src:
            for rank in range(self.size):
                self.send(tensor, rank)
        self.recv(tensor, src)


def replacements(network: nn.Module, threads: Threads) -> dict[str, Any]:
    """Return what is replaced in every run of their program, by its name there."""
    train, test = images(sum(SIZES)), images(50, "test")
    partition = SimpleNamespace(use=lambda client: Subset(train, positions(SIZES)[client]))
    loader = importlib.import_module("pcode.create_dataset").define_data_loader

    def datasets(conf: Any, **_: Any) -> dict[str, Any]:
        conf.partitioned_by_user = False
        return {"train": train, "val": test, "test": test}

    return dict.fromkeys(("main.dist", "pcode.master.dist", "pcode.worker.dist"), threads) | {
        "pcode.models.mlp": lambda _: deepcopy(network),
        "pcode.create_dataset.define_dataset": datasets,
        "pcode.create_dataset.DataPartitioner": lambda *_, **__: partition,
        "pcode.create_dataset.define_data_loader": partial(loader, shuffle=False),  # threads share torch's generator
        "pcode.datasets.prepare_data.get_dataset": lambda *_, **__: server_examples(),
    }


def student_in_evaluation_mode() -> Any:
    solver = importlib.import_module("pcode.aggregation.adv_knowledge_transfer").BaseKTSolver
    prepare = solver.prepare_model
    return patch.object(solver, "prepare_model", lambda *args, **kwargs: prepare(*args, **kwargs).eval())


def averaged_statistics() -> Any:
    name = "pcode.utils.module_state.ModuleState.copy_to_module"
    return patch(name, lambda mean, module: module.load_state_dict(mean.state_dict))


def theirs(batch_norm: bool, changes: tuple[Any, ...], clone: Path) -> tuple[Weights, Weights]:
    importable(clone / "codes" / "FedDF-code", UNUSED)
    program, threads, masters = importlib.import_module("main"), Threads(1 + len(SIZES)), []
    torch.manual_seed(0)
    network = mlp(batch_norm)
    # With 5 classes or more they log the top-5 accuracy, by a call that today's torch rejects.
    network.activations, network.num_classes = None, 4

    def master(conf: Any) -> Any:
        masters.append(sys.modules["pcode.master"].Master(conf))
        return masters[0]

    def process(rank: int) -> None:
        threads.own.rank = rank
        program.main(program.get_args())

    with tempfile.TemporaryDirectory() as folder, chdir(folder), ExitStack() as patches:
        arguments = ["main.py", *ARGUMENTS.split(), "--job_id", "jobs"]
        for name, value in (replacements(network, threads) | {"main.Master": master, "sys.argv": arguments}).items():
            patches.enter_context(patch(name, value))
        for change in changes:
            patches.enter_context(change())
        with ThreadPoolExecutor(threads.size) as pool:
            for each in as_completed([pool.submit(process, rank) for rank in range(threads.size)]):
                each.result()
    return flat(network.state_dict()), flat(masters[0].master_model.state_dict())


def ours(batch_norm: bool, weighting: str, start: Weights) -> Weights:
    strategy = FedDF(fedsim.LocalSGD(LR, None, EPOCHS, momentum=MOMENTUM), SERVER_STEPS, weighting=weighting)
    with tempfile.TemporaryDirectory() as folder:
        np.save(file := f"{folder}/images.npy", server_examples()[:][0])
        task = problem(loaded(mlp(batch_norm), start), SIZES, server_examples=file)
        return flat(fedsim.simulate(strategy, task, stop=fedsim.Stop(ROUNDS), clients=len(SIZES), eval_every=0).model)


def row(key: str, title: str, weighting: str, cause: str = "", *changes: Any) -> Comparison:
    batch_norm, setting = "norm" in key, f"`strategy=feddf strategy.weighting={weighting}`"
    sides = partial(theirs, batch_norm, changes), partial(ours, batch_norm, weighting)
    return Comparison(key, title, PROGRAM, setting, *sides, cause)


LAST_CLIENT = "their average has the running statistics of the last client"
COMPARISONS = [
    row("feddf", "FedDF", "samples", "they weight clients equally"),
    row("feddf", "FedDF", "uniform"),
    row("feddf_norm", "FedDF, BatchNorm", "uniform", f"their student is in training mode, and {LAST_CLIENT}"),
    row("feddf_norm_mode", "FedDF, BatchNorm; their student in evaluation mode", "uniform", LAST_CLIENT,
        student_in_evaluation_mode),
    row("feddf_norm_both", "FedDF, BatchNorm; their student in evaluation mode, with averaged statistics", "uniform",
        "", student_in_evaluation_mode, averaged_statistics),
]  # fmt: skip
