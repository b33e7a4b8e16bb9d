"""The names of methods as papers write them, such as SCAFFOLD-M for ``strategy=scaffold_m``."""

from __future__ import annotations

import re
from collections.abc import Sequence

from fedsim.core.records.method_names import METHOD_NAMES
from fedsim.runs import Run
from fedsim.runs.choice_names import choice_of
from fedsim.runs.grouping.cases import value_name
from fedsim.runs.grouping.group_list import ListedRun, labels_of
from fedsim.runs.grouping.labels import own_mark, strategy_name

# Runs from Python have the name of their class, such as AfaCd, in lower case.
_CHOICES = {choice.replace("_", ""): choice for choice in METHOD_NAMES}


def method_name(strategy: str) -> str:
    """Return the name that papers use for a strategy of fedsim; other names are returned unchanged."""
    return METHOD_NAMES.get(_CHOICES.get(strategy, strategy), strategy)


def method_of(run: Run) -> str:
    """Return the choice of a run's strategy, which is the same for runs from Python and from the command line.

    A strategy that the user has only renamed counts as its class.
    """
    name = strategy_name(run)
    for each in (name, _class_name(run).lower()):
        if each in METHOD_NAMES or each in _CHOICES:
            return _CHOICES.get(each, each)
    is_class = name == _class_name(run).lower()  # such as ScaffoldMomentum, which is scaffold_m
    return (is_class and choice_of("strategy", str(run.setting("strategy._target_")))) or name


def shown_label(label: str, runs: Sequence[Run]) -> str:
    """Return :func:`method_label` with names in place of a graph and of a study's varied value."""
    start, equals, value = label.rpartition("=")
    if equals and isinstance(runs[0], ListedRun) and label != runs[0].method:
        label = f"{start}={labels_of([runs]).get(value, value)}"
    return method_label(with_graph_name(label), runs)


def with_graph_name(label: str) -> str:
    """Return the label of a group with the name of its graph, such as ``topology=Watts-Strogatz``."""
    return re.sub(r"(?<=\btopology=)\w+", lambda found: value_name("topology", found[0], {}), label)


def method_label(label: str, runs: Sequence[Run]) -> str:
    """Return the label of a group for a paper: ``fedbuff, buffer_size=5`` becomes ``FedBuff, buffer_size=5``."""
    for key, text in labels_of([runs]).items():
        label = label.replace(f", {key}=", f", {text}=")
    name, comma, settings = label.partition(", ")
    mark = own_mark(runs[0])
    name = name.removesuffix(mark)
    if not name or name != strategy_name(runs[0]):
        return label
    # A user's strategy may have the name of one of fedsim's.
    is_own = not str(runs[0].setting("strategy._target_")).startswith("fedsim.")
    class_name = _class_name(runs[0])
    proper = name if is_own else method_name(method_of(runs[0]) if name == class_name.lower() else name)
    return (class_name if proper == name == class_name.lower() else proper) + mark + comma + settings


def _class_name(run: Run) -> str:
    return str(run.manifest.get("method") or run.setting("strategy._target_")).rpartition(".")[2]
