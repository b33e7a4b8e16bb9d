"""What the preparation of a supervised problem depends on, besides its data and its public settings."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.encoding import Encoding


class GivenSplit(NamedTuple):
    """The seed by which another run has divided its examples. It replaces the run's seed, but no ``partition.seed``."""

    seed: int
    data_sha256: str | None = None
    """The data for which it holds; None for all."""


class ConvertedData(NamedTuple):
    """Arrays that were taken for images and scaled, which the user's module may not expect."""

    converted: Dataset
    given: Any
    """The argument ``data`` itself."""


@dataclass(frozen=True, eq=False)
class PreparationOptions:
    """What the constructor of a problem and its next run have decided.

    The first four are arguments of the constructor. fedsim reads them here, because a user's subclass may have
    attributes of these names for something else.

    Attributes:
        server_source: the argument ``server_examples``, a share or a path.
        output: the argument ``output``.
        channels_last: the argument ``channels_last``.
        unpadded: the argument ``unpadded``.
        has_default_loss: whether ``loss``, ``class_weights`` and ``label_smoothing`` were all left out.
        has_personal_models: whether ``private`` or ``buffers`` give each client a model of its own.
        settings_at_construction: the values that the constructor has applied, to notice later assignments.
        converted_data: kept until the module has accepted the converted data.
        trains_below_adapters: whether the strategy changes the weights below the adapters of a model of peft.
        keeps_all_layers: whether the clients of the strategy keep their whole models.
        trains_singly: whether all local rules of the run have ``batch_size=1``.
        evaluates_clients: whether the run has ``client_eval_every``.
        wants_given_tests: whether clients are to be tested on the rows of the test set that name them.
        given_split: the seed of another run, whose held-out examples this run keeps.
        server_encoding: on a node with its own data, what the server has fitted.
    """

    # From the constructor.
    server_source: float | str | None = None
    output: int | str | None = None
    channels_last: bool = False
    unpadded: bool = True
    has_default_loss: bool = True
    has_personal_models: bool = False
    settings_at_construction: Mapping[str, Any] | None = None
    converted_data: ConvertedData | None = None

    # From the run.
    trains_below_adapters: bool = False
    keeps_all_layers: bool = False
    trains_singly: bool = False
    evaluates_clients: bool = False
    wants_given_tests: bool = False
    given_split: GivenSplit | None = None
    server_encoding: Encoding | None = None

    @property
    def is_personal(self) -> bool:
        """Whether clients have models of their own, by the problem's settings or by the strategy."""
        return self.has_personal_models or self.keeps_all_layers

    def split_seed(self, data_sha256: str | None) -> int | None:
        """Return the seed of ``given_split`` if it holds for the data with this hash, and otherwise None."""
        if self.given_split is None or self.given_split.data_sha256 not in (None, data_sha256):
            return None
        return self.given_split.seed
