"""Messages for calls of :func:`fedsim.simulate` that have the form of a command line, or another library's names."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection, Mapping
from typing import Any, ParamSpec, TypeVar

from fedsim.core.checks import similar_name
from fedsim.core.messages.usual_names import python_hint
from fedsim.runs.limits import LIMITS
from fedsim.strategy import Strategy

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


def with_keyword_hints(simulate: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    """Add the right form to the TypeError for an unknown keyword. ``**more`` would hide typos from type checkers."""
    parameters = inspect.signature(simulate).parameters

    @functools.wraps(simulate)
    def call(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
        for name in kwargs:
            if name not in parameters:
                strategy = args[0] if args else kwargs.get("strategy")
                hint = _keyword_hint(name, kwargs[name], parameters)
                if isinstance(strategy, str):
                    hint = f"write {_as_sweep(strategy, kwargs)}, or pass objects: a Strategy, stop=fedsim.Stop(...)"
                raise TypeError(f"simulate() got an unexpected keyword argument {name!r}; {hint}")
        return simulate(*args, **kwargs)

    return call


def _keyword_hint(name: str, value: Any, parameters: Collection[str]) -> str:
    if name == "target":  # it is no limit by itself
        return f"write stop=fedsim.Stop(rounds=100, target={value!r})"
    if name in LIMITS:
        return f"write stop=fedsim.Stop({name}={value!r})"
    if hint := python_hint(name, parameters):
        return hint
    if similar := similar_name(name, parameters, cutoff=0.75):
        return f"did you mean {similar}?"
    return "fedsim.sweep takes the settings of the command line"


def _as_sweep(strategy: str, keywords: Mapping[str, Any]) -> str:
    given = {"strategy": strategy, **keywords}
    texts = [f"{name}={value!r}" for name, value in given.items() if isinstance(value, (str, int, float))]
    if len(texts) < len(given):
        texts.append("...")
    return f"fedsim.sweep({', '.join(texts)})"


def not_a_strategy(given: Any) -> str:
    """Return the message for a name, a class or another object in the place of a strategy."""
    text = f"strategy={given!r}: must be a fedsim.Strategy object"
    if isinstance(given, str):
        return f"{text}; for a name, call {_as_sweep(given, {})}"
    if isinstance(given, type) and issubclass(given, Strategy):
        return f"{text}; write {given.__name__}()"
    return text
