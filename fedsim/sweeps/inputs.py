"""What a run is made of: its settings, and the content of the user's code, her data and the files that settings name.

:meth:`Inputs.changed` is the one rule by which studies, ``--redo`` and clusters decide whether a stored run is the run
that the present command would make. Paths, comments, and the versions of fedsim and its libraries do not count.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import ConfigError
from fedsim.legacy.old_runs.sweeps import Readings
from fedsim.problems import Problem
from fedsim.runs import Run
from fedsim.runs.parts import objects_of
from fedsim.runs.provenance.code.hashes import file_version
from fedsim.runs.provenance.code.imported_files import file_named
from fedsim.runs.provenance.identity import data_identity, identify, loads_other_data
from fedsim.runs.provenance.stored_files import CodeVersion, code_versions, rewritten_files
from fedsim.sweeps.members import DATA_KEYS, data_key, initial_entry
from fedsim.sweeps.shared_data import with_shared_data

__all__: list[str] = []

Config = Mapping[str, Any]
Choices = Mapping[str, str]

THE_DATA = "the data"


class Inputs:
    """The inputs of the runs of one command, as it has first read them. Equal data are loaded once.

    Args:
        readings: how new runs read their data.
    """

    def __init__(self, readings: Readings | None = None) -> None:
        self.readings = readings or Readings()
        self._identities: dict[str, dict[str, Any]] = {}
        self._data: dict[str, dict[str, Any]] = {}
        """Results of :func:`~fedsim.runs.provenance.identity.data_identity`, by :func:`data_key`."""
        self._latest: dict[tuple[str, int], Problem] = {}
        """The latest problem, by :func:`data_key` and seed. Others are not kept, because data may be large."""

    def problem_of(self, assembly: Assembly) -> Problem:
        """Return a problem with the data of a run, which other runs share."""
        key = data_key(assembly), assembly.seed
        if key not in self._latest:
            self.forget_data()
            with with_shared_data(assembly):
                assembly.prepare()
            self._latest[key] = assembly.problem
        return self._latest[key]

    def forget_data(self) -> None:
        """Free the memory of the latest data."""
        self._latest.clear()

    def data_of(self, assembly: Assembly) -> dict[str, Any]:
        """Check that the data of a run can be loaded, and return their identity."""
        key = data_key(assembly)
        if key not in self._data:
            self._data[key] = data_identity(self.problem_of(assembly))
        return self._data[key]

    def of(self, config: Config, choices: Choices) -> dict[str, Any]:
        """Return an identity with the hashes of the code, the files and the data that a run would use."""
        key = repr([[config[each] for each in DATA_KEYS], _without_numbers(config)])
        if key not in self._identities:
            data = self.data_of(self.assembly(config, choices))  # first, because this imports further modules
            assembly = self.assembly(config, choices)
            identity = identify(assembly.config, assembly.choices, objects_of(assembly)) | data
            with contextlib.suppress(ConfigError):  # the check of the run reports an unusable model
                identity |= initial_entry(assembly)
            self._identities[key] = identity
        return self._identities[key]

    def assembly(self, config: Config, choices: Choices) -> Assembly:
        """Return the parts of a new run."""
        assembly = Assembly({**config, "out": None}, choices)
        self.readings.choose(assembly, None)
        return assembly

    def changed(self, config: Config, choices: Choices, stored: Run) -> list[str]:
        """Return the names of the inputs of which a stored run has used another version than a new one would."""
        names = self.changed_files(config, choices, stored.manifest)
        if self.has_other_data(config, choices, stored):
            names += data_names(config, names)
        return names

    def changed_files(self, config: Config, choices: Choices, manifest: Mapping[str, Any]) -> list[str]:
        """Return the code and the named files among the :meth:`changed` inputs."""
        present = self.of(config, choices)
        return sorted(edited_files(manifest, code_versions(present)) + rewritten_files(manifest, present))

    def has_other_data(self, config: Config, choices: Choices, stored: Run) -> bool:
        """Return whether the data of a run differ from those of a stored run, when they are read in the same way."""
        if not loads_other_data(stored.manifest, self.of(config, choices)):
            return False
        assembly = Assembly({**config, "out": None, "overwrite": False}, choices)
        self.readings.choose(assembly, stored.path)
        return loads_other_data(stored.manifest, self.data_of(assembly))


def data_names(config: Config, other_names: list[str]) -> list[str]:
    """Return how a message names changed data. Those without a path come from code, which may be named already."""
    if path := config["data"].get("path"):
        return [f"{THE_DATA} in {path}"]
    return [] if other_names else [THE_DATA]


def present_version(name: str, known: Mapping[str, CodeVersion]) -> CodeVersion | None:
    """Return the version of a name in a run's ``own_code`` that the command uses; None if there is no such code.

    ``known`` has the code of the command's runs. A stored run may have imported further files.
    """
    if name in known:
        return known[name]
    path = file_named(name)
    return None if path is None else file_version(path)


def edited_files(manifest: Mapping[str, Any], known: Mapping[str, CodeVersion]) -> list[str]:
    """Return the names in the ``own_code`` of a stored run whose :func:`present_version` is another one."""
    versions = code_versions(manifest).items()
    return [name for name, used in versions if not used.matches(present_version(name, known) or used)]


def _without_numbers(settings: Any) -> Any:
    """Return settings without seeds, rates and budgets, which do not change the files that a run uses."""
    if isinstance(settings, Mapping):
        return {key: _without_numbers(each) for key, each in settings.items() if type(each) not in (int, float)}
    return settings
