"""Says in ``run.log`` whether the steps and the evaluations of a text model compute the padding, and why."""

from __future__ import annotations

from fedsim.client import LocalSGD
from fedsim.problems import Problem
from fedsim.problems.architectures import each_model
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import evaluator_of, gradients_of
from fedsim.strategy import Strategy


def padding_lines(problem: Problem, strategy: Strategy) -> list[str]:
    """Return the lines for a prepared problem; none unless it has a text model of Hugging Face."""
    lines = []
    for own, _ in each_model(problem):
        if not isinstance(own, Supervised):
            continue
        gradients = gradients_of(own)
        if gradients.unpadded is None:
            if gradients.why_padded:
                lines.append(_line("steps and evaluations", gradients, gradients.why_padded))
            continue
        lines += [_line("steps", gradients, _why_padded(rule, gradients)) for rule in strategy.jobs.values()]
        lines.append(_line("evaluations", gradients, evaluator_of(own).why_padded))
    return list(dict.fromkeys(lines))


def _why_padded(rule: LocalSGD, gradients: Gradients) -> str:
    if rule._private is not None:
        return "they need the gradient of each example"
    if rule.has_own_loss:
        return f"{type(rule).__name__} has its own loss"
    if gradients.frozen is not None and gradients.frozen.in_training is not None:
        return "they keep the features of the frozen backbone"
    return ""


def _line(subject: str, gradients: Gradients, why_padded: str) -> str:
    call = gradients.unpadded
    if call is None or why_padded:
        return f"{subject} compute the padded model, because {why_padded}"
    if call.layers is None:
        return f"{subject} compute only logits with a label, but also the padding, because {gradients.why_padded}"
    parts, exception = ["only real tokens"], ""
    if call.is_causal and subject == "steps" and call.has_dropout:
        exception = "; they repeat shared prefixes, because the model draws random numbers, as dropout does"
    elif call.is_causal:
        parts.append("any shared prefix once")
    if call.vocabulary:
        parts.append("only logits with a label")
    return f"{subject} compute {', '.join(parts)}{exception}"
