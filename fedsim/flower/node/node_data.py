"""The data of one node: reads them with the encoding of the server's data, and holds examples out for evaluations."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.configuration.constructors import build
from fedsim.data.batching.batches import Inputs
from fedsim.data.batching.examples import Examples, hashable
from fedsim.data.dataset import Dataset
from fedsim.data.findings import MisfitError
from fedsim.data.hashing import content_sha256
from fedsim.data.partitions import DisjointSpread
from fedsim.data.preprocessing.encoding import SCALED_ROWS, Encoding
from fedsim.flower.checks.site_checks import check_units, may_share, named_misfits, without_values
from fedsim.problems.examples.client_split import HELD_OUT_PARTS, ClientSplit
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import examples_of, set_examples
from fedsim.runs.preparation.example_files import read_examples


def read_node_data(
    path: str, configured: Mapping[str, Any], encoding: Encoding, node_config: Mapping[str, Any], is_private: bool
) -> Dataset:
    """Return the checked examples at a path of this machine; the next arguments are those of :func:`read_examples`."""
    file, shares = Path(path).expanduser(), may_share(is_private, node_config)
    if not file.exists():
        raise without_values(f"data={path}: no such file or folder", "data: this node has no such file or folder")
    try:
        data = read_examples(file, configured, encoding, build)
    except MisfitError as error:
        raise without_values(str(error), named_misfits([error.misfit], encoding, shares)) from None
    check_units(data, configured.get("time"), encoding, node_config, shares)
    return data


def scaled_as_server(data: Dataset, configured: Mapping[str, Any], server: Encoding) -> Dataset:
    """Return a loader's examples with the server's scaling, if they or the server's rows are scaled by default."""
    own = data.encoding
    is_own_default = own.scaling == "features" and not data.scaling_is_chosen
    is_servers_default = server.scaling == "features" and configured.get("scaling", "") is None
    is_servers_default |= SCALED_ROWS in server.inputs
    if data.is_lazy or not (is_own_default or (is_servers_default and own.scaling == "none")):
        return data
    return replace(data, remake=None).with_encoding(replace(own, scaling=server.scaling, moments=server.moments))


def hold_out(problem: Supervised, client: int, shares: Mapping[str, float], has_test_part: bool, seed: int) -> None:
    """Give the prepared problem of a node with its own data the examples on which its client is evaluated.

    Args:
        problem: a problem whose training examples all belong to ``client``.
        client: the client of the node.
        shares: the shares of the training examples that become ``test`` and ``validation`` examples.
        has_test_part: whether the problem's test set is the client's own. It then takes the place of the first share.
        seed: the seed of the run.
    """
    test, validation = 0.0 if has_test_part else shares["test"], shares["validation"]
    rows = problem.training_rows(np.array([client]))
    draws = _draws(problem, rows, seed) if test or validation else np.zeros(len(rows))
    parts = np.select([draws < test, draws >= 1 - validation], HELD_OUT_PARTS, "training")
    if "training" not in parts:
        parts[:] = "training"
    examples = replace(examples_of(problem), split=NodeSplit(parts, np.arange(problem.clients) == client))
    if has_test_part:
        examples = replace(examples, given_tests=DisjointSpread(np.full(len(problem.test_y), client), problem.clients))
    set_examples(problem, examples)
    problem.samples = samples = examples.split.training
    problem.client_parts = tuple(part for part in HELD_OUT_PARTS if examples.evaluated_sizes(part, samples)[client])


def _draws(problem: Supervised, rows: Tensor, seed: int) -> NDArray[np.float64]:
    """Return a number from 0 to 1 for each example that follows from its content, and not from its position.

    So an example that was trained on is not held out after the file has gained rows. Equal examples draw separately.
    """
    x, seen, draws = problem.train_x, Counter[bytes](), []
    targets = _bytes_of_rows(problem.train_y[rows])
    if isinstance(x, Examples):
        batches = (x.read(row)[0] for row in torch.split(rows, 1))
        values = ([each.args, each.kwargs] if isinstance(each, Inputs) else each for each in batches)
        inputs: Iterable[bytes] = (content_sha256(hashable(each)).encode() for each in values)
    else:
        inputs = (each for some in torch.split(rows, 1024) for each in _bytes_of_rows(x[some]))
    for example, target in zip(inputs, targets, strict=True):
        key = hashlib.sha256(example + b"|" + target).digest()
        seen[key] += 1
        draws.append(int.from_bytes(hashlib.sha256(b"%d %d " % (seed, seen[key]) + key).digest()[:6]) / 2**48)
    return np.array(draws)


def _bytes_of_rows(values: Tensor) -> Iterable[bytes]:
    """Return the bytes of each row without the zeros at its end, by which texts are padded to the longest one."""
    rows = values.flatten().contiguous().view(torch.uint8).reshape(len(values), -1).numpy()
    return (each.tobytes().rstrip(b"\0") for each in rows)


class NodeSplit(ClientSplit):
    """The parts of the one client that ``is_holder [clients]`` marks, given the name of each example's part."""

    def __init__(self, parts: NDArray[np.str_], is_holder: NDArray[np.bool_]) -> None:
        self._parts, self._is_holder = parts, is_holder
        self.training = is_holder * np.sum(parts == "training")
        self.held_out = {part: is_holder * np.sum(parts == part) for part in HELD_OUT_PARTS}

    @override
    def positions(self, client: int, part: str) -> NDArray[np.int64]:
        return np.flatnonzero((self._parts == part) & self._is_holder[client])
