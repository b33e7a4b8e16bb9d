"""The partitioners of the package flwr-datasets."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping
from importlib import import_module
from typing import Any

import numpy as np
from typing_extensions import override

from fedsim.core.checks import check_optional_int, suggest, without_omegaconf
from fedsim.core.errors import ConfigError, UnknownKeyError, error_text
from fedsim.core.randomness import Randomness
from fedsim.data.partitions.base import Indices, LabelTable, Partition

NO_TELEMETRY = {"FLWR_TELEMETRY_ENABLED": "0", "HF_HUB_DISABLE_TELEMETRY": "1"}
"""Environment variables that turn off the telemetry of flwr-datasets and of Hugging Face, if set before the import."""


class FlwrDatasets(Partition):
    """Any partitioner of flwr-datasets that uses labels or natural clients, such as ``LinearPartitioner``.

    The partitioner gets a data set with one row per example, in random order. Its columns are ``label`` if the examples
    have classes, and ``client`` if they have natural clients. Nothing is downloaded or written.

    Args:
        partitioner: name of a class in ``flwr_datasets.partitioner``, or the dotted name of any other class.
        settings: arguments of the class. By default, ``num_partitions`` is the number of clients, ``partition_by`` is
            ``label``, and ``seed`` is derived from the run's seed.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    package = "flwr-datasets"
    """The package that contains the partitioners; runs record its version."""

    def __init__(
        self, partitioner: str = "IidPartitioner", settings: Mapping[str, Any] | None = None, seed: int | None = None
    ) -> None:
        if settings is not None and not isinstance(settings, Mapping):
            raise ConfigError(f"settings={settings}: must be names and values, {{alpha: 0.5}}, or null")
        self.partitioner = str(partitioner)
        self.settings = dict(without_omegaconf(settings) or {})
        self.seed = check_optional_int("seed", seed)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        os.environ.update(NO_TELEMETRY)
        try:
            datasets = import_module("datasets")
            flwr_partitioners = import_module("flwr_datasets.partitioner")
        except ImportError as error:
            raise ConfigError(
                f"partition=flwr: needs flwr-datasets: pip install flwr-datasets ({error_text(error)})"
            ) from None
        partitioner_class = self._class(flwr_partitioners)
        arguments = self._arguments(partitioner_class, clients, randomness("partition", 1).torch_seed())
        order = randomness("partition", 0).permutation(len(table))
        columns = {"position": order}
        if table.has_classes:
            columns["label"] = table.labels[order]
        if table.ids is not None:
            columns["client"] = table.ids[order]
        try:
            partitioner = partitioner_class(**arguments)
            partitioner.dataset = datasets.Dataset.from_dict(columns)
            loaded = (partitioner.load_partition(part) for part in range(partitioner.num_partitions))
            positions = [np.asarray(part[:]["position"], dtype=np.int64) for part in loaded]
        except Exception as error:  # another package's code may raise anything
            raise ConfigError(f"partition.partitioner={self.partitioner}: {error_text(error)}") from error
        return self._holder(positions, clients, len(table))

    def _class(self, flwr_partitioners: Any) -> Any:
        """Find the class ``partitioner``, in ``flwr_partitioners`` if the name has no dot."""
        module_name, _, name = self.partitioner.rpartition(".")
        try:
            module = import_module(module_name) if module_name else flwr_partitioners
        except ImportError as error:
            raise ConfigError(f"partition.partitioner={self.partitioner}: {error_text(error)}") from None
        if not inspect.isclass(getattr(module, name, None)):
            names = [each for each in vars(module) if each.endswith("Partitioner")]
            raise ConfigError(f"partition.partitioner={self.partitioner}: unknown name, {suggest(name, names)}")
        return getattr(module, name)

    def _arguments(self, partitioner_class: Any, clients: int, seed: int) -> dict[str, Any]:
        """Return the arguments for the partitioner's constructor: the settings, and defaults for other arguments."""
        allowed = inspect.signature(partitioner_class).parameters
        for key in self.settings:
            if key not in allowed:
                raise UnknownKeyError(
                    f"partition.settings.{key}={self.settings[key]}: unknown key, {suggest(key, allowed)}",
                    f"partition.settings.{key}",
                )
        defaults = {"num_partitions": clients, "partition_by": "label", "seed": seed}
        arguments = {key: value for key, value in defaults.items() if key in allowed} | self.settings
        if "distribution_array" in arguments:  # the one argument that must be an array
            arguments["distribution_array"] = np.asarray(arguments["distribution_array"])
        return arguments

    def _holder(self, positions: list[Indices], clients: int, examples: int) -> Indices:
        """Convert the positions of each client's examples to the client of each example, ``[n]``, or -1."""
        where = f"partition.partitioner={self.partitioner}"
        if len(positions) != clients:
            raise ConfigError(f"{where}: makes {len(positions)} parts for clients={clients}")
        holder = np.full(examples, -1, dtype=np.int64)
        for client, part in enumerate(positions):
            if (holder[part] >= 0).any():
                raise ConfigError(f"{where}: gives an example to two clients")
            holder[part] = client
        return holder
