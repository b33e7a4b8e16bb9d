"""The methods of the included study ``cifar10``, with the settings of its file."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Any

import yaml
from torch import nn

import fedsim
from experiments.benchmarks.gpu import loops
from experiments.benchmarks.gpu.batches import AugmentedBatches, Batches
from experiments.benchmarks.gpu.cases import ROUNDS, Case, Setting, client_rows, with_initial_weights
from experiments.benchmarks.gpu.turns import TimedLoop
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.data.images import Cifar10

LENET = {"model": "lenet"}

SHORT = {"clients": 4, "availability.p": 0.6, "local.batch_size": 2, "local.steps": 2, "local.lr": 0.001}
SHORT_COMPASS = {"cohort": 2, "local.steps": None, "strategy.min_steps": 1, "strategy.max_steps": 2}


def words_of(setting: Setting, method: str, changes: Mapping[str, Any]) -> list[str]:
    """Return the command line's words for one of the study's methods without evaluations; ``changes`` come last."""
    study = yaml.safe_load(files("fedsim").joinpath("studies/included/cifar10.yaml").read_text())
    values = study["settings"] | study["methods"][method]
    values |= {"data.path": f"'{setting.images}'", "rounds": ROUNDS, "eval_every": 0}
    values |= {f"pool.{name}": value for name, value in setting.pool.items()}
    if setting.short:
        values |= SHORT
    if setting.short and method == "FedCompass":
        values |= SHORT_COMPASS
    values |= changes
    if values["model"] != study["settings"]["model"]:
        values = {key: value for key, value in values.items() if not key.startswith("model.")}
    return [f"{key}={'null' if value is None else value}" for key, value in values.items()]


def study_case(setting: Setting, method: str, changes: Mapping[str, Any]) -> Case:
    """Return the run that ``fedsim run`` makes from :func:`words_of`, and the loop of the same method."""
    words = [*words_of(setting, method, changes), f"out='{setting.out}'", "overwrite=true"]
    assembly = Assembly(*compose_run(words, setting.folder))
    config, problem = assembly.config, assembly.problem
    scaling = [tuple(config["data"][key]) for key in ("mean", "std")]
    data = problem.data = _images(setting.images, tuple(config["data"]["augment"] or ()), *scaling)

    def loop(prepared: Any) -> TimedLoop:
        module = with_initial_weights(problem.model.build(data.shape, data.classes), prepared)
        kind = AugmentedBatches if data.augment else Batches
        batches = kind(data.train_x, data.train_y, client_rows(prepared), config["local"]["batch_size"], setting.device)
        return TimedLoop(_loop_of(method, config, module, batches))

    return Case(assembly.run, {"loop": loop})


@cache  # reading and scaling the images takes longer than fedsim's rounds
def _images(folder: Path, augment: tuple[str, ...], mean: tuple[float, ...], std: tuple[float, ...]) -> fedsim.Dataset:
    return Cifar10(str(folder), list(augment), list(mean), list(std)).load()


def _loop_of(method: str, config: Mapping[str, Any], module: nn.Module, batches: Batches) -> loops.FedAvgLoop:
    local, strategy = config["local"], config["strategy"]
    rule = loops.Rule(local["weight_decay"], local["clip"], ascent=local.get("rho", 0.0))
    match method:
        case "SCAFFOLD-M":
            return loops.ScaffoldMomentumLoop(module, batches, rule, strategy["beta"])
        case "FedADMM":
            return loops.FedAdmmLoop(module, batches, rule, strategy["rho"])
        case "DFedSAM-MGS":
            return loops.GossipLoop(module, batches, rule, strategy["gossip"])
        case "FedCompass":
            return loops.FedCompassLoop(module, batches, rule, strategy["server_lr"])
    return loops.FedAvgLoop(module, batches, rule)
