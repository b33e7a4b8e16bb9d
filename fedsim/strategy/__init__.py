"""Strategies: the base classes of all federated learning algorithms.

A strategy decides which clients train when, and how their updates change the model. To write one, derive it from the
class that fits the algorithm:

- :class:`Synchronous`: the server works in rounds. Define ``aggregate``, which returns the next model.
- :class:`Asynchronous`: the server keeps a number of clients training. Define ``on_reply``, which gets each update.
- :class:`Peers`: there is no server. Clients train their own models and average them with their neighbours.
- :class:`Reference`: nothing is sent, as in centralized training.
- :class:`Strategy`: anything else. All its event handlers do nothing until a subclass defines them.

Federated averaging is an example::

    class FedAvg(Synchronous):
        def aggregate(self, fed, replies):
            return fed.model + mean_update(replies, "samples")

In the docstrings, ``d`` is the number of the model's parameters. ``fed.cohort`` is a setting of the run: the number of
clients that train at the same time, and of updates that make one round. A *task* is the work of one client from the
download of a model to the upload of its *update*. An *instant* is a point in virtual time at which something happens. A
*gossip step* is an exchange of models between neighbours, without a server.

A run may be saved at any time and continued in another process. Therefore the attributes of a strategy must hold its
whole state. Allowed are plain values, containers, arrays, detached tensors, and objects of classes that the strategy's
module defines; threads, generators, functions and open files are not. Iterate over sets in sorted order, because a set
may have a different order after it was saved and loaded.
"""

from fedsim.core.records.concurrency import Allowance
from fedsim.strategy.asynchronous import Asynchronous
from fedsim.strategy.base import Strategy, Workload, suggested_time_limit
from fedsim.strategy.client_terms import ClientTerms
from fedsim.strategy.peers import Peers
from fedsim.strategy.reference import Reference
from fedsim.strategy.synchronous import Round, Synchronous

__all__ = [
    "Allowance",
    "Asynchronous",
    "ClientTerms",
    "Peers",
    "Reference",
    "Round",
    "Strategy",
    "Synchronous",
    "Workload",
    "suggested_time_limit",
]
