"""The contestant with Flower's simulation engine and two Ray actors.

``python -m experiments.benchmarks.flwr_adapter`` runs in an environment with ``flwr[simulation]`` and torch, and needs
no fedsim. ``run_simulation`` starts the same engine as ``flwr run``, but in this process, so that the server can
read the commands of the benchmark.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from functools import lru_cache
from itertools import groupby

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from numpy.typing import NDArray
from ray._private.node import Node
from torch import nn

from experiments.benchmarks.commands import Commands
from experiments.benchmarks.plain import Tensors, build, train
from experiments.benchmarks.workloads import Workload, from_json

ACTORS = 2


@lru_cache(maxsize=1)
def loaded(tensors_path: str, workload_json: str) -> tuple[Workload, Tensors, nn.Module]:
    """Return the workload, its data and its module. Each process loads them once."""
    torch.set_num_threads(1)
    workload = from_json(workload_json)
    return workload, Tensors(tensors_path), build(workload)


def client_app() -> ClientApp:
    """Return the client app, which trains with the code of the naive loop."""
    app = ClientApp()

    @app.train()
    def fit(message: Message, context: Context) -> Message:
        # Imported here, because Ray would send a function of the main program without its cache.
        from experiments.benchmarks.flwr_adapter import loaded

        config = message.content["config"]
        workload, tensors, module = loaded(str(config["tensors"]), str(config["workload"]))
        module.load_state_dict(message.content["arrays"].to_torch_state_dict())
        x, y = tensors.examples_of(int(context.node_config["partition-id"]))
        train(module, x, y, workload)
        content = {"arrays": ArrayRecord(module.state_dict()), "metrics": MetricRecord({"num-examples": len(y)})}
        return Message(content=RecordDict(content), reply_to=message)

    return app


def run(commands: Commands, grid: Grid, tensors_path: str, workload: Workload) -> None:
    """Run FedAvg for as many rounds as each command says."""
    arrays = ArrayRecord(OrderedDict(Tensors(tensors_path).initial))
    config = ConfigRecord({"tensors": tensors_path, "workload": workload.to_json()})

    def model() -> NDArray[np.float32]:
        parts = [part.numpy().reshape(-1) for part in arrays.to_torch_state_dict().values()]
        flat: NDArray[np.float32] = np.concatenate(parts)
        return flat

    while count := commands.next_rounds(model):
        strategy = FedAvg(
            fraction_train=workload.cohort / workload.clients,
            fraction_evaluate=0.0,
            min_train_nodes=workload.cohort,
            min_available_nodes=workload.clients,
        )
        arrays = strategy.start(grid, arrays, num_rounds=count, train_config=config).arrays
        commands.answer(tasks=count * workload.cohort)
    commands.answer()


def server_app(commands: Commands, runs: Iterator[tuple[str, Workload]]) -> ServerApp:
    """Return the server app, which makes one run after another."""
    app = ServerApp()

    @app.main()
    def serve(grid: Grid, context: Context) -> None:
        for tensors_path, workload in runs:
            run(commands, grid, tensors_path, workload)

    return app


def main() -> None:
    commands = Commands()
    # As fedsim.pool.connection.without_dashboard, which this environment lacks. Ray's dashboard process would send
    # requests to the metadata addresses of cloud providers.
    Node.start_api_server = lambda self, **_: setattr(self, "_webui_url", "")
    for clients, runs in groupby(commands.runs(), lambda each: each[1].clients):  # an engine has fixed nodes
        run_simulation(
            server_app(commands, runs),
            client_app(),
            num_supernodes=clients,
            backend_config={
                "init_args": {"address": "local", "num_cpus": ACTORS, "include_dashboard": False},
                "client_resources": {"num_cpus": 1, "num_gpus": 0.0},
            },
        )


if __name__ == "__main__":
    main()
