"""The workloads: which model is trained on how many clients.

Contestants in other environments use this module, too, so it needs neither fedsim nor torch.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from typing import Any


@dataclass(frozen=True)
class Workload:
    """A run of a method, with the same number of examples and of local steps on all clients.

    Attributes:
        name: for tables.
        model: ``"logistic"``, ``"mlp"``, ``"lenet"``, ``"cnn"`` or ``"resnet18_gn"``.
        clients: number of clients.
        cohort: number of clients in a round.
        samples: number of examples of each client.
        batch: number of examples in a mini-batch.
        sets: number of different sets of examples: client ``i`` has set ``i % sets``.
        shape: shape of an example.
        lr: learning rate.
        method: one of :data:`METHODS`.
        epochs: passes over a client's examples in a task.
    """

    name: str
    model: str
    clients: int
    cohort: int
    samples: int
    batch: int
    sets: int
    shape: tuple[int, ...] = (1, 28, 28)
    lr: float = 0.05
    method: str = "fedavg"
    epochs: int = 1

    @property
    def local_steps(self) -> int:
        """Number of local steps of a client in a round."""
        return self.epochs * -(-self.samples // self.batch)

    def without_randomness(self) -> Workload:
        """Return a small workload in which nothing is random: all clients make three steps on all their examples.

        A rounding error can switch a ReLU on or off. Few examples make this rare, and a low rate keeps it harmless.
        """
        clients, samples = self.cohort, min(self.samples, 8)
        small = replace(self, clients=clients, sets=min(self.sets, clients), samples=samples, batch=samples)
        return replace(small, name=f"{self.name} check", epochs=3, lr=min(self.lr, 0.01))

    def to_json(self) -> str:
        """Return the workload as text, for :func:`from_json`."""
        return json.dumps(asdict(self))


def from_json(text: str) -> Workload:
    """Return the workload for a text of :meth:`Workload.to_json`."""
    fields: dict[str, Any] = json.loads(text)
    return Workload(**{**fields, "shape": tuple(fields["shape"])})


CLASSES = 10

METHODS = {
    "fedavg": "FedAvg",
    "momentum": "momentum with weight decay",
    "adam": "Adam at the clients",
    "fedsam": "FedSAM",
    "scaffold": "SCAFFOLD",
    "scaffold_m": "SCAFFOLD-M",
    "fedadmm": "FedADMM",
    "dfedsam_mgs": "DFedSAM-MGS",
    "fedbuff": "FedBuff",
}
"""The methods, with their names in tables."""

# The speed does not depend on these values. Weight decay and penalty are large, so that the check of the models notices
# a contestant without them. With a smaller epsilon, Adam would magnify the rounding errors of gradients near 0.
MOMENTUM, WEIGHT_DECAY, ADAM_EPSILON, SAM_RADIUS, BETA, PENALTY, GOSSIP_STEPS = 0.9, 0.02, 1e-5, 0.05, 0.1, 1.0, 4

_BATCH_32 = Workload("W1c", "mlp", clients=10, cohort=10, samples=640, batch=32, sets=10, lr=0.01)

WORKLOADS = {
    each.name: each
    for each in (
        Workload("W1a", "mlp", clients=10, cohort=10, samples=600, batch=10, sets=10),
        _BATCH_32,
        Workload("W1b", "mlp", clients=10, cohort=10, samples=600, batch=50, sets=10),
        # With 600 examples like the MLP, a round would take ten seconds.
        Workload("W2a", "cnn", clients=10, cohort=10, samples=100, batch=10, sets=10),
        Workload("W2b", "cnn", clients=10, cohort=10, samples=100, batch=50, sets=10),
        Workload("W3", "logistic", clients=10_000, cohort=100, samples=20, batch=20, sets=10_000),
        *(
            replace(_BATCH_32, name=method, method=method)
            for method in ("momentum", "scaffold", "scaffold_m", "fedadmm", "fedsam", "dfedsam_mgs")
        ),
        replace(_BATCH_32, name="adam", method="adam", lr=0.001),
        replace(_BATCH_32, name="lenet", model="lenet", samples=160, method="momentum"),
        Workload("W4", "resnet18_gn", clients=2, cohort=2, samples=64, batch=32, sets=2, shape=(3, 32, 32), lr=1e-4),
    )
}
"""The workloads for CPUs, by name."""

ASYNCHRONOUS = replace(WORKLOADS["W1a"], name="W1a, 500 clients", clients=500)
"""The workload with which FedBuff is compared with FedAvg."""

IN_FLIGHT = 50
"""Number of clients that FedBuff keeps at work."""
