"""Divides the examples of a supervised problem into those for training, for validation and for tests at the clients.

A client is tested on a share of its own examples (``client_test``). Without that share, it is tested on the rows of the
test set that name it, its *given tests*, but only in runs that need them: with personalized models or with
``client_eval_every``. Other runs have no columns for them.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import DisjointSpread, Natural, Partition, Spread
from fedsim.data.partitions.base import randomness_of
from fedsim.data.partitions.sampled import SampledSpread
from fedsim.data.sites import Sites
from fedsim.data.splitting.holding_out import Ties
from fedsim.problems.examples.client_examples import ClientExamples
from fedsim.problems.examples.client_split import ClientSplit, SampledClientSplit, TiedClientSplit
from fedsim.problems.examples.server_rows import split_off_server
from fedsim.problems.given.options import PreparationOptions

SPLIT_SEED = "split_seed"
"""Key of a manifest, and of what nodes get with the encoding: the seed of a ``GivenSplit``."""

BY_EXAMPLE = "held_out_by_example"
"""Key of a manifest: True if the clients hold out examples that the partition gives to several of them."""

OR_GIVEN_TESTS = ", or take partition=natural with test examples that name their clients"

Rows = NDArray[np.int64]


class HoldOutSettings(Protocol):
    """The settings of a problem that decide which examples are held out."""

    data: Any
    partition: Partition
    validation: float
    client_validation: float
    client_test: float
    client_parts: tuple[str, ...]
    private: str


def client_shares(settings: HoldOutSettings, options: PreparationOptions) -> dict[str, float]:
    """Return the shares of its examples that each client holds out for test and for validation."""
    validation = settings.client_validation
    if not validation:
        validation = settings.validation if options.has_personal_models else 0.0
    return {"test": settings.client_test, "validation": validation}


# ---- given tests ---------------------------------------------------------------------------------


def wants_given_tests(settings: HoldOutSettings, options: PreparationOptions, may_be_given: bool) -> bool:
    """Return whether clients are to be tested on their given tests.

    A source shows only when it is loaded whether it has any. ``may_be_given`` is False if it has shown that it has not.

    Raises:
        ConfigError: if personalized models have no examples to be tested on.
    """
    if settings.client_test or not (options.is_personal or options.evaluates_clients):
        return False
    has_none = isinstance(settings.data, Dataset) and settings.data.test_clients is None
    if may_be_given and isinstance(settings.partition, Natural) and not has_none:
        return True
    if options.is_personal:
        raise ConfigError(
            f"{_cause_of_personal_models(settings, options)}: personalized models are tested on their clients' "
            f"examples, set problem.client_test=0.2{OR_GIVEN_TESTS}"
        )
    return False


def _cause_of_personal_models(settings: HoldOutSettings, options: PreparationOptions) -> str:
    if not options.has_personal_models:
        return "strategy: its clients keep all layers"
    if settings.private == "none":
        return "buffers=local"
    return f"private={settings.private}"


def with_test_part(parts: tuple[str, ...], has_test: bool) -> tuple[str, ...]:
    """Return ``client_parts`` with or without ``"test"``."""
    others = [each for each in parts if each != "test"]
    if has_test:
        return ("test", *others)
    return tuple(others)


def given_tests(sites: Sites | None, clients: int) -> Spread | None:
    """Return each client's rows of the test set; None if the loaded data name no clients for them."""
    if sites is None:
        return None
    holders = sites.clients_of_test()
    if holders is None:
        return None
    return DisjointSpread(holders, clients)


def check_has_client_parts(parts: tuple[str, ...]) -> None:
    """Reject a run with ``client_eval_every`` whose clients have no examples to be evaluated on."""
    if not parts:
        raise ConfigError(
            f"client_eval_every: clients have no test examples; set problem.client_test=0.2{OR_GIVEN_TESTS}"
        )


# ---- dividing the training set -------------------------------------------------------------------


def randomness_of_split(partition: Partition, given_seed: int | None, of_run: Randomness) -> Randomness:
    """Return the random numbers that divide the examples: by the partition's seed, a given seed, or the run's."""
    seed = of_run.seed if given_seed is None else given_seed
    return randomness_of(partition, Randomness(seed))


def with_server_rows(
    examples: ClientExamples,
    settings: HoldOutSettings,
    options: PreparationOptions,
    data: Dataset,
    strata: Rows | None,
    randomness: Randomness,
) -> ClientExamples:
    """Return a copy in which the rows for the server's validation and for ``server_examples`` are set aside.

    ``strata`` has the class of every row of the training set, or is None.
    """
    distributed, validation = _split_off_validation(settings, options, data, strata, randomness)
    of_server = None
    if isinstance(options.server_source, float):
        distributed, of_server = split_off_server(data, distributed, strata, options.server_source, randomness)
    return replace(examples, distributed_rows=distributed, val_rows=validation, server_rows=of_server)


def _split_off_validation(
    settings: HoldOutSettings, options: PreparationOptions, data: Dataset, strata: Rows | None, randomness: Randomness
) -> tuple[Rows, Rows]:
    """Return the other rows, and those on which the server's model is validated."""
    n, share = len(data.train_y), settings.validation
    count = 0
    # Personal models are validated on held-out examples of their clients instead. With `client_validation` the
    # server's are still set aside, so that clients have the same examples as in methods with a shared model.
    if share and (settings.client_validation or not options.has_personal_models):
        count = max(1, int(share * n))
    if count >= n:
        raise ConfigError(f"problem.validation={share}: leaves none of {n} training examples to train on")
    if data.ties is None or not count:
        order = randomness("validation").permutation(n)
        return np.sort(order[count:]), np.sort(order[:count])

    # The data have groups or times, which the split must respect.
    sites = None if data.train_ids is None else data.train_ids.numpy()
    kept, held = data.ties.split(share, randomness("validation"), sites, strata)
    if not len(held):
        raise ConfigError(
            f"problem.validation={share}: cannot hold training rows out: {data.ties.too_few}; set it to 0"
        )
    return kept, held


def with_client_split(
    examples: ClientExamples,
    settings: HoldOutSettings,
    options: PreparationOptions,
    data: Dataset,
    strata: Rows | None,
    randomness: Randomness,
) -> ClientExamples:
    """Return a copy in which each client's examples are divided; arguments are those of :func:`with_server_rows`.

    No client trains on an example that another one holds out.
    """
    spread, rows, shares = examples.spread, examples.distributed_rows, client_shares(settings, options)
    holds_out = bool(settings.client_parts) and any(shares.values())
    holds_out_shared = holds_out and data.ties is None and _gives_examples_to_several(spread)

    if not settings.client_parts or (data.ties is None and not holds_out_shared):
        split = ClientSplit(spread.sizes, shares, randomness)
    elif data.ties is None and isinstance(spread, SampledSpread):  # it may have too many clients for a pass over them
        split = SampledClientSplit(spread, shares, randomness)
        spread = split.spread
    else:
        if data.ties is None:
            ties = Ties(np.arange(len(rows)), are_copies=True)  # each example is tied to its uses by other clients
        else:
            ties = data.ties.of(rows)
        classes = None if strata is None else strata[rows]
        split = TiedClientSplit(spread, ties, classes, shares, randomness)
    return replace(examples, spread=spread, split=split, holds_out_shared=holds_out_shared)


def _gives_examples_to_several(spread: Spread) -> bool:
    """Return whether a partition gives some examples to more than one client."""
    if isinstance(spread, DisjointSpread):
        return False
    if isinstance(spread, SampledSpread):
        return True
    all_clients = np.arange(len(spread.sizes))
    return bool(np.bincount(np.concatenate(spread.each(all_clients))).max() > 1)
