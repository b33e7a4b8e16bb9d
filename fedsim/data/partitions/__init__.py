"""Partitions: the rules that distribute training examples over the clients.

A problem calls :meth:`Partition.split` once, when a run is prepared. The partition gets a :class:`LabelTable` with the
labels of all ``n`` training examples and returns a :class:`Spread`, which contains the positions ``0 .. n - 1`` of each
client's examples. In some data, each example belongs to a writer, a role or a school, which is called its *natural
client*.

Most partitions compute ``holder [n]``, the client that gets each example.
"""

from fedsim.data.partitions.base import DisjointSpread, LabelTable, Partition, Spread
from fedsim.data.partitions.by_label import AppflClass, Dirichlet, DualDirichlet, Pathological, Shard, log_dirichlet
from fedsim.data.partitions.by_size import Iid, Size
from fedsim.data.partitions.counts import apportion, top_up
from fedsim.data.partitions.equal_dirichlet import EqualDirichlet
from fedsim.data.partitions.file import PartitionFile
from fedsim.data.partitions.flwr import FlwrDatasets
from fedsim.data.partitions.natural import Natural
from fedsim.data.partitions.sampled import Sampled, SampledSpread

__all__ = [
    "AppflClass",
    "Dirichlet",
    "DisjointSpread",
    "DualDirichlet",
    "EqualDirichlet",
    "FlwrDatasets",
    "Iid",
    "LabelTable",
    "Natural",
    "Partition",
    "PartitionFile",
    "Pathological",
    "Sampled",
    "SampledSpread",
    "Shard",
    "Size",
    "Spread",
    "apportion",
    "log_dirichlet",
    "top_up",
]
