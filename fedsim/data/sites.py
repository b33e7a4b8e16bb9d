"""The class :class:`Sites`: the natural client of each training and test example, and of each client of a run."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from fedsim.core.spellings import spellings
from fedsim.data.dataset import Dataset


@dataclass(frozen=True, eq=False)
class Sites:
    """The natural clients of a data set, including those that do not train.

    Attributes:
        names: the name of each site, as text.
        of_train: position in ``names`` of each training example's site, ``[n]``.
        of_test: the same for the test examples, ``[m]``; -1 if the site is unknown.
        of_client: the site of each client, ``[clients]``; None unless the partition is natural.
    """

    names: tuple[str, ...]
    of_train: NDArray[np.int64]
    of_test: NDArray[np.int64]
    of_client: NDArray[np.int64] | None = None

    @classmethod
    def of(cls, data: Dataset) -> Sites | None:
        """Return the sites of a data set; None if it has no natural clients."""
        if data.train_ids is None:
            return None
        ids, of_train = np.unique(data.train_ids.numpy(), return_inverse=True)
        names = [str(each if data.client_names is None else data.client_names[each]) for each in ids.tolist()]
        if data.test_clients is None or len(data.test_clients) != len(data.test_y):
            return cls(tuple(names), of_train, np.full(len(data.test_y), -1))
        spelled = spellings(dict.fromkeys(data.test_clients.tolist()), names)
        tested = [spelled[each] for each in data.test_clients.tolist()]
        known = {"", *names}
        names += [each for each in dict.fromkeys(tested) if each not in known]
        positions = {"": -1} | {name: at for at, name in enumerate(names)}
        return cls(tuple(names), of_train, np.array([positions[each] for each in tested], dtype=np.int64))

    def with_clients(self, rows: NDArray[np.int64]) -> Sites:
        """Return a copy with ``of_client``, given one training example of each client."""
        return replace(self, of_client=self.of_train[rows])

    def clients_of_test(self) -> NDArray[np.int64] | None:
        """Return the client of each test example, ``[m]``, with -1 for other sites; None if no client has any."""
        if self.of_client is None:
            return None
        client_of_site = np.full(len(self.names) + 1, -1)  # the last entry is for the site -1
        client_of_site[self.of_client] = np.arange(len(self.of_client))
        clients: NDArray[np.int64] = client_of_site[self.of_test]
        return clients if clients.max() >= 0 else None

    @property
    def held_out(self) -> tuple[str, ...]:
        """The sites that have test examples only."""
        return self.names[int(self.of_train.max()) + 1 :]
