"""Rejects a module whose trained tensors cannot be parts of one flat vector: they overlap, or differ in their dtype."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from fedsim.core.errors import ConfigError


class _Span(NamedTuple):
    """A tensor, with the address of its first byte and the address after its last one."""

    start: int
    end: int
    name: str
    tensor: Tensor


def check_overlaps(module: nn.Module) -> None:
    """Reject a trained parameter that shares elements with another parameter or a saved buffer.

    Copies of a module, and the flat vector, keep only the ties of one object with several names.
    """
    earlier: list[_Span] = []
    for span in sorted(_spans(module), key=lambda each: each.start):
        earlier = [each for each in earlier if each.end > span.start]
        for other in earlier:
            is_trained = span.tensor.requires_grad or other.tensor.requires_grad
            if is_trained and span.tensor.device == other.tensor.device and _share_bytes(other, span):
                raise ConfigError(
                    f"model: {other.name} and {span.name} share their memory, but would be trained apart; "
                    f"{_how_to_tie(other.tensor, span.tensor)}. If they are not meant to be tied, give one a clone()"
                )
        earlier.append(span)


def _spans(module: nn.Module) -> Iterator[_Span]:
    """Yield each parameter and each buffer of the ``state_dict`` that has values in memory, once."""
    tensors: dict[int, tuple[str, Tensor]] = {id(each): (name, each) for name, each in module.named_parameters()}
    for prefix, layer in module.named_modules():
        for key, each in layer._buffers.items():
            if each is not None and key not in layer._non_persistent_buffers_set:
                tensors.setdefault(id(each), (f"{prefix}.{key}".removeprefix("."), each))
    for name, each in tensors.values():
        if is_lazy(each) or each.layout is not torch.strided or not each.numel() or not each.data_ptr():
            continue
        last = sum((size - 1) * stride for size, stride in zip(each.shape, each.stride(), strict=True))
        yield _Span(each.data_ptr(), each.data_ptr() + (last + 1) * each.element_size(), name, each)


def _share_bytes(first: _Span, second: _Span) -> bool:
    """Return whether tensors with intersecting spans have a common byte. Two blocks of a matrix's columns have none."""
    if first.start == second.start:
        return True
    marks = torch.zeros(max(first.end, second.end) - first.start, dtype=torch.bool, device="cpu")

    def marks_of(span: _Span) -> Tensor:
        size = span.tensor.element_size()
        strides = [each * size for each in span.tensor.stride()]
        return marks.as_strided((*span.tensor.shape, size), (*strides, 1), span.start - first.start)

    marks_of(first).fill_(True)
    return bool(marks_of(second).any())


def _how_to_tie(one: Tensor, other: Tensor) -> str:
    if not (isinstance(one, nn.Parameter) and isinstance(other, nn.Parameter)):
        return "remove the buffer, and use the parameter's detach() in forward"
    if (one.data_ptr(), one.shape, one.stride()) != (other.data_ptr(), other.shape, other.stride()):
        return "to tie them, keep one parameter and use its view in forward, as in F.linear(x, a.weight.t())"
    if one.requires_grad and other.requires_grad:
        return "to tie them, assign the parameter itself, as in b.weight = a.weight"
    return "to tie them, assign the trained parameter itself, as in b.weight = a.weight, or use its detach() in forward"


def check_dtypes(module: nn.Module, changed_buffers: Collection[str] = ()) -> None:
    """Reject trained parameters and running statistics unless all are real numbers of one dtype."""
    tensors: dict[str, Tensor] = {name: each for name, each in module.named_parameters() if each.requires_grad}
    tensors |= {name: each for name in changed_buffers if (each := module.get_buffer(name)).is_floating_point()}
    first_names: dict[str, str] = {}
    for name, each in tensors.items():
        if each.is_complex():
            raise ConfigError(
                f"model: {name} is complex, but only real numbers can be trained; make the parameter of "
                "torch.view_as_real(values), and use its torch.view_as_complex in forward"
            )
        first_names.setdefault(str(each.dtype).removeprefix("torch."), name)
    if len(first_names) > 1:
        found = " and ".join(f"{name} is {dtype}" for dtype, name in first_names.items())
        remedy = "call model.float()"
        if "float64" in first_names:
            remedy += " or model.double()"
        else:
            remedy += ", and for mixed precision set problem.precision=bfloat16"
        raise ConfigError(f"model: {found}, but trained parameters and running statistics need one dtype; {remedy}")
