"""Decides from their code whether the gradients of a problem may be captured. A lane tries the rest."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import nn

from fedsim.client import LocalSGD
from fedsim.core.tensors import cuda_graphs
from fedsim.core.tensors.gpu import GpuFlags
from fedsim.problems.step import StepProblem
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.torch_modules.modules import global_hooks
from fedsim.problems.torch_modules.shared_values import shared_value_read_by
from fedsim.problems.torch_modules.side_effects import side_effect_of


def why_not_captured(problem: Supervised, jobs: Mapping[str, LocalSGD], device: torch.device, flags: GpuFlags) -> str:
    """Return why a problem must be trained without graphs, to follow "because"; empty if its code allows them."""
    flat = gradients_of(problem).flat
    if not flags.graphs:
        return "of pool.graphs=false"
    if reason := cuda_graphs.why_no_graphs(device) or _obstacle_in_settings(problem, jobs):
        return reason
    if global_hooks():
        return "torch has a global hook, which a replay would not call"
    if any(_drops_between_layers(part) for part in flat.module.modules()):
        return "cuDNN has one random state for the dropout of all recurrent layers"
    if not flags.thread_safe and (doubt := side_effect_in(problem)):
        return f"{doubt} (if a step keeps nothing for the next, set pool.thread_safe=true)"
    if name := shared_value_read_by(flat.module, flat.loss.function):
        return f"{name}, whose value a graph would freeze (make it an attribute of the model or the loss)"
    return ""


def side_effect_in(problem: Supervised) -> str:
    """Describe what may keep something from one gradient to the next; empty if nothing does."""
    if isinstance(problem, StepProblem):
        return "problem.step may call any method of the model"
    flat = gradients_of(problem).flat
    return side_effect_of(flat.module) or side_effect_of(flat.loss.function)


def _obstacle_in_settings(problem: Supervised, jobs: Mapping[str, LocalSGD]) -> str:
    if any(rule.has_own_loss for rule in jobs.values()):
        return "the local rule has its own loss"
    if any(rule.changes_examples for rule in jobs.values()):
        return "the local rule changes the examples"
    if problem.redefines(Supervised, "gradient", "descend"):
        return f"{type(problem).__name__} overrides how gradients are computed"
    if problem.compile:
        return "of problem.compile=true"
    if problem.micro_batch:
        return "problem.micro_batch saves memory, which graphs would take"
    return ""


def _drops_between_layers(part: nn.Module) -> bool:
    return isinstance(part, nn.RNNBase) and part.training and part.dropout > 0 and part.num_layers > 1
