"""Divides the examples of a supervised problem into those for training, for validation and for tests at the clients.

A client is tested on a share of its own examples (``client_test``). Without that share, it is tested on the rows of the
test set that name it, its *given tests*, but only in runs that need them: with personalized models or with
``client_eval_every``. Other runs have no columns for them.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import DisjointSpread, Natural
from fedsim.data.partitions.base import randomness_of
from fedsim.data.partitions.sampled import SampledSpread
from fedsim.data.splitting.holding_out import Ties
from fedsim.problems.examples.client_split import ClientSplit, SampledClientSplit, TiedClientSplit
from fedsim.problems.examples.server_rows import split_off_server

SPLIT_SEED = "split_seed"
"""Key of a manifest, and of what nodes get with the encoding: the seed of a :class:`GivenSplit`."""

BY_EXAMPLE = "held_out_by_example"
"""Key of a manifest: True if the clients hold out examples that the partition gives to several of them."""

OR_GIVEN_TESTS = ", or take partition=natural with test examples that name their clients"


def is_personal(problem: Any) -> bool:
    """Return whether clients have models of their own, by the problem's settings or by the strategy."""
    return bool(problem._has_personal_models or problem._keeps_all_layers)


def client_shares(problem: Any) -> dict[str, float]:
    """Return the shares of its examples that each client holds out for test and for validation."""
    return {
        "test": problem.client_test,
        "validation": problem.client_validation or (problem.validation if problem._has_personal_models else 0.0),
    }


def choose_client_tests(problem: Any, may_be_given: bool = True) -> None:
    """Let clients be tested on their given tests if the run needs them. A source shows them only when it is loaded.

    Raises:
        ConfigError: if personalized models have no examples to be tested on.
    """
    is_needed = (is_personal(problem) or problem._evaluates_clients) and not problem.client_test
    wanted = is_needed and may_be_given and _may_have_given_tests(problem)
    if is_needed and not wanted and is_personal(problem):
        setting = "buffers=local" if problem.private == "none" else f"private={problem.private}"
        raise ConfigError(
            f"{setting if problem._has_personal_models else 'strategy: its clients keep all layers'}: personalized "
            f"models are tested on their clients' examples, set problem.client_test=0.2{OR_GIVEN_TESTS}"
        )
    if wanted != problem._wants_given_tests:  # otherwise a subclass may have chosen the parts
        parts = [each for each in problem.client_parts if each != "test"]
        if wanted:
            parts.insert(0, "test")
        problem.client_parts = tuple(parts)
        problem._wants_given_tests = wanted


def _may_have_given_tests(problem: Any) -> bool:
    has_none = isinstance(problem.data, Dataset) and problem.data.test_clients is None
    return isinstance(problem.partition, Natural) and not has_none


class GivenSplit(NamedTuple):
    """The seed by which another run has divided its examples. It replaces the run's seed, but no ``partition.seed``."""

    seed: int
    data_sha256: str | None = None
    """The data for which it holds; None for all."""


def split_seed(problem: Any, of_run: Any = None) -> Any:
    """Return the seed of the problem's :class:`GivenSplit` if that holds for its data, and otherwise ``of_run``."""
    given = getattr(problem, "_given_split", None)
    if given is None or given.data_sha256 not in (None, problem._data_sha256):
        return of_run
    return given.seed


def split_entries(problem: Any) -> dict[str, Any]:
    """Return the entries of a manifest that say how a prepared problem has chosen its held-out examples."""
    entries = {}
    if (seed := split_seed(problem)) is not None:
        entries[SPLIT_SEED] = seed
    if getattr(problem, "_holds_out_shared", False):
        entries[BY_EXAMPLE] = True
    return entries


def divide_examples(problem: Any, data: Dataset, randomness: Randomness) -> None:
    """Set aside the server's examples, distribute the others over the clients, and divide those of each client."""
    randomness = randomness_of(problem.partition, Randomness(split_seed(problem, randomness.seed)))
    problem.distributed_rows, problem.val_rows = _split_off_validation(problem, data, randomness)
    problem._server_rows = None
    if isinstance(problem._server_source, float):
        problem.distributed_rows, problem._server_rows = split_off_server(
            data, problem.distributed_rows, problem._strata(data), problem._server_source, randomness
        )
    problem.spread = problem.distribute(data, problem.distributed_rows, randomness)
    problem._split = _client_split(problem, data, randomness)
    if isinstance(problem._split, SampledClientSplit):
        problem.spread = problem._split.spread
    problem.samples = problem._split.training
    problem._given_tests = _given_tests(problem) if problem._wants_given_tests else None


def _client_split(problem: Any, data: Dataset, randomness: Randomness) -> ClientSplit:
    """Divide the examples of each client, so that no client trains on an example that another one holds out."""
    spread, rows, shares = problem.spread, problem.distributed_rows, client_shares(problem)
    problem._holds_out_shared = data.ties is None and _draws_shared_examples(problem)
    if not problem.client_parts or (data.ties is None and not problem._holds_out_shared):
        return ClientSplit(spread.sizes, shares, randomness)
    if data.ties is None and isinstance(spread, SampledSpread):  # it may have too many clients for a pass over them
        return SampledClientSplit(spread, shares, randomness)
    ties = Ties(np.arange(len(rows)), are_copies=True) if data.ties is None else data.ties.of(rows)
    classes = None if (strata := problem._strata(data)) is None else strata[rows]
    return TiedClientSplit(spread, ties, classes, shares, randomness)


def _draws_shared_examples(problem: Any) -> bool:
    """Return whether clients hold examples out, and the partition gives some examples to several of them."""
    spread = problem.spread
    if not (problem.client_parts and any(client_shares(problem).values())) or isinstance(spread, DisjointSpread):
        return False
    if isinstance(spread, SampledSpread):
        return True
    return bool(np.bincount(np.concatenate(spread.each(np.arange(problem.clients)))).max() > 1)


def _split_off_validation(
    problem: Any, data: Dataset, randomness: Randomness
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the other rows, and those on which the server's model is validated."""
    n, share = len(data.train_y), problem.validation
    # Personal models are validated on held-out examples of their clients instead. With `client_validation` the
    # server's are still set aside, so that clients have the same examples as in methods with a shared model.
    has_validation_set = share and (problem.client_validation or not problem._has_personal_models)
    count = max(1, int(share * n)) if has_validation_set else 0
    if count >= n:
        raise ConfigError(f"problem.validation={share}: leaves none of {n} training examples to train on")
    if data.ties is not None and count:
        kept, held = problem._tied_validation(data, share, randomness)
        return kept, held
    order = randomness("validation").permutation(n)
    return np.sort(order[count:]), np.sort(order[:count])


def _given_tests(problem: Any) -> DisjointSpread | None:
    """Return each client's rows of the test set; None if the loaded data name no clients for them."""
    if problem.sites is not None and (holder := problem.sites.clients_of_test()) is not None:
        return DisjointSpread(holder, problem.clients)
    choose_client_tests(problem, may_be_given=False)
    if not problem.client_parts:
        raise ConfigError(
            f"client_eval_every: clients have no test examples; set problem.client_test=0.2{OR_GIVEN_TESTS}"
        )
    return None


def is_given(problem: Any, part: str) -> bool:
    """Return whether the clients' examples of a part are rows of the test set, and not of the training set."""
    return part == "test" and problem._given_tests is not None


def evaluated_sizes(problem: Any, part: str) -> NDArray[np.int64]:
    """Return the number of examples on which each client is tested or validated, ``[clients]``."""
    if part == "training":
        return np.asarray(problem.samples)
    sizes: NDArray[np.int64] = problem._given_tests.sizes if is_given(problem, part) else problem._split.held_out[part]
    return sizes


def evaluated_rows(problem: Any, clients: NDArray[np.int64], part: str) -> Tensor:
    """Return the rows on which ``clients [k]`` are tested or validated, in their order; see :func:`is_given`."""
    if is_given(problem, part):
        return torch.from_numpy(np.concatenate(problem._given_tests.each(clients)))
    rows: Tensor = problem.part_rows(clients, part)
    return rows
