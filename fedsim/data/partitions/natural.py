"""The partition by the clients that the data name."""

from __future__ import annotations

import numpy as np
from typing_extensions import override

from fedsim.core.checks import check_int, check_optional_int
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.partitions.base import Indices, LabelTable, Partition, fewer_clients


class Natural(Partition):
    """Each client holds the examples of one natural client, such as a writer, a role or a person.

    If all take part, they are numbered from 0 in the order of their names, or of your numbers: client 3 of the data is
    client 2 of the run if these begin at 1. Otherwise ``clients`` of them are drawn in random order, and the examples
    of the others are not used. Client ``i`` then holds the same examples for all values of ``clients``.

    Args:
        minimum: smallest number of examples that a natural client must have to take part.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    def __init__(self, minimum: int = 1, seed: int | None = None) -> None:
        self.minimum = check_int("minimum", minimum, minimum=1)
        self.seed = check_optional_int("seed", seed)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        if table.ids is None:
            raise ConfigError("partition=natural: these data have no natural clients; take another partition")
        ids, id_of_example, sizes = np.unique(table.ids, return_inverse=True, return_counts=True)
        eligible = np.flatnonzero(sizes >= self.minimum)
        if clients > len(eligible):
            raise ConfigError(
                f"clients={clients}: partition=natural has {len(eligible)} with minimum={self.minimum} training "
                f"examples (examples for problem.validation do not count); {fewer_clients(len(eligible))}"
            )
        if table.numbers is not None and clients == len(eligible):
            selected = eligible[np.argsort([table.numbers[each] for each in ids[eligible].tolist()])]
        else:
            selected = eligible[randomness("partition", 0).permutation(len(eligible))[:clients]]
        client_of_id = np.full(len(ids), -1, dtype=np.int64)
        client_of_id[selected] = np.arange(clients)
        holder: Indices = client_of_id[id_of_example]
        return holder
