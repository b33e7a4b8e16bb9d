"""A local rule whose state lists the tasks that have formed it, and a server that follows a script."""

from __future__ import annotations

import torch

import fedsim
from fedsim.communication.compression import Compression, Part

SCRIPTS = {
    "all wait": ("run | run | run", [0, 1], [0, 1], "pending pending"),
    "in order": ("run | run | use 0 1, run", [0, 1], [0, 1], "applied applied"),
    "reverse order": ("run | run | use 1, use 0, run", [0, 1], [0, 1], "applied applied"),
    "older used": ("run | run | use 0, run", [0, 1], [0, 1], "applied pending"),
    "rejected at once": ("run | run | reject 1, run", [0], [0], "pending rejected"),
    "rejected before the start": ("run | run, reject 0 | run", [1], [1], "rejected pending"),
    "running successor": ("run | run, wait | reject 0 | run", [0], [], "rejected rejected"),
    "lost successor": ("run | run, wait | cancel 1, run", [0], [0], "pending cancelled"),
    "waiting successors": ("run | run | run | reject 0, run", [0, 1], [], "rejected rejected rejected"),
    "used after a rejection": (
        "run | run | reject 0, run | use 2, run", [0, 2], [2], "rejected rejected applied"
    ),
    "rejected in the middle": ("run | run | run | reject 1, use 0, run", [0, 1], [0], "applied rejected rejected"),
}  # fmt: skip
"""Scripts, the tasks in the unmirrored and in the mirrored state at the start of the last task, and the outcomes of
the other tasks."""


FEEDBACK_SCRIPTS = {
    "all wait": ("run | run | run", [0, 1], "pending pending"),
    "reverse order": ("run | run | use 1, use 0, run", [0, 1], "applied applied"),
    "rejected at once": ("run | run | reject 1, run", [0], "pending rejected"),
    "cancelled": ("run | run, wait | cancel 1, run", [0], "pending cancelled"),
    "running successor": ("run | use 0, run | run, wait | reject 1 | run", [0], "applied rejected rejected"),
    "both rejected": ("run | use 0, run | run | reject 1, reject 2, run", [0], "applied rejected rejected"),
    "newer rejected first": ("run | run | reject 1, reject 0, run", [], "rejected rejected"),
    "replaced by a newer one": ("run | run | reject 0, use 1, run", [0, 1], "rejected applied"),
    "newer used first": ("run | run | use 1, reject 0, run", [0, 1], "rejected applied"),
}
"""Scripts, the tasks in the error feedback of the last task, and the outcomes of the other tasks."""


class Marks(fedsim.LocalSGD):
    """Has no state, and uploads the bit of its task as the last number of ``delta``."""

    def finish(self, ctx, x):
        delta = torch.zeros_like(x)
        delta[:, -1:] = ctx.message["bit"]
        return {"delta": delta}


class Echo(Compression):
    """Never delivers the last number of a vector, but shows it as the first."""

    def encode(self, x, draw):
        return [Part(x[-1:], 8 * x.element_size())]

    def decode(self, parts, size):
        return torch.nn.functional.pad(parts[0].values, (0, size - 1))


class Trails(fedsim.LocalSGD):
    """Sets one bit for each task in two tensors of the state, and uploads their values from before."""

    unmirrored_state = ("habit",)

    def initial_state(self, layout):
        return {"habit": torch.zeros(1), "control": torch.zeros(1)}

    def payload_spec(self, layout):
        return {**super().payload_spec(layout), "before": fedsim.TensorSpec((2,), torch.float32)}

    def finish(self, ctx, x):
        before = torch.cat([ctx.state["habit"], ctx.state["control"]], dim=1)
        for name in ("habit", "control"):
            ctx.state[name] = ctx.state[name] + ctx.message["bit"]
        return {**super().finish(ctx, x), "before": before}


class Follower(fedsim.Strategy):
    """Gives tasks to client 0. Each part of the script is due when the client is idle, or soon after a ``wait``."""

    def __init__(self, local=None, script=""):
        super().__init__(local)
        self.parts = [part.split(",") for part in script.split("|")]
        self.replies, self.lost, self.is_due, self.last_start = {}, [], False, None

    def message(self, fed, task):
        return {"bit": torch.tensor([2.0**task.id])}

    def on_reply(self, fed, reply):
        self.replies[reply.task.id] = reply
        before = reply.payload.get("before", reply["delta"][:1] - 2**reply.task.id)
        self.last_start = tuple([bit for bit in range(8) if int(each) >> bit & 1] for each in before)

    def on_lost(self, fed, task, why):
        self.lost.append((task.id, why))

    def on_timer(self, fed, timer):
        self.is_due = True

    def schedule(self, fed):
        if fed.in_flight and not self.is_due:
            return
        self.is_due = False
        if not self.parts:
            fed.stop("end of the script")
            return
        for command in self.parts.pop(0):
            verb, *tasks = command.split()
            if verb == "run":
                fed.dispatch(0)
            elif verb == "wait":
                fed.timer(fed.now + 1e-6)
            elif verb == "cancel":
                fed.cancel(int(tasks[0]))
            elif verb == "use":
                fed.publish(fed.model, used=[self.replies[int(each)] for each in tasks])
            else:
                fed.reject(self.replies[int(tasks[0])], "stale")
