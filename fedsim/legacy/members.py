"""Gives today's classes and functions their old arguments, methods and attributes."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from importlib import import_module
from numbers import Real
from types import ModuleType
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.legacy.aliases import OldMember, count_arguments
from fedsim.legacy.frames import unseen
from fedsim.legacy.table import ARGUMENTS, MEMBERS, POSITIONS, ROUND_STATE, warn

Function = Callable[..., Any]


def extend(module: ModuleType) -> None:
    """Add the old names to the classes and functions of a module that has just been imported."""
    for path in PATHS.get(module.__name__, ()):
        owner: Any = module
        *classes, name = f"fedsim.{path}".removeprefix(f"{module.__name__}.").split(".")
        for each in classes:
            owner = getattr(owner, each)
        value = getattr(owner, name)
        if path in ARGUMENTS.keys() - {"local_rules.SAM"} or path in POSITIONS:  # SAM: see _extend_rules
            if isinstance(value, type):
                value.__init__ = _with_old_arguments(_constructor_of(value), path)  # type: ignore[misc]
            else:
                setattr(owner, name, _with_old_arguments(value, path))
        for old, new in MEMBERS.get(path, {}).items():
            setattr(value, old, OldMember(old, new))
        if path in BASES:
            _watch_subclasses(value, path)
        if path in SPECIAL:
            SPECIAL[path](value)


# ---- arguments -----------------------------------------------------------------------------------


def _constructor_of(cls: Any) -> Function:
    """Return the ``__init__`` of a class. An inherited one is found at each call, since a mixin may come before it."""

    @functools.wraps(cls.__init__)
    def inherited(self: Any, *args: Any, **kwargs: Any) -> None:
        with unseen:
            super(cls, self).__init__(*args, **kwargs)

    return vars(cls).get("__init__", inherited)  # type: ignore[no-any-return]


def _with_old_arguments(function: Function, path: str, own_fields: tuple[str, ...] = ()) -> Function:
    """Return a function that also accepts the old arguments of ``path``, and calls ``function`` with today's.

    Args:
        function: a function, a method or a constructor.
        path: its key in ``ARGUMENTS`` and ``POSITIONS``.
        own_fields: the arguments that a subclass has added, which came after all others and keep their meaning.
    """
    renamed = {old: new for old, new in ARGUMENTS.get(path, {}).items() if old not in own_fields}
    keywords = {old.partition("=")[0] for old in renamed}
    position, old_order = POSITIONS.get(path, (10**9, ""))
    position += function.__name__ == "__init__"  # self
    title = path.rpartition(".")[2]

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if len(args) > position and isinstance(args[position], Real):
            names = [*old_order.split(), *own_fields]
            if len(args) - position <= len(names):
                warn(f"{title}(..., {', '.join(names[: len(args) - position])}) in this order", "keyword arguments")
                args, kwargs = args[:position], dict(**dict(zip(names, args[position:], strict=False)), **kwargs)
        if path == "strategies.fedbuff.FedBuff" and len(args) > 3 and args[3] == "equal":
            warn("FedBuff(weighting='equal')", "weighting='uniform'")
            args = (*args[:3], "uniform", *args[4:])
        if path == "aggregation.mean_direction" and len(args) < 2:
            kwargs.setdefault("weighting", "uniform")
        if not keywords.isdisjoint(kwargs):
            kwargs = _todays_keywords(kwargs, renamed, title, args[0] if args else None)
        with unseen:
            return function(*args, **kwargs)

    return call


def _todays_keywords(given: dict[str, Any], renamed: Mapping[str, str], title: str, first: Any) -> dict[str, Any]:
    """Return keyword arguments under today's names; ``first`` is the first positional argument, such as ``self``.

    Raises:
        ConfigError: if an argument is given under both names.
    """
    found, round = dict(given), {}
    for old, value in given.items():
        if isinstance(value, str) and f"{old}={value}" in renamed:
            found[old] = renamed[f"{old}={value}"].partition("=")[2]
            warn(f"{title}({old}={value!r})", f"{old}={found[old]!r}", 3)
        # A subclass may have a setting of this name, which replace() must change.
        if old not in renamed or (title == "replace" and old in vars(first)):
            continue
        del found[old]
        new, _, inner = renamed[old].partition(".")
        if new.startswith("not "):
            new, value = new.removeprefix("not "), not value
            advice = f"{new}={value}"
        else:
            advice = {"round": f"round=Round({inner}=)", "schedule": "schedule=ExponentialDecay()"}.get(new, f"{new}=")
        warn(f"{title}({old}=)", advice, 3)
        if given.get(new) is not None:
            raise ConfigError(f"{old}={given[old]}: is the old name of {renamed[old]}; give {new} alone")
        if new == "round":
            round[inner] = value
        elif new == "schedule":
            optimizers = import_module("fedsim.optimizers")
            found[new] = optimizers.Schedule() if value == 1 else optimizers.ExponentialDecay(value)
        else:
            found[new] = value
    if round:
        if round.get("sampling") == first.default_sampling:
            del round["sampling"]  # so that the run has the same settings as one that leaves it out
        found["round"] = import_module("fedsim.strategy").Round(**round)
    return found


# ---- subclasses of users -------------------------------------------------------------------------


def _watch_subclasses(base: Any, path: str) -> None:
    """Adapt each subclass of ``base`` that a user defines, after the hook that ``base`` has."""
    own = vars(base).get("__init_subclass__")

    def init_subclass(cls: type, /, **options: Any) -> None:
        with unseen:
            (super(base, cls).__init_subclass__ if own is None else own.__get__(None, cls))(**options)
        if cls.__module__.partition(".")[0] != "fedsim":
            from fedsim.legacy.subclasses import adapt

            adapt(cls, base, path)

    if own is not None:
        functools.update_wrapper(init_subclass, own.__func__)
    base.__init_subclass__ = classmethod(init_subclass)


# ---- single cases --------------------------------------------------------------------------------


def _extend_rules(base: Any) -> None:
    """Give the old arguments to all dataclasses that derive from ``LocalSGD``, and add ``refuse_own``."""

    # @dataclass writes the constructor after `__init_subclass__`, so this waits until the first object is created.
    def new(cls: Any, *args: Any, **kwargs: Any) -> Any:
        for each in cls.__mro__[: cls.__mro__.index(base)]:
            constructor = vars(each).get("__init__")
            if constructor and "__dataclass_params__" in vars(each) and not hasattr(constructor, "__wrapped__"):
                fields = each.__dataclass_fields__.keys() - base.__dataclass_fields__.keys()
                own = tuple(name for name in inspect.signature(constructor).parameters if name in fields)
                each.__init__ = _with_old_arguments(constructor, "client.LocalSGD", own)
        create = super(base, cls).__new__  # a class that the user mixes in may have one
        with unseen:
            return create(cls) if create is object.__new__ else create(cls, *args, **kwargs)

    def refuse_own(self: Any, *settings: str) -> None:
        warn("LocalSGD.refuse_own", "require_zero")
        self.require_zero(*settings, because="this method does not use it")

    base.__new__, base.__signature__, base.refuse_own = staticmethod(new), _ConstructorSignature(), refuse_own


class _ConstructorSignature:
    """The signature of a class's ``__init__``. Without it, ``inspect.signature`` would return that of ``__new__``."""

    def __get__(self, instance: Any, owner: Any) -> inspect.Signature:
        signature = inspect.signature(owner.__init__)
        return signature.replace(parameters=list(signature.parameters.values())[1:])


def _extend_round(cls: Any) -> None:
    def missing(self: Any, name: str) -> Any:
        if name not in ROUND_STATE:
            with unseen:
                raise AttributeError(f"'Round' object has no attribute '{name}'")
        if name in ("number", "chance") and "_state" not in vars(self):  # its rounds may be those of a Synchronous
            raise AttributeError(f"Round.{name}: use draws and selection_probability of the Synchronous strategy")
        warn(f"Round.{name}", "fedsim.Synchronous")
        return getattr(import_module("fedsim.retired.rounds").OldRound.of(self), name)

    cls.__getattr__ = missing


def _extend_sam(cls: Any) -> None:
    def of(local: Any, rho: float) -> Any:
        warn("SAM.of", "SAM(rho=)")
        return import_module("fedsim.strategies._retired").with_ascent(local, rho)

    cls.of = staticmethod(of)


def _extend_app(cls: Any) -> None:
    """Let the class of a Flower app take ``run_config``, its last argument."""
    constructor, settings, count = cls.__init__, cls.settings, count_arguments(cls.__init__) or 0

    @functools.wraps(constructor)
    def construct(self: Any, *args: Any, run_config: Any = None, **kwargs: Any) -> None:
        if len(args) == count:
            args, run_config = args[:-1], args[-1]
        with unseen:
            constructor(self, *args, **kwargs)
        if run_config is not None:
            warn(f"{cls.__name__}(run_config=)", "FlowerApp(app, run_config=)")
            self._run_config = run_config

    @functools.wraps(settings)
    def with_own(self: Any, run_config: Any) -> Any:
        with unseen:
            return settings(self, run_config or getattr(self, "_run_config", run_config))

    cls.__init__, cls.settings = construct, with_own


def _reading_switch(name: str) -> property:
    """Return a property that is true while a problem has a reading of ``old_data.readings``."""

    def is_on(self: Any) -> bool:
        return type(self._reading).__name__ == name

    def switch(self: Any, wanted: bool) -> None:
        if wanted or is_on(self):
            self._reading = getattr(import_module("fedsim.legacy.old_data.readings"), name if wanted else "Reading")()

    return property(is_on, switch)


def _extend_labelled(cls: Any) -> None:
    cls.reads_as_0_2, cls.splits_as_0_3 = _reading_switch("TablesOf02"), _reading_switch("SplitsOf03")


def _extend_strategy(cls: Any) -> None:
    def time_in_place_of_rounds(self: Any, fed: Any) -> Any:
        return import_module("fedsim.strategy.base").suggested_time_limit(fed)

    cls._time_in_place_of_rounds = time_in_place_of_rounds  # users' copies of AFA and FedCompass up to 0.7.0 call it


def _extend_fedcompass(cls: Any) -> None:
    """Add the attribute ``server_lr``, which stored hashes cover, and the defaults that the class had up to 0.7.0.

    ``server_lr`` cannot be another name of ``alpha``: a subclass may change either without the other.
    """
    from fedsim.core.arguments import Calls, accept  # it imports torch

    constructor = cls.__init__.__wrapped__  # the wrapper for old arguments must stay outside, as it names its caller

    @functools.wraps(constructor)
    def construct(self: Any, *args: Any, **kwargs: Any) -> None:
        with unseen:
            constructor(self, *args, **kwargs)
        if not hasattr(self, "server_lr"):  # a subclass may have its own
            self.server_lr = self.alpha
            accept(self, ["server_lr"], Calls.of(self))

    cls.__init__ = _with_old_arguments(construct, "strategies.fedcompass.FedCompass")
    cls.staleness_at = "arrival"  # old checkpoints get these from the constructor
    cls.late_updates = "all"


SPECIAL: dict[str, Callable[[Any], None]] = {
    "strategies.fedcompass.FedCompass": _extend_fedcompass,
    "client.LocalSGD": _extend_rules,
    "communication.privacy.Accountant": lambda cls: setattr(cls, "neighbours", "zero_out"),
    "flower.simulated.App": _extend_app,
    "flower.simulated.AppFolder": _extend_app,
    "local_rules.SAM": _extend_sam,
    "problems.labelled.LabelledProblem": _extend_labelled,
    "strategy.Round": _extend_round,
    "strategy.Strategy": _extend_strategy,
}
"""Changes that no row of the table can describe, by class."""

BASES = (
    "client.LocalSGD", "devices.Faults", "devices.availability.Availability", "devices.compute.Compute",
    "devices.network.Network", "problems.Problem", "strategy.Strategy", "strategy.Synchronous", "topology.Topology",
    "aggregation.Mean", "aggregation.PlainStep", "communication.attacks.Attack", "communication.privacy.Privacy",
    "communication.compression.Compression", "data.partitions.Partition", "devices.Costs", "devices.Edges",
    "devices.System", "optimizers.Optimizer", "optimizers.Schedule", "simulation.selection.Selection", "strategy.Round",
)  # fmt: skip
"""The classes from which users derive their own."""


def _paths_by_module() -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for path in sorted({*ARGUMENTS, *POSITIONS, *MEMBERS, *SPECIAL, *BASES}):
        modules = []
        for word in path.split(".")[:-1]:
            if word[0].isupper():  # a class
                break
            modules.append(word)
        found.setdefault(".".join(["fedsim", *modules]), []).append(path)
    return found


PATHS = _paths_by_module()
"""The classes and functions to extend, by module."""
