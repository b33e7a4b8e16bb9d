"""The base class of problems that load a data set and distribute it over the clients."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import Randomness
from fedsim.core.spellings import in_order
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.data.array_rows import check_public_scale
from fedsim.data.batching.items import Items
from fedsim.data.checking.overview import overview
from fedsim.data.dataset import Dataset, examples_sha256
from fedsim.data.files import Femnist, ImageFolder, Leaf, NpzFile, TableFile
from fedsim.data.findings import Findings
from fedsim.data.hashing import content_sha256
from fedsim.data.images import Embedded
from fedsim.data.loading import as_source, load_for_run
from fedsim.data.partitions import Dirichlet, DisjointSpread, FlwrDatasets, Iid, LabelTable, Natural, Partition, Spread
from fedsim.data.partitions.file import PartitionFile
from fedsim.data.preprocessing.encoding import IN_ORDER, Encoding
from fedsim.data.preprocessing.given import FORMS
from fedsim.data.preprocessing.target_kinds import target_kind
from fedsim.data.sites import Sites
from fedsim.data.splitting.folds import Tested
from fedsim.data.splitting.holding_out import Ties
from fedsim.data.summary import WARNING, counted
from fedsim.data.tables.settings import RANGES
from fedsim.problems.base import Problem

CLIENTS_AT_ONCE, EXAMPLES_AT_ONCE = 100, 10**6
"""Maximum numbers of clients and examples that are looked up together. With a partition that draws the examples on each
use, this takes a tenth of the time of one look-up per client."""

USERS_DATA = (TableFile, ImageFolder, NpzFile, Leaf, Femnist, Dataset)


class DataUse(NamedTuple):
    """What a prepared problem does to its data."""

    lines: tuple[str, ...] = ()
    is_notable: bool = False
    """Whether it holds or leaves examples out, has decided whether to scale arrays, or has changed tensors."""
    entry: Mapping[str, Any] | None = None
    """The entry ``data_use`` of a manifest."""
    held_out: tuple[str, ...] = ()
    """The line about the examples that are held out, if there are any."""


class DataFacts(NamedTuple):
    """What a problem has found when it loaded its data; see :func:`data_facts`."""

    sha256: str | None
    """The hash of the data as the problem has prepared them; None before that."""
    plain_sha256: str | None
    """The hash of the data as a run without privacy loads them, by which runs are compared."""
    examples_sha256: str | None
    """The hash of a user's examples; None for fedsim's own data sets."""
    labels_sha256: str | None
    """The hashes of a user's training labels and test labels, with a space between them."""
    use: DataUse
    has_copies: bool
    """Whether some examples are copies of each other."""
    draws_test: bool
    """Whether the test set was drawn or split off."""
    has_stated_scaling: bool
    """Whether the data have a ``scaling``, or a ``mean`` and ``std``, that is no default."""
    sorts_names: bool
    """False in a resumed run whose named clients have got random numbers, which it must keep."""


class LabelledProblem(Problem):
    """Base of problems that load a labelled data set, which a partition distributes over the clients.

    Attributes:
        labels: the target of each training example, ``[n, ...]``: its class, numbers or labels.
        outputs: number of outputs of a model: one for each class, number or label.
        spread: the examples of each client.
        data_summary: lines that say what was read from the user's files; empty for other data.

    Args:
        data: a source, a :class:`~fedsim.data.dataset.Dataset`, or anything that
            :func:`~fedsim.data.loading.as_source` takes; None for the embedded images.
        partition: how to distribute the training examples; None for :class:`~fedsim.data.partitions.Dirichlet`, or for
            :class:`~fedsim.data.partitions.Iid` if the examples have no classes.
        targets: kind of the labels, see :meth:`fedsim.Dataset.from_arrays`.
    """

    data_depends_on_seed = False
    _can_augment = _takes_items = False
    data_summary: tuple[str, ...] = ()
    _data_remarks: tuple[str, ...] = ()
    _unhashed_remarks: tuple[str, ...] = ()
    """The remarks that the hash of a problem leaves out."""
    _given_encoding: Encoding | None = None
    _encoding: Encoding | None = None
    _label_names: tuple[Any, ...] | None = None
    _natural_clients: NDArray[Any] | None = None
    _absent_clients: tuple[int, ...] | None = None
    _sites: Sites | None = None
    _tested: Tested | None = None
    _has_groups = False
    _checks_data: bool | None = None
    _prints_findings = True
    _findings: Findings | None = None
    # See the attributes of DataFacts.
    _sorts_names = True
    _has_copies = _draws_test = _has_stated_scaling = False
    _data_use = DataUse()
    _plain_sha256: str | None = None
    _examples_sha256: str | None = None
    _labels_sha256: str | None = None

    labels: NDArray[np.int64]
    outputs: int
    spread: Spread
    train_x: Any
    val_x: Any
    test_x: Any

    def __init__(self, data: Any, partition: Partition | None, targets: str = "classes") -> None:
        self._targets = targets
        self.data = Embedded() if data is None else as_source(data, targets)
        is_iid = targets != "classes" or getattr(self.data, "defaults_to_iid", False)
        default = Iid() if is_iid else Dirichlet()
        self.partition = default if partition is None else partition
        if not isinstance(self.partition, Partition):
            raise ConfigError(f"partition={partition!r}: must be a Partition")
        if partition is None and isinstance(self.data, Dataset) and self.data.train_ids is not None:
            raise ConfigError("partition=None: the data name a client for each example; give Natural() to use them")
        self._check_client_setting()

    def _check_client_setting(self) -> None:
        """Reject a setting that says which client each example of a file belongs to, if the partition ignores it."""
        setting = {TableFile: "client", ImageFolder: "clients"}.get(type(self.data))
        value = getattr(self.data, setting) if setting else None
        if value and getattr(self.data, "hold_out", None) is None and _ignores_natural_clients(self.partition):
            raise ConfigError(
                f"data.{setting}={value}: has no effect with {type(self.partition).__name__}; set partition=natural"
            )

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        data, plain = self.__load()
        self.__take_data(data, clients, randomness)
        self.prepare_data(data, randomness)
        self.__describe_data(data, plain)

    def __load(self) -> tuple[Dataset, Dataset]:
        """Return the data of this run, and those of a run without privacy, by which runs are compared."""
        loaded = load_for_run(self.data, self._targets, self._given_encoding)
        (data, self._data_sha256), (plain, self._plain_sha256) = loaded
        if self._given_encoding is None:
            scaled = self._with_default_scaling(data)
            if scaled is not data:
                data, self._data_sha256 = scaled, content_sha256(scaled)
            check_public_scale(data)
        if isinstance(data.train_x, Items) and not self._takes_items:
            raise ConfigError(f"{data.name}: comes from Dataset.from_items; take fedsim.StepProblem (problem=step)")
        if data.augment and not self._can_augment:
            raise ConfigError(
                f"data.augment={list(data.augment)}: has no effect with {type(self).__name__}; leave it out"
            )
        return data, plain

    def __take_data(self, data: Dataset, clients: int, randomness: Randomness) -> None:
        """Set the attributes that follow from the data alone."""
        self._has_stated_scaling = data.scaling_is_chosen or bool(data.moments and not data.pooled_statistics)
        ties = data.ties or Ties()
        self._sites, self._has_copies = Sites.of(data), ties.are_copies
        self._has_groups = ties.groups is not None and not ties.are_copies
        self._tested, self._draws_test = data.tested, data.test_is_split_off or data.test_is_drawn
        self._label_names, self.run_randomness = data.label_names, randomness
        self.clients, self.labels, self.outputs = clients, data.train_y.numpy(), data.outputs
        self._encoding = data.encoding
        self.pooled_statistics = _pooled_statistics(data, self._encoding, self._given_encoding)
        self.remarks = tuple(each for each in self.remarks if each not in self._data_remarks)  # of an earlier run
        self._unhashed_remarks = ()

    def __describe_data(self, data: Dataset, plain: Dataset) -> None:
        """Check the user's data, and set ``data_summary`` and the remarks about the data."""
        is_users = isinstance(self.data, USERS_DATA)
        self._data_use, self._data_remarks = self._describe_use(data), ()
        if is_users or not is_fedsim(type(self.data).__module__):
            self._examples_sha256 = examples_sha256(plain)
            # One text, because the hash of a user's problem includes all attributes but single values.
            self._labels_sha256 = f"{content_sha256(data.train_y)} {content_sha256(data.test_y)}"
            self._data_remarks = (*overview(data), *self._data_use.lines)
            if is_users:
                self._unhashed_remarks += self._data_use.lines
            else:
                self._unhashed_remarks += self._data_remarks

        self._findings = None
        if self._checks_data or (self._checks_data is None and is_users and data.findings is not None):
            warnings = tuple(f"  {WARNING}{each}" for each in self._check(data, is_users))
            self._data_remarks += warnings
            self._unhashed_remarks += warnings

        self.data_summary = tuple(each for each in self._data_remarks if not each.lstrip().startswith(WARNING))
        if not self.data_summary:  # of built-in data, only what is held out is worth a line
            self._data_remarks += self._data_use.held_out
            self._unhashed_remarks += self._data_use.held_out
        self.remarks = (*self._data_remarks, *self.remarks)

    def _hashed(self) -> dict[str, Any]:
        """The attributes that :func:`~fedsim.content_sha256` takes with other values."""
        added = "_sites", "_tested", "_findings", "_absent_clients", "_unhashed_remarks", "_data_use"
        changed: dict[str, Any] = dict.fromkeys(added)
        if self._unhashed_remarks:
            for name in ("remarks", "_data_remarks", "data_summary"):
                changed[name] = tuple(each for each in getattr(self, name) if each not in self._unhashed_remarks)
        if self._encoding is not None and (later := self._encoding.inputs.keys() & {RANGES, IN_ORDER, FORMS}):
            inputs = {key: each for key, each in self._encoding.inputs.items() if key not in later}
            changed["_encoding"] = replace(self._encoding, inputs=inputs)
        return changed

    def _with_default_scaling(self, data: Dataset) -> Dataset:
        """Return the data with a scaling that depends on the model; the same object if there is none."""
        return data

    def _describe_use(self, data: Dataset) -> DataUse:
        """Say what :meth:`prepare_data` has scaled and held out."""
        return DataUse()

    def _check(self, data: Dataset, is_users: bool) -> list[str]:
        """Check the data, and log and return the warnings. fedsim's own data sets are known to be sound."""
        from fedsim.data.checking.checks import check_data  # late, because pandas takes half a second

        is_weighted = getattr(self, "class_weights", None) is not None
        found = check_data(data, self._sites, "test" in self.client_parts, is_weighted) if is_users else Findings()
        self._findings = found
        lines = [*found.lines, *([found.advice] if found.lines and found.advice else [])]
        if self._prints_findings:
            for line in lines:
                warn_once(f"{data.name}: {line}")
        return lines

    def check_data(self, wanted: bool) -> None:
        """Say whether :meth:`prepare` checks the data; otherwise it checks users' tables and texts."""
        self._checks_data = wanted

    def check_data_quietly(self) -> None:
        """Let :meth:`prepare` keep its findings for the log and the summary, without printing them."""
        self._prints_findings = False

    # These are properties, because a public attribute would count as a setting.

    @property
    def findings(self) -> Findings | None:
        """What the check of the data has found; None if :meth:`prepare` has not made it."""
        return self._findings

    @property
    def sites(self) -> Sites | None:
        """The natural client of each example and client, after :meth:`prepare`; None if the data name none."""
        return self._sites

    @property
    def tested(self) -> Tested:
        """The groups and the fold of the test examples, after :meth:`prepare`."""
        return self._tested or Tested()

    @property
    def has_groups(self) -> bool:
        """Whether several examples belong to one group, such as a patient (``data.group``); after :meth:`prepare`."""
        return self._has_groups

    @property
    def encoding(self) -> Encoding | None:
        """How raw examples became inputs and classes; None before :meth:`prepare`."""
        return self._encoding

    @encoding.setter
    def encoding(self, encoding: Encoding | None) -> None:
        self._encoding = encoding

    @property
    def given_encoding(self) -> Encoding | None:
        """The encoding that :meth:`prepare` gives the data, such as that of another run; None fits one."""
        return self._given_encoding

    @given_encoding.setter
    def given_encoding(self, encoding: Encoding | None) -> None:
        self._given_encoding = encoding

    @abstractmethod
    def prepare_data(self, data: Dataset, randomness: Randomness) -> None:
        """Set ``samples``, ``layout`` and ``spread``, and prepare everything that training and evaluation use."""

    @abstractmethod
    def training_rows(self, clients: NDArray[np.int64]) -> Tensor:
        """The rows ``[examples]`` of the training set on which ``clients [k]`` train, in the order of ``clients``."""

    def _strata(self, data: Dataset) -> NDArray[np.int64] | None:
        """What splits and partitions divide the training examples by, such as their classes, ``[n]``; or None."""
        return target_kind(data.targets).strata(self.labels) if data.has_targets else None

    def distribute(self, data: Dataset, rows: NDArray[np.int64], randomness: Randomness) -> Spread:
        """Distribute some rows of the training set over the clients, by the partition.

        The result has the examples of each client as positions in ``rows``.
        """
        natural_ids = None if data.train_ids is None else data.train_ids.numpy()[rows]
        table = _label_table(self, data, rows, natural_ids)
        if isinstance(self.partition, PartitionFile) and data.test_is_split_off:
            raise ConfigError(
                f"partition.path={self.partition.path}: its indices would point to other examples, because a test set "
                f"was split off {data.name}; give the data a test set of their own"
            )
        spread = self.partition.split(table, self.clients, randomness)
        clients_matter = self.clients > 1 and not getattr(self.data, "may_be_mixed", False)
        if natural_ids is not None and clients_matter and _ignores_natural_clients(self.partition):
            count = len(np.unique(natural_ids))
            warn_once(
                f"{data.name}: has {counted(count, 'natural client')}, whose examples {type(self.partition).__name__} "
                f"mixes; to keep them, set partition=natural clients={min(count, self.clients)}"
            )
        if natural_ids is not None and isinstance(self.partition, Natural):
            _note_natural_clients(self, data, rows, spread)
            if table.numbers is not None and self._encoding is not None:
                self._encoding = replace(self._encoding, inputs={**self._encoding.inputs, IN_ORDER: True})
        return spread

    def _client_numbers(self, data: Dataset) -> dict[int, int] | None:
        """Return :attr:`LabelTable.numbers`. The numbers in fedsim's own data sets mean nothing to the user."""
        if data.train_ids is None:
            return None
        ids = np.unique(data.train_ids.numpy()).tolist()
        names = {str(each if data.client_names is None else data.client_names[each]): each for each in ids}
        numbers = {each: number for name, each in names.items() if (number := client_number(name)) is not None}
        if len(set(numbers.values())) == len(ids):
            is_users = isinstance(self.data, USERS_DATA) or not is_fedsim(type(self.data).__module__)
            return numbers if is_users else None
        return {names[each]: rank for rank, each in enumerate(in_order(names))} if self._sorts_names else None

    @override
    def data_sha256(self) -> str:
        return self._data_sha256

    @property
    def label_names(self) -> tuple[Any, ...] | None:
        """Names of the classes, after :meth:`prepare`; None if they have none."""
        return self._label_names

    @override
    def class_counts(self) -> NDArray[np.int64] | None:
        if self._targets != "classes":
            return None
        classes = self.outputs
        counts = np.empty((self.clients, classes), dtype=np.int64)
        at_once = max(1, min(CLIENTS_AT_ONCE, EXAMPLES_AT_ONCE // max(1, int(self.samples.max()))))
        for start in range(0, self.clients, at_once):
            ids = np.arange(start, min(start + at_once, self.clients))
            client_index = np.repeat(np.arange(len(ids)), self.samples[ids])
            # One number for each pair of client and class, so that one bincount counts all pairs.
            pairs = client_index * classes + self.labels[self.training_rows(ids).numpy()]
            counts[ids] = np.bincount(pairs, minlength=len(ids) * classes).reshape(len(ids), classes)
        return counts

    @override
    def client_table(self) -> dict[str, NDArray[Any]]:
        """The columns ``samples`` and ``class_0 .. class_{classes - 1}``, numbers of training examples of each class.

        The columns of classes are left out if there are no classes. They are also left out if clients draw their
        examples on each use: drawing the examples of a million clients would take longer than the run. With
        ``partition=natural``, ``natural_client`` is the id of each client in the data.
        """
        columns = super().client_table()
        if self._natural_clients is not None:
            columns["natural_client"] = self._natural_clients
        counts = self.class_counts() if isinstance(self.spread, DisjointSpread) else None
        if counts is not None:
            columns |= {f"class_{label}": each for label, each in enumerate(counts.T)}
        return columns


def data_facts(problem: LabelledProblem) -> DataFacts:
    """Return what a problem has found in its data. This is no method, so that a user's subclass can have any names."""
    return DataFacts(
        sha256=getattr(problem, "_data_sha256", None),
        plain_sha256=problem._plain_sha256,
        examples_sha256=problem._examples_sha256,
        labels_sha256=problem._labels_sha256,
        use=problem._data_use,
        has_copies=problem._has_copies,
        draws_test=problem._draws_test,
        has_stated_scaling=problem._has_stated_scaling,
        sorts_names=problem._sorts_names,
    )


def set_sorts_names(problem: LabelledProblem, sorts_names: bool) -> None:
    """Set :attr:`DataFacts.sorts_names` for the next preparation."""
    problem._sorts_names = sorts_names


def opening_lines(problem: Problem) -> tuple[str, ...]:
    """Return what a run prints about its data. Of built-in data, this is only what is held out."""
    summary: tuple[str, ...] = getattr(problem, "data_summary", ())
    if summary or not isinstance(problem, LabelledProblem):
        return summary
    return problem._data_use.held_out


def _label_table(
    problem: LabelledProblem, data: Dataset, rows: NDArray[np.int64], natural_ids: NDArray[np.int64] | None
) -> LabelTable:
    """Return what a partition may read of these rows of the training set."""
    if (strata := problem._strata(data)) is None:
        table = LabelTable(problem.labels[rows], None, natural_ids)
    else:
        table = LabelTable(strata[rows], problem.outputs if data.classes else int(strata.max()) + 1, natural_ids)
    # Lazy examples reject an index with a message.
    table.feature = lambda position: data.train_x[:].flatten(1)[:, position].double().numpy()[rows]
    table.numbers = problem._client_numbers(data)
    table._origin_of_rows = rows, len(data.train_y)
    return table


def _note_natural_clients(problem: LabelledProblem, data: Dataset, rows: NDArray[np.int64], spread: Spread) -> None:
    """Set which natural client each client is, and the numbers of those that are left out."""
    all_ids, names = np.asarray(data.train_ids), data.client_names
    # All examples of a client have the same natural client, so look at the first one.
    first_rows = rows[[examples[0] for examples in spread.each(np.arange(problem.clients))]]
    ids = all_ids[first_rows]
    problem._sites = problem._sites and problem._sites.with_clients(first_rows)
    problem._natural_clients = ids if names is None else np.array([names[each] for each in ids.tolist()])
    others = np.setdiff1d(all_ids, ids).tolist()
    numbers = {client_number(each if names is None else names[each]) for each in others}
    problem._absent_clients = tuple(sorted(each for each in numbers if each is not None and each < problem.clients))


def _pooled_statistics(data: Dataset, encoding: Encoding, given: Encoding | None) -> tuple[str, ...]:
    """Return what a run has fitted on the inputs of its clients."""
    if encoding.fitted_on_test:
        return ()
    if given is not None:  # only the fill values of its columns may be new
        is_kept = given.inputs.get("columns") == encoding.inputs.get("columns")
        return () if is_kept else ("fill values",)
    return (*data.pooled_statistics, "scaling") if encoding.scaling == "bytes" else data.pooled_statistics


def _ignores_natural_clients(partition: Partition) -> bool:
    is_ours = type(partition).__module__.startswith("fedsim.data.partitions.")
    return is_ours and not isinstance(partition, (Natural, FlwrDatasets))


def client_number(name: Any) -> int | None:
    """Return the whole number that the name of a client reads as, such as 7 for ``007`` or ``7.0``; None if none."""
    digits = str(name).strip().removesuffix(".0")
    return int(digits) if digits.isdecimal() else None
