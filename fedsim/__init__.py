"""fedsim: federated learning in virtual time, asynchronous, parallel and reproducible to the bit.

All public names are here, such as ``fedsim.simulate`` and ``fedsim.Strategy``. Each is imported from its module when it
is first used, because importing torch takes seconds, and commands such as ``fedsim --help`` do not need it.
"""

from __future__ import annotations

import sys

# `python -m fedsim` searches the current folder for modules first, and would import an untrusted typing.py from there.
if (
    sys.argv[:1] == ["-m"]
    and not sys.flags.safe_path
    and any(word.removeprefix("-m").partition(".")[0] == "fedsim" for word in sys.orig_argv)
):
    del sys.path[0]

from importlib import import_module
from typing import TYPE_CHECKING, Any

from fedsim.core import __version__ as __version__
from fedsim.legacy import imports as _old_names

_old_names.install()

if TYPE_CHECKING:
    from fedsim.aggregation import Adagrad as Adagrad
    from fedsim.aggregation import Adam as Adam
    from fedsim.aggregation import Mean as Mean
    from fedsim.aggregation import Momentum as Momentum
    from fedsim.aggregation import PlainStep as PlainStep
    from fedsim.aggregation import StalenessWeight as StalenessWeight
    from fedsim.aggregation import Yogi as Yogi
    from fedsim.aggregation import expected_task_seconds as expected_task_seconds
    from fedsim.aggregation import mean_direction as mean_direction
    from fedsim.aggregation import mean_steps as mean_steps
    from fedsim.aggregation import mean_update as mean_update
    from fedsim.aggregation import only_uniform as only_uniform
    from fedsim.aggregation import reply_weights as reply_weights
    from fedsim.client import Context as Context
    from fedsim.client import LocalSGD as LocalSGD
    from fedsim.client import TensorSpec as TensorSpec
    from fedsim.communication.compression import Compression as Compression
    from fedsim.communication.compression import Quantiser as Quantiser
    from fedsim.communication.compression import RandomK as RandomK
    from fedsim.communication.compression import TopK as TopK
    from fedsim.communication.privacy import Accountant as Accountant
    from fedsim.communication.privacy import GaussianNoise as GaussianNoise
    from fedsim.core.checks import check_bool as check_bool
    from fedsim.core.checks import check_choice as check_choice
    from fedsim.core.checks import check_int as check_int
    from fedsim.core.checks import check_number as check_number
    from fedsim.core.checks import check_optional_int as check_optional_int
    from fedsim.core.checks import check_optional_number as check_optional_number
    from fedsim.core.checks import check_optional_seconds as check_optional_seconds
    from fedsim.core.errors import ConfigError as ConfigError
    from fedsim.core.errors import FedsimError as FedsimError
    from fedsim.core.errors import SimulationError as SimulationError
    from fedsim.core.event_queue import whole_periods as whole_periods
    from fedsim.core.randomness import Draw as Draw
    from fedsim.core.vectors import Layout as Layout
    from fedsim.core.vectors import mean as mean
    from fedsim.core.vectors import weighted_sum as weighted_sum
    from fedsim.data.dataset import Dataset as Dataset
    from fedsim.data.hashing import content_sha256 as content_sha256
    from fedsim.devices import System as System
    from fedsim.federation import SERVER as SERVER
    from fedsim.federation import Federation as Federation
    from fedsim.federation import Reply as Reply
    from fedsim.federation import Task as Task
    from fedsim.federation import Timer as Timer
    from fedsim.local_rules import SAM as SAM
    from fedsim.problems import Problem as Problem
    from fedsim.problems import ScheduleOnly as ScheduleOnly
    from fedsim.problems import objective_weights as objective_weights
    from fedsim.problems.classification import Classification as Classification
    from fedsim.problems.classification import Regression as Regression
    from fedsim.problems.convex import LeastSquares as LeastSquares
    from fedsim.problems.convex import LogisticRegression as LogisticRegression
    from fedsim.problems.convex import Quadratic as Quadratic
    from fedsim.runs import Run as Run
    from fedsim.runs import load as load
    from fedsim.runs.checkpoint import CheckpointSchedule as CheckpointSchedule
    from fedsim.runs.simulate import simulate as simulate
    from fedsim.runs.tracking import Tracker as Tracker
    from fedsim.simulation import Stop as Stop
    from fedsim.strategy import Asynchronous as Asynchronous
    from fedsim.strategy import Peers as Peers
    from fedsim.strategy import Round as Round
    from fedsim.strategy import Strategy as Strategy
    from fedsim.strategy import Synchronous as Synchronous
    from fedsim.topology import Ring as Ring
    from fedsim.topology import Topology as Topology

# The same names as above: type checkers need the imports, and ``__getattr__`` needs this table.
_NAMES_BY_MODULE = {
    "fedsim.aggregation": "Adagrad Adam Mean Momentum PlainStep StalenessWeight Yogi expected_task_seconds "
    "mean_direction mean_steps mean_update only_uniform reply_weights",
    "fedsim.client": "Context LocalSGD TensorSpec",
    "fedsim.communication.compression": "Compression Quantiser RandomK TopK",
    "fedsim.communication.privacy": "Accountant GaussianNoise",
    "fedsim.core.randomness": "Draw",
    "fedsim.core.checks": "ConfigError FedsimError SimulationError check_bool check_choice check_int check_number "
    "check_optional_int check_optional_number check_optional_seconds",
    "fedsim.core.event_queue": "whole_periods",
    "fedsim.core.vectors": "Layout mean weighted_sum",
    "fedsim.data.dataset": "Dataset",
    "fedsim.data.arrays": "content_sha256",
    "fedsim.devices": "System",
    "fedsim.federation": "Federation Reply SERVER Task Timer",
    "fedsim.local_rules": "SAM",
    "fedsim.problems": "Problem ScheduleOnly objective_weights",
    "fedsim.problems.classification": "Classification Regression",
    "fedsim.problems.convex": "LeastSquares LogisticRegression Quadratic",
    "fedsim.runs": "Run load",
    "fedsim.runs.checkpoint": "CheckpointSchedule",
    "fedsim.runs.simulate": "simulate",
    "fedsim.runs.tracking": "Tracker",
    "fedsim.simulation": "Stop",
    "fedsim.strategy": "Asynchronous Peers Round Strategy Synchronous",
    "fedsim.topology": "Ring Topology",
}
_MODULE_OF = {name: module for module, names in _NAMES_BY_MODULE.items() for name in names.split()}

__all__ = sorted([*_MODULE_OF, "__version__"])


def __getattr__(name: str) -> Any:
    """Import a public name from its module. Python calls this for names that are not defined above."""
    if name not in _MODULE_OF:
        return _old_names.old_name("fedsim", name)
    return getattr(import_module(_MODULE_OF[name]), name)


def __dir__() -> list[str]:
    """Return the public names, for ``dir(fedsim)`` and tab completion."""
    return sorted(__all__)
