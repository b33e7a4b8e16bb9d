"""Opens the database in which Optuna's sweeper keeps the trials of a search."""

from __future__ import annotations

import re

from fedsim.core.errors import ConfigError, error_text


def stored_trials(url: str, study: str | None) -> int:
    """Create the tables of a database if it lacks them, and return how many trials it has of a study.

    Raises:
        ConfigError: if the database cannot be used.
    """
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
        return 0 if study is None else int(storage.get_n_trials(storage.get_study_id_from_name(study)))
    except KeyError:  # a new study
        return 0
    finally:
        storage.remove_session()
        storage.engine.dispose()
