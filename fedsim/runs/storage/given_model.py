"""The modules of a run, whose attributes :mod:`~fedsim.runs.storage.given_objects` watches."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core.randomness import seeded
from fedsim.core.user_code.object_parts import reachable
from fedsim.pool.base import Pool
from fedsim.pool.inline import InlinePool
from fedsim.problems.architectures import each_model
from fedsim.problems.base import Problem
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import copy_check_of, gradients_of
from fedsim.problems.torch_modules.frozen import shared_weights
from fedsim.problems.torch_modules.modules import copy_with

_OF_EVERY_MODULE = frozenset(vars(nn.Module())) - {"training"}


class GivenModel:
    """The modules that this process trains and evaluates, and those that the program has passed as instances.

    Attributes:
        modules: the modules by name.
        weights: their weights and running statistics, which the run sets from its vectors.
    """

    def __init__(self, problem: Problem | None = None, pool: Pool | None = None) -> None:
        self.modules: dict[str, nn.Module] = {}
        self.weights: list[Tensor] = []
        self._problems: dict[str, Supervised] = {}
        self._trainers: Mapping[str, Any] = {}
        if isinstance(problem, Supervised):
            for number, (own, _) in enumerate(each_model(problem)):
                self._problems[f"model {number}" if number else "model"] = own
            if isinstance(pool, InlinePool) and pool._trainer is not None:
                self._trainers = pool._trainer.trainers_of_jobs()
        trainer: Any
        for job, trainer in self._trainers.items():  # narrow models and architectures are trained as copies
            if gradients_of(trainer.problem).flat is not gradients_of(self._problems["model"]).flat:
                self._problems[f"model of job {job}"] = trainer.problem
        for name, own in self._problems.items():
            flat = gradients_of(own).flat
            self.modules[name] = flat.module
            if isinstance(own.model, nn.Module):
                self.modules[f"given {name}"] = own.model
            self.weights += map(flat.module.get_buffer, flat.changed_buffers)
        for module in self.modules.values():
            self.weights += filter(_is_weight, module.parameters())

    def tried_jobs(self) -> list[str]:
        """Return the jobs whose trial before their first task is over."""
        return [job for job, trainer in self._trainers.items() if trainer._rules[job].is_tried]

    def skip_trials(self, jobs: Iterable[str]) -> None:
        """Do not try jobs again after a resume, because a module that counts its calls would count these twice."""
        for job in self._trainers.keys() & jobs:
            self._trainers[job]._rules[job].is_tried = True

    def overwrites(self, layer: nn.Module, attribute: str) -> bool:
        """Return whether a forward pass assigns an attribute without using its old value, so that it is no state."""
        for problem in self._problems.values():
            module, unusable = gradients_of(problem).flat.module, object()
            for name in (name for name, each in module.named_modules() if each is layer):
                tensors = (each for each, _ in reachable([module]).values() if isinstance(each, Tensor))
                memo = {id(each): each.detach().clone() for each in tensors if not each.is_leaf}
                try:
                    other = copy_with(module, shared_weights(module) | memo | {id(getattr(layer, attribute)): unusable})
                    with seeded(0), torch.no_grad():
                        copy_check_of(problem).small_batch().loss(other)  # type: ignore[union-attr]
                except Exception:  # a user's module may raise anything
                    return False
                return getattr(other.get_submodule(name), attribute) is not unusable
        return False


def layer_entries(layer: nn.Module) -> dict[str, Any]:
    """Return the attributes, buffers and children of a layer, without its weights and what torch computes from them."""
    found = {name: each for name, each in vars(layer).items() if name not in _OF_EVERY_MODULE}
    if type(layer).__module__.startswith("torch."):
        found = {name: each for name, each in found.items() if not name.startswith("_")}
    for hook in layer._forward_pre_hooks.values():  # of pruning, weight_norm and spectral_norm
        if type(hook).__module__.startswith("torch."):
            found.pop(getattr(hook, "_tensor_name", getattr(hook, "name", "")), None)
    found |= {name: each for name, each in layer._parameters.items() if each is not None and not _is_weight(each)}
    return found | dict(layer._buffers.items()) | dict(layer._modules.items())


def _is_weight(parameter: Tensor) -> bool:
    """A single frozen number, such as a temperature, is no weight."""
    return parameter.requires_grad or parameter.numel() > 1
