"""Opens the database in which Optuna's sweeper keeps the trials of a search."""

from __future__ import annotations

import contextlib
import re
from typing import TYPE_CHECKING

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import Composer
from fedsim.core.errors import ConfigError, FedsimError, error_text
from fedsim.runs.trust import foreign_code
from fedsim.sweeps.one_run.inputs import Inputs
from fedsim.sweeps.one_run.members import Objective

if TYPE_CHECKING:
    from optuna import Study
    from optuna.trial import FrozenTrial

_OBJECTIVE = "fedsim_objective"
"""The attribute of a stored study that names what its trials have measured."""


def open_study(url: str, name: str | None, objective: Objective) -> int:
    """Create a study in a database if it is new, store its objective, and return how many trials it has.

    Raises:
        ConfigError: if the database cannot be used, or the study has trials of another objective.
    """
    from optuna import create_study
    from optuna.storages import RDBStorage

    try:
        # Optuna 2 writes the version of new tables without a commit, so SQLAlchemy 2 would discard it.
        storage = RDBStorage(url, engine_kwargs={"isolation_level": "AUTOCOMMIT"})
    except Exception as error:  # each database has errors of its own
        shown = re.sub(r"(://[^:/@]*):.*@", r"\1:***@", url)
        raise ConfigError(
            f"hydra.sweeper.storage={shown}: cannot be opened ({error_text(error)}); give a URL such as "
            "sqlite:///trials.db"
        ) from None
    try:
        if name is None:
            return 0
        study = create_study(storage, study_name=name, load_if_exists=True)
        if other := _other_objective(study, objective):
            raise ConfigError(
                f"hydra.sweeper.study_name={name}: its stored trials were compared by {other}, not by {objective}; "
                "give another name"
            )
        study.set_user_attr(_OBJECTIVE, str(objective))
        return len(study.trials)
    finally:
        storage.remove_session()
        storage.engine.dispose()


def _other_objective(study: Study, objective: Objective) -> str | None:
    """Return the name of another objective by which a study has results; None if it shows no other one."""
    measured = [trial for trial in study.trials if trial.values]
    if not measured:
        return None
    if study.direction.name != "MINIMIZE":
        return "a value to maximize"
    if _OBJECTIVE in study.user_attrs:
        found = [study.user_attrs[_OBJECTIVE]]
    elif objective.target is not None and any(trial.values[0] < 0 for trial in measured):
        return "a metric"
    else:
        commands = {repr(trial.user_attrs): trial for trial in measured}  # Hydra stores the fixed overrides there
        found = [str(_objective_of(trial, objective)) for trial in commands.values()]
    return next((each for each in found if each != str(objective)), None)


def _objective_of(trial: FrozenTrial, present: Objective) -> Objective:
    """Return the objective that follows from a trial's overrides. What they do not show is as in ``present``."""
    words = [f"{key}={value}" for key, value in (trial.params | trial.user_attrs).items()]
    plain, composer = [each for each in words if "_target_" not in each], Composer()  # composing imports classes
    with contextlib.suppress(FedsimError):  # the files that it names may be gone
        limits = composer.settings([each for each in plain if each.startswith(("target=", "experiment="))])
        present = present._replace(target=limits.values["target"])
        run = composer.settings(plain)
        if plain == words and not foreign_code(run.values):  # a database must not run code
            execution = {group: limits.values[group] for group in ("pool", "checkpoint", "tracker")}
            assembly = Assembly({**run.values, **execution, "out": None}, run.choices)
            return Objective.of(assembly, Inputs().problem_of(assembly))
    return present
