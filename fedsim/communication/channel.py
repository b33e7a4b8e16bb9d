"""The chain of attack, noise and codec through which models and updates are sent."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.client import TensorSpec
from fedsim.communication.attacks import Attack, Seen
from fedsim.communication.compression import Compression, Message
from fedsim.communication.example_privacy import ExampleAccountant
from fedsim.communication.privacy import Accountant, GaussianNoise, Inherited, Privacy
from fedsim.communication.sizes import tensor_bytes
from fedsim.core.errors import ConfigError, SimulationError
from fedsim.core.randomness import Draw, Randomness
from fedsim.core.tensors.budget import MemoryBudget, tensor_of
from fedsim.core.vectors import Layout, all_finite
from fedsim.problems import Problem

CHANNEL_STATE = (
    "feedback_vectors", "_earlier_feedback", "clients_model", "client_versions", "peer_copies", "last_step",
    "honest_updates", "accountant", "further_peer_copies", "gossip_edges",
)  # fmt: skip
"""Attributes of a channel that checkpoints contain."""


class Compressed(NamedTuple):
    """A compressed vector, and what the receiver makes of it."""

    message: Message
    """The parts that are sent."""
    value: Tensor
    """The vector that the receiver makes of them, ``[d]``."""


class Channel:
    """Computes how the models and updates of one run arrive.

    Only vectors with the model's shape and dtype are compressed. Other tensors of an update, further tensors of a
    strategy's messages, and the running statistics of normalisation layers are sent in full.

    **Updates.** A client first applies its attack, then the noise of ``privacy``, then the compression. It keeps a
    feedback vector, by which it corrects the errors of the compression in its next update (see ``compression``).
    :meth:`encode_update` changes this vector, and :meth:`settle_feedback` undoes that for a rejected update.

    **Models.** If models are compressed, the server sends the compressed difference of each new model from the last
    one. Because of the compression, the clients' model differs a little from the server's. The server keeps a copy of
    the clients' model, and computes the next difference from this copy. A client that has missed some models downloads
    all their differences, or the whole model if this is smaller.

    **Gossip steps.** Peers send compressed differences from the inexact copies ``h`` that their neighbours have of
    their vectors, as in CHOCO-SGD. ``fedsim/simulation/exchanges/gossip.py`` has the formulas.

    Args:
        layout: layout of the model.
        clients: number of clients.
        randomness: source of the run's random numbers.
        compression: codec for updates and models; default: none.
        attack: changes the updates of malicious clients; default: all clients are honest.
        privacy: adds noise that hides the data of single clients; default: none.
        remembered_updates: how many honest updates colluding attackers can use.
    """

    def __init__(
        self,
        layout: Layout,
        clients: int,
        randomness: Randomness,
        compression: Compression | None = None,
        attack: Attack | None = None,
        privacy: Privacy | None = None,
        remembered_updates: int = 10,
    ) -> None:
        self.layout, self._clients, self._randomness = layout, clients, randomness
        self.compression = compression or Compression()
        self.attack = attack or Attack()
        self.privacy = privacy or Privacy()
        self.compresses_updates = self.compression.active and self.compression.direction != "down"
        self.compresses_models = self.compression.active and self.compression.direction != "up"
        self._set_sizes()
        self.attackers = set(self.attack.attackers(clients, randomness).tolist())
        """Ids of the malicious clients."""
        self.clients_add_noise = isinstance(self.privacy, GaussianNoise) and self.privacy.noise_by == "client"
        self.accountant = Accountant(self.privacy, clients) if isinstance(self.privacy, GaussianNoise) else None
        self.example_accountant: ExampleAccountant | None = None
        """The accountant of ``privacy=examples``, which the preparation of a run sets."""
        self.inherited = Inherited()
        """What the privacy of the run inherits with its initial model."""
        self.noise_source = randomness
        """Source of the noise of ``privacy``. It must be secret, because the noise can be computed from it."""
        self.listener: Callable[[int, dict[str, Tensor], Tensor], None] | None = None
        """If set, this function is called with each update that has arrived. Its arguments are the client id, the
        tensors, and the start model of the task."""
        self.feedback_vectors: dict[int, dict[str, Tensor]] = {}
        """The clients' feedback vectors, by client id and name of the tensor."""
        self._earlier_feedback: dict[int, dict[int, dict[str, Tensor]]] = {}
        """The feedback vectors before each update that waits at the server, by client id and task id."""
        self.is_summed = False
        """Whether the server may add up the updates to follow the clients' state, as SCAFFOLD's does. Every error of
        the codec would stay in that sum, so clients then use error feedback with every codec."""
        self.budget: MemoryBudget | None = None
        """Moves the feedback vectors to the disk if they do not fit; None keeps all in memory."""
        self.clients_model: Tensor | None = None
        """The clients' model if models are compressed, ``[d]``; None before the first difference."""
        self.client_versions = np.full(clients, -1)
        """The newest model version that each client has, ``[clients]``; -1 for none. The simulation sets it."""
        self.peer_copies: Tensor | None = None
        """``h`` of the gossip steps, ``[clients, d]``; None before the first step."""
        self.further_peer_copies: dict[int, Tensor] = {}
        """The same for the further vectors of a step, by their number from 1."""
        self.gossip_edges: NDArray[np.int64] | None = None
        """``dst * clients + src`` of the edges that have carried all differences so far; None before the first step."""
        self.last_step = layout.zeros() if self.attackers else torch.zeros(0)
        """The last change of the server's model, ``[d]``. Free riders send it. Empty without attackers."""
        self.honest_updates: deque[dict[str, Tensor]] = deque(maxlen=remembered_updates)
        """The newest updates of honest clients, if the attackers collude."""

    def _set_sizes(self) -> None:
        layout = self.layout
        self.full_bytes = layout.nbytes
        """Size of an uncompressed vector ``[d]``."""
        self.vector_bytes = self.full_bytes
        """Size of a compressed vector with its running statistics, which are not compressed."""
        if self.compression.active:
            self.vector_bytes = self.compression.nbytes(layout) + layout.statistics * layout.dtype.itemsize

    def move(self, layout: Layout) -> None:
        """Take the same layout on another device, before the first message."""
        self.layout, self.last_step = layout, self.last_step.to(layout.device)

    def resized(self, layout: Layout) -> Channel:
        """Return a shallow copy for the vectors of another model. It counts releases in the same accountant."""
        other = copy.copy(self)
        other.layout = layout
        other._set_sizes()
        vars(other).pop("_empty_message", None)
        return other

    def _compress(self, x: Tensor, purpose: str, *ids: int) -> Compressed:
        """Return a compressed vector, and the vector that the receiver decodes.

        Args:
            x: the vector, ``[d]``.
            purpose: the random numbers depend on this text and on ``ids``.
            ids: numbers that identify the message, such as client id and number of the task.
        """

        def rng(tensor: str) -> Draw:
            return self._randomness(f"{purpose} {tensor}", *ids)

        message = self.compression.compress(x, self.layout, rng)
        return Compressed(message, self.compression.decompress(message, self.layout))

    @property
    def handles_updates(self) -> bool:
        """Whether :meth:`encode_update` and :meth:`decode_update` must be called for updates."""
        changed = self.compresses_updates or bool(self.attackers) or self.clients_add_noise
        return changed or self.listener is not None

    def poison(self, problem: Problem) -> None:
        """Let the attackers change their training data, and add the attack's metrics to the problem.

        Raises:
            ConfigError: if the problem has no such data.
        """
        if self.attackers:
            self.attack.poison(problem, np.array(sorted(self.attackers)))
        else:  # a run without attackers is the baseline of the others
            self.attack.add_metrics(problem)

    # ---- sizes -------------------------------------------------------------------------------------

    @property
    def expected_bytes(self) -> tuple[int, int]:
        """The usual size of a download and of an upload, to estimate how long a task will take."""
        return (
            self.vector_bytes if self.compresses_models else self.full_bytes,
            self.vector_bytes if self.compresses_updates else self.full_bytes,
        )

    def reject_compressed_models(self, strategy: str) -> None:
        """Reject compressed downloads, which need a strategy that only sends its newest model.

        Args:
            strategy: name of the strategy, for the message.

        Raises:
            ConfigError: naming the setting.
        """
        if self.compresses_models:
            direction = self.compression.direction
            raise ConfigError(
                f"compression.direction={direction}: must be up, {strategy} also sends other models than its newest"
            )

    def update_bytes(self, specs: Iterable[TensorSpec]) -> int:
        """Return the size of an update whose tensors have these shapes and dtypes."""
        sizes = (self.vector_bytes if self._is_compressed(spec) else tensor_bytes(spec, self.layout) for spec in specs)
        return sum(sizes)

    def _is_compressed(self, spec: TensorSpec) -> bool:
        return self.compresses_updates and self._is_vector(spec)

    def _is_vector(self, spec: TensorSpec) -> bool:
        return spec.shape == (self.layout.size,) and spec.dtype == self.layout.dtype

    # ---- updates -----------------------------------------------------------------------------------

    def take_statistics(self, update: dict[str, Tensor]) -> Tensor | None:
        """Return the running statistics of an update, and set them to zero there; None if the model has none.

        They are always sent in full, and must have no effect on norms and distances of updates.
        """
        count = self.layout.statistics
        if not count:
            return None
        vectors = [name for name, x in update.items() if x.shape == (self.layout.size,)]
        statistics = update[vectors[0]][-count:].clone()  # all vectors of an update end with the same statistics
        for name in vectors:
            update[name] = torch.cat([update[name][:-count], torch.zeros_like(statistics)])
        return statistics

    def origins(self, untrained: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the vectors of ``LocalSGD.untrained_payload`` that the client subtracts and the server adds again.

        Attacks and codecs then act on changes, as they do for the tensor ``model``.
        """
        if not (self.compresses_updates or (self.attackers and self.attack.changes_updates)):
            return {}
        vectors = {name: x for name, x in untrained.items() if x.shape == (self.layout.size,)}
        if vectors:
            self.take_statistics(vectors)
        return vectors

    def encode_update(
        self,
        client: int,
        earlier_tasks: int,
        update: Mapping[str, Tensor],
        start: Tensor,
        untrained: Mapping[str, Tensor] | None = None,
        round: int = 0,
    ) -> dict[str, Tensor | Compressed]:
        """Return a client's update as it is sent: after attack, noise and compression.

        Args:
            client: id of the client.
            earlier_tasks: number of tasks that the client had before this one.
            update: the trained tensors by name, without running statistics. Instead of the tensor ``model``, its
                difference from ``start`` is sent.
            start: the start model of the client's task, ``[d]``.
            untrained: result of :meth:`fedsim.LocalSGD.untrained_payload`. Privacy clips the difference from it; see
                also :meth:`origins`.
            round: number of rounds that were completed when the task started.
        """
        sent = {name: x - start if name == "model" else x for name, x in update.items()}
        if "model" in sent:
            sent["model"][self.layout.size - self.layout.statistics :] = 0
        origins = self.origins(untrained or {})
        sent |= {name: sent[name] - x for name, x in origins.items() if name in sent}
        untrained = {name: x for name, x in (untrained or {}).items() if name in sent and name not in origins}
        vectors = [name for name, x in sent.items() if self._is_vector(TensorSpec(tuple(x.shape), x.dtype))]
        if client in self.attackers:
            sent |= {name: self._attacked(client, earlier_tasks, round, name, sent[name]) for name in vectors}
        if self.clients_add_noise:
            assert self.accountant is not None  # its settings have the noise that was chosen for `privacy.epsilon`
            changes = {name: sent[name].double() - x for name, x in untrained.items()}
            protected = self.accountant.privacy.protect(sent | changes, self.noise_source, client, earlier_tasks)
            # In this order, an update that is neither clipped nor noisy keeps its bits.
            states = {name: (sent[name] + (protected[name] - x)).to(sent[name].dtype) for name, x in changes.items()}
            sent = protected | states
        if not self.compresses_updates:
            return {**sent}
        return {**sent, **{name: self._with_feedback(client, earlier_tasks, name, sent[name]) for name in vectors}}

    def decode_update(
        self,
        client: int,
        sent: Mapping[str, Tensor | Compressed],
        start: Tensor,
        untrained: Mapping[str, Tensor] | None = None,
    ) -> dict[str, Tensor]:
        """Return the update that the server gets, and update the state of the channel.

        The update is stored if attackers collude. With ``noise_by="client"`` it counts as a release: observers see it,
        so the client's epsilon grows.

        Args:
            client: id of the client.
            sent: result of :meth:`encode_update`.
            start: the start model of the client's task, ``[d]``.
            untrained: as for :meth:`encode_update`.
        """
        update = {name: x.value if isinstance(x, Compressed) else x for name, x in sent.items()}
        self.count_upload(client)
        if self.attack.colludes and client not in self.attackers:
            self.honest_updates.append({name: x for name, x in update.items() if x.shape == start.shape})
        if self.listener is not None:
            self.listener(client, update, start)
        origins = {**self.origins(untrained or {}), "model": start}
        return {name: x + origins[name] if name in origins else x for name, x in update.items()}

    def relay(self, edge: int, key: int, update: Mapping[str, Tensor]) -> tuple[dict[str, Tensor], int]:
        """Return an edge server's update as the server gets it, and its size. Edges neither attack nor add noise.

        Args:
            edge: id of the edge, under which it has feedback vectors as a client does.
            key: a number that identifies the message; the random numbers depend on it.
            update: the tensors by name.
        """
        specs = {name: TensorSpec(tuple(x.shape), x.dtype) for name, x in update.items()}
        received = {
            name: self._with_feedback(edge, key, name, x).value if self._is_compressed(specs[name]) else x
            for name, x in update.items()
        }
        return received, self.update_bytes(specs.values())

    def _attacked(self, client: int, earlier_tasks: int, round: int, name: str, x: Tensor) -> Tensor:
        """Return the vector ``[d]`` that an attacker sends instead of the trained vector ``x [d]``."""
        honest = [update[name] for update in self.honest_updates if name in update]
        seen = Seen(
            trained=x,
            honest=torch.stack(honest) if honest else x.new_empty(0, len(x)),
            last_step=self.last_step if name in ("delta", "model") else torch.zeros_like(x),
            clients=self._clients,
            attackers=len(self.attackers),
            draw=self._randomness(f"attack on {name}", client, earlier_tasks),
        )
        seen.round = round
        changed = self.attack.change(seen).to(x.dtype)
        if changed.shape != x.shape:
            method = f"{type(self.attack).__name__}.change()"
            raise SimulationError(f"{method} must return {list(x.shape)} numbers, got {list(changed.shape)}")
        if not all_finite(changed):
            raise SimulationError(f"attack: client {client} would send numbers that are not finite; weaken the attack")
        count = self.layout.statistics  # they are sent apart, and must have no effect on norms and distances
        return torch.cat([changed[:-count], changed.new_zeros(count)]) if count else changed

    def _with_feedback(self, client: int, earlier_tasks: int, name: str, x: Tensor) -> Compressed:
        """Correct a client's vector ``x [d]`` by its feedback vector, compress it, and update the feedback vector."""
        vectors = self.feedback_vectors.setdefault(client, {})
        feedback = tensor_of(vectors[name]).to(x.device) if name in vectors else torch.zeros_like(x)
        key = f"compression of {name}", client, earlier_tasks
        if self.compression.feedback == "difference":
            message, change = self._compress(x - feedback, *key)
            self._keep(vectors, name, feedback + change)
            return Compressed(message, feedback + change)  # another tensor, because the strategy may change it
        if not self.has_feedback:
            return self._compress(x, *key)
        corrected = x + feedback
        sent = self._compress(corrected, *key)
        if self.compression.feedback == "none":  # its errors may be larger than the vector, and would then grow
            sent = self._compress(_closest_multiple(sent.value, corrected) * corrected, *key)
        self._keep(vectors, name, corrected - sent.value)
        return sent

    @property
    def has_feedback(self) -> bool:
        """Whether clients keep feedback vectors."""
        return self.compresses_updates and (self.compression.feedback != "none" or self.is_summed)

    def remember_feedback(self, client: int, task: int) -> None:
        """Keep a client's feedback vectors from before the update of a task, until :meth:`settle_feedback`."""
        self._earlier_feedback.setdefault(client, {})[task] = {**self.feedback_vectors.get(client, {})}

    def settle_feedback(self, client: int, task: int, is_used: bool) -> bool:
        """Make final or undo what an update has left in the feedback vectors; return whether these have changed.

        If a later update of the client has arrived, the vectors are its own, and stay unless it is rejected, too.
        """
        earlier = self._earlier_feedback.get(client, {})
        if task not in earlier:
            return False
        before = earlier.pop(task)
        later = [each for each in earlier if each > task]
        if is_used:
            self._earlier_feedback[client] = {each: earlier[each] for each in later}
        elif later:
            earlier[later[0]] = before
        else:
            self.feedback_vectors[client] = before
        return not (is_used or later)

    def _keep(self, vectors: dict[str, Tensor], name: str, x: Tensor) -> None:
        """Store a vector among those of a client, within the budget if there is one."""
        vectors.update({name: x} if self.budget is None else self.budget.keep({name: x}))

    # ---- updates as bytes, for deployments ---------------------------------------------------------

    def packed_specs(self, specs: Mapping[str, TensorSpec]) -> dict[str, TensorSpec]:
        """Return names, shapes and dtypes of the result of :meth:`pack`, given those of the update's tensors."""
        packed: dict[str, TensorSpec] = {}
        for name, spec in specs.items():
            if self._is_compressed(spec):
                parts = enumerate(self._empty_message)
                packed |= {f"{name}.{i}": TensorSpec((part.nbytes,), torch.uint8) for i, part in parts}
                if self.layout.statistics:
                    packed[f"{name}.statistics"] = TensorSpec((self.layout.statistics,), spec.dtype)
            else:
                packed[name] = spec
        return packed

    def pack(self, sent: Mapping[str, Tensor | Compressed], statistics: Tensor | None) -> dict[str, Tensor]:
        """Return an encoded update as plain tensors. Each part of a compressed vector becomes a tensor of bytes.

        Args:
            sent: result of :meth:`encode_update`.
            statistics: result of :meth:`take_statistics`.
        """
        packed: dict[str, Tensor] = {}
        for name, x in sent.items():
            if isinstance(x, Compressed):
                packed |= {f"{name}.{i}": part.pack() for i, part in enumerate(x.message)}
                if statistics is not None:
                    packed[f"{name}.statistics"] = statistics
            elif statistics is not None and x.shape == (self.layout.size,):
                packed[name] = torch.cat([x[: -len(statistics)], statistics])
            else:
                packed[name] = x
        return packed

    def unpack(self, packed: Mapping[str, Tensor], specs: Mapping[str, TensorSpec]) -> dict[str, Tensor]:
        """Return the update that :meth:`pack` has converted, with decompressed vectors, for :meth:`decode_update`.

        With ``feedback="difference"``, the server would need the client's feedback vectors. Deployments reject it.

        Args:
            packed: the tensors by name. They may come from a malicious client.
            specs: names, shapes and dtypes of the update's tensors.

        Raises:
            ValueError: if the bytes of a vector cannot be decompressed.
        """
        update = {}
        for name, spec in specs.items():
            if name in packed:
                update[name] = packed[name]
                continue
            message = [part.unpack(packed[f"{name}.{i}"]) for i, part in enumerate(self._empty_message)]
            try:
                update[name] = self.compression.decompress(message, self.layout)
            except (IndexError, RuntimeError) as error:
                raise ValueError(f"'{name}' is no vector of {type(self.compression).__name__}: {error}") from None
            if update[name].shape != spec.shape:
                raise ValueError(f"'{name}' is {tuple(update[name].shape)}, expected {spec.shape}")
            if self.layout.statistics:
                update[name][-self.layout.statistics :] = packed[f"{name}.statistics"]
        return update

    @cached_property
    def _empty_message(self) -> Message:
        """The compressed vector of zeros. All compressed vectors have parts of the same sizes and dtypes."""
        return self.compression.compress(self.layout.zeros(), self.layout, lambda tensor: Draw(0))

    # ---- models ------------------------------------------------------------------------------------

    def model_published(self, old: Tensor, new: Tensor, version: int, clients: Sequence[int]) -> None:
        """Update the state of the channel after the server has published a model.

        Args:
            old: the server's last model, ``[d]``.
            new: the server's new model, ``[d]``.
            version: number of the new model.
            clients: the client id of each update that was used for the new model.
        """
        if self.accountant is not None and not self.clients_add_noise:
            self.accountant.count_release(clients)
        if self.attackers:
            self.last_step = new - old
        if self.compresses_models:
            before = old if self.clients_model is None else self.clients_model
            statistics = slice(len(new) - self.layout.statistics, None)  # running statistics are sent in full
            difference = new - before
            difference[statistics] = 0
            self.clients_model = before + self._compress(difference, "compression of the model", version).value
            self.clients_model[statistics] = new[statistics]

    def download(self, client: int, model: Tensor, version: int) -> tuple[Tensor, int]:
        """Return the model that a client gets if it starts a task now, and the size of the download in bytes.

        Args:
            client: id of the client.
            model: the server's model, ``[d]``.
            version: number of the server's model.
        """
        if not self.compresses_models:
            return model, self.full_bytes
        model = model if self.clients_model is None else self.clients_model
        if self.client_versions[client] < 0:
            return model, self.full_bytes
        missed_versions = int(version - self.client_versions[client])
        return model, min(missed_versions * self.vector_bytes, self.full_bytes)

    # ---- gossip ------------------------------------------------------------------------------------

    def gossip(self, models: Tensor, mix: Callable[[Tensor], Tensor], key: int, part: int = 0) -> Tensor:
        """Return the peers' models ``[clients, d]`` after a gossip step.

        Args:
            models: the peers' models before the step, ``[clients, d]``.
            mix: a function that multiplies such models by the mixing matrix.
            key: a number that identifies the step; the random numbers depend on it.
            part: the number of this vector among those that the step compresses.
        """
        if not self.compression.active:
            return mix(models)
        if part:
            if part not in self.further_peer_copies:
                self.further_peer_copies[part] = torch.zeros_like(models)
            copies = self.further_peer_copies[part]
        else:
            copies = self.peer_copies = torch.zeros_like(models) if self.peer_copies is None else self.peer_copies
        differences = models - copies
        first = part * len(models)  # each part has its own random numbers
        for peer in range(len(models)):
            copies[peer] += self._compress(differences[peer], "compression of gossip", key, first + peer).value
        del differences  # each expression of this size is a copy of all models
        return mix(copies).sub_(copies).mul_(self.compression.consensus).add_(models)

    # ---- privacy -----------------------------------------------------------------------------------

    def count_upload(self, client: int) -> None:
        """Count an update that observers have seen, or a part of it, as a release if clients add the noise."""
        if self.clients_add_noise and self.accountant is not None:
            self.accountant.count_release([client])

    def metrics(self) -> dict[str, float]:
        """Return the column ``epsilon`` of an evaluation; nothing without privacy."""
        if self.example_accountant is not None:
            return {"epsilon": float(self.example_accountant.epsilons.max())}
        return {} if self.accountant is None else {"epsilon": self.accountant.epsilon(self.inherited.releases)}

    # ---- checkpoints -------------------------------------------------------------------------------

    def snapshot(self) -> dict[str, Any]:
        """Return the state for :meth:`restore`. Its objects are not copied, so the run may still change them."""
        return {name: getattr(self, name) for name in CHANNEL_STATE}

    def restore(self, snapshot: dict[str, Any]) -> None:
        """Load a state returned by :meth:`snapshot`."""
        vars(self).update(snapshot)
        if self.accountant is not None and isinstance(self.privacy, GaussianNoise):
            self.accountant.set_budget(self.privacy.budget)


def _closest_multiple(vector: Tensor, target: Tensor) -> float:
    """Return the factor that brings ``vector`` closest to ``target``. The distance is then at most ``||target||``."""
    vector = vector.double()
    return float((vector @ target.double() / (vector @ vector)).nan_to_num(1.0))
