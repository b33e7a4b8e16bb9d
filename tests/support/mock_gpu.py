"""Runs local rules as if their tensors were on a GPU. Unlike the device ``meta``, it has values, so whole runs work."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

GPU = torch.device("meta")
"""What tensors on the mock report as their device."""


def tensors_in(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, (list, tuple, dict)):
        for each in value.values() if isinstance(value, dict) else value:
            yield from tensors_in(each)


class MockGpu(TorchFunctionMode):
    """Tracks which tensors are on the GPU, and raises errors where CUDA does."""

    def __init__(self) -> None:
        super().__init__()
        self.held: dict[int, Tensor] = {}
        self.is_paused = False

    def put(self, value: Any) -> Any:
        self.held |= {id(each): each for each in tensors_in(value)}
        return value

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = dict(kwargs or {}), func.__name__
        if self.is_paused:
            return func(*args, **kwargs)
        on_gpu = any(id(each) in self.held for each in tensors_in([args, kwargs]))
        if func == Tensor.device.__get__:
            return GPU if on_gpu else func(*args)
        if name in ("to", "cpu"):
            places = [each for each in (*args[1:], *kwargs.values()) if isinstance(each, (Tensor, torch.device, str))]
            if places or name == "cpu":
                on_gpu = any(each is GPU or id(each) in self.held for each in places)
            on_cpu = ["cpu" if each is GPU else each for each in args]
            result = func(*on_cpu, **{key: "cpu" if each is GPU else each for key, each in kwargs.items()})
            result = result.view_as(result)  # another object, also if torch has returned its argument
        elif kwargs.get("device") is GPU:
            on_gpu, result = True, func(*args, **{**kwargs, "device": "cpu"})
        else:
            # Indices may be in main memory, as may single numbers and the source of a copy.
            operands = {"__getitem__": args[:1], "__setitem__": args[:1], "copy_": args[:1]}.get(name, [args, kwargs])
            if on_gpu and (name == "numpy" or any(id(x) not in self.held and x.ndim for x in tensors_in(operands))):
                raise RuntimeError(f"{name} mixes main memory and the GPU")
            result = func(*args, **kwargs)
        return self.put(result) if on_gpu else result


class ContextOnGpu:
    """A context, or its stepper, whose tensors are on the GPU, as are the results of its methods."""

    def __init__(self, context: Any, gpu: MockGpu) -> None:
        vars(self).update(_context=context, _gpu=gpu)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._context, name, value)

    def __getattr__(self, name: str) -> Any:
        if name in ("state", "message"):
            return getattr(self._context, name)
        value = self._unchecked(getattr, self._context, name)
        if name == "_stepper":
            return ContextOnGpu(value, self._gpu)
        if name == "batches":
            steps = value()
            return lambda: iter(lambda: self._unchecked(next, steps, self), self)  # self marks the end
        return (lambda *args, **kwargs: self._unchecked(value, *args, **kwargs)) if callable(value) else value

    def _unchecked(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._gpu.is_paused = True
        try:
            return self._gpu.put(function(*args, **kwargs))
        finally:
            self._gpu.is_paused = False


def on_gpu(run: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Return the method ``run`` of a local rule, changed to compute on the mock."""

    def run_on_gpu(rule: Any, context: Any) -> Any:
        if isinstance(context, ContextOnGpu):  # called by super()
            return run(rule, context)
        with MockGpu() as gpu:
            gpu.put([context.state, context.message])
            return run(rule, ContextOnGpu(context, gpu))

    return run_on_gpu
