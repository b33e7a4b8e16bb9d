"""Turns the methods of a study into the configurations of runs, and checks them before the first one starts."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import Composer, choice_names, resolved
from fedsim.core.errors import ConfigError
from fedsim.plots.names import METHOD_NAMES
from fedsim.runs import print_warning
from fedsim.runs.limits import LIMITS
from fedsim.runs.monitoring.progress import LiveProgress
from fedsim.strategy import Reference
from fedsim.studies.file import Method, Study
from fedsim.studies.metric import check_metric
from fedsim.studies.references import OF_CLIENT_MODELS, ONE_EPOCH, is_of_federations, without_federation
from fedsim.studies.trust import WaryComposer
from fedsim.studies.values import value_text
from fedsim.sweeps.checks import MemberChecks
from fedsim.sweeps.members import data_key
from fedsim.sweeps.naming import member_key
from fedsim.sweeps.shared_settings import Fitted, fit, key_of


class PlannedRun(NamedTuple):
    """One run of a study.

    Attributes:
        name: name of its folder. It ends with a hash of the settings, so that a changed study never finds other runs.
        overrides: its settings in Hydra's grammar.
        config: the configuration as plain values.
        choices: the name of the choice in each group.
    """

    name: str
    overrides: Sequence[str]
    config: dict[str, Any]
    choices: dict[str, str]


class Plan:
    """The runs that a study may need. The constructor checks all of them.

    Args:
        study: the study.
        hydra_overrides: settings of Hydra from the command line, such as its search path.
        trust: allow code that is not part of fedsim.
        rerun: replace runs that exist.

    Raises:
        ConfigError: naming the method and the setting.
    """

    def __init__(self, study: Study, hydra_overrides: Sequence[str], trust: bool, rerun: bool) -> None:
        self.study, self._rerun = study, rerun
        self.has_workers = False
        """Whether some runs train in worker processes."""
        self._search_path = [each for each in hydra_overrides if each.startswith("hydra.searchpath")]
        self._composer = Composer() if trust else WaryComposer()
        self._fitted: dict[tuple[str, str], Fitted] = {}
        """The overrides that a run uses and those that it leaves out, by label and values of the grid."""
        self._metrics: dict[str, dict[str, float]] = {}
        """The metrics of the initial model, by :func:`data_key`."""
        self._checks = MemberChecks()
        self.warnings: list[str] = []
        """Doubts about the methods, which also belong on the page of the report."""
        self.printed: list[str] = []
        """The warnings that the constructor has printed, for the report."""
        points = [(method, point) for method in study.methods for point in method.points]
        with LiveProgress("study") as progress:
            for method, point in progress.show_each(points, "checking"):
                with method.named_in_errors():
                    self._fitted[method.label, repr(point)] = self._fit(method, point)
                    self._check(method, point)
        self._checks.forget_data()
        self._check_shared()

    def runs(self, method: Method, point: Mapping[str, Any], seeds: Sequence[int]) -> list[PlannedRun]:
        """Return a run for each seed, given a method and one combination of its grid."""
        runs = []
        for seed in seeds:
            given = [*self._fitted[method.label, repr(point)].kept, f"seed={seed}"]
            composed = self._composer(given)
            config, choices = resolved(composed), choice_names(composed.hydra)
            words = [choices.get("strategy", "run"), *(f"{key.rpartition('.')[2]}-{point[key]}" for key in point)]
            readable = re.sub(r"[^\w.-]+", "-", "_".join(words), flags=re.ASCII)[:100]
            digest = hashlib.sha256(repr(member_key(config, choices)).encode()).hexdigest()[:10]
            overrides = [each for each in given if each not in self._search_path]
            runs.append(PlannedRun(f"{readable}_seed{seed}_{digest}", overrides, config, choices))
        return runs

    def _fit(self, method: Method, point: Mapping[str, Any]) -> Fitted:
        """Return the overrides of a run, without its seed and without the shared settings that it has no use for."""
        own = {**(ONE_EPOCH if method.epochs else {}), **method.settings, **point}
        own |= {"rounds": method.epochs} if method.epochs else self.study.budget
        skipped = {*own, *(OF_CLIENT_MODELS if own.get("strategy") == "centralized" else ())}
        shared = {
            key: value
            for key, value in self.study.settings.items()
            if key not in skipped and not (method.epochs and is_of_federations(key))
        }
        no_limits = dict.fromkeys(LIMITS)  # an experiment may bring any of them
        settings = {**no_limits, **shared, **own, "overwrite": self._rerun}
        overrides = [*self._search_path, *(f"{key}={value_text(value)}" for key, value in settings.items())]
        if method.epochs and "experiment" in settings:
            overrides += without_federation(settings, self._composer, self._search_path)
        return fit(overrides, self._composer, may_drop={key_of(key) for key in shared}.__contains__)

    def _check_shared(self) -> None:
        """Reject a shared setting that no method can use, and name the methods that leave one out."""
        for key, value in self.study.settings.items():
            override = f"{key}={value_text(value)}"
            errors = {label: fitted.dropped.get(override) for (label, _), fitted in self._fitted.items()}
            errors = {label: error for label, error in errors.items() if error is not None}
            if any(override in fitted.kept for fitted in self._fitted.values()):
                if errors:
                    self._warn_now(f"{override}: is left out for {', '.join(errors)}, where it has no effect")
            elif errors:
                raise ConfigError(str(next(iter(errors.values()))))
            else:
                self._warn_now(f"{override}: has no effect, because every method has its own value; leave it out")

    def _warn_now(self, line: str) -> None:
        self.printed.append(line)
        print_warning(line)

    def _check(self, method: Method, point: Mapping[str, Any]) -> None:
        is_tuned = len(method.points) > 1
        (run,) = self.runs(method, point, (self.study.tuning_seeds if is_tuned else self.study.seeds)[:1])
        assembly = Assembly({**run.config, "out": None}, run.choices)
        is_reference = isinstance(assembly.strategy, Reference)
        if is_reference and not method.epochs:
            raise ConfigError("is a reference line, which has a budget of its own; add epochs: 20 or similar")
        if method.epochs and not is_reference:
            raise ConfigError(f"epochs={method.epochs}: is for centralized and local; did you mean local.epochs?")
        self.has_workers |= run.choices["pool"] != "inline"
        if not assembly.eval_every:
            raise ConfigError("eval_every=0: a study needs evaluations; take 1 or more")
        key = data_key(assembly)
        if key not in self._metrics:
            problem = self._checks.problem_of(assembly)
            self._metrics[key] = problem.evaluate(problem.initial())
        check_metric(self.study, assembly, self._metrics[key], is_tuned)
        self._checks.check(assembly)
        if point == method.points[0]:
            self._check_label(method, run.choices["strategy"])

    def _check_label(self, method: Method, strategy: str) -> None:
        """Warn of a method that has the name of a strategy, but does not choose it."""
        if "strategy" in (*method.settings, *method.grid):
            return
        for choice, name in METHOD_NAMES.items():
            if method.label.lower() in (choice, name.lower()) and choice != strategy:
                self.warnings.append(
                    f"{method.label}: runs strategy={strategy}, because a label chooses nothing; add strategy: {choice}"
                )
