"""Sequential gradient coding: exact gradients in spite of slow workers (Krishnan et al. 2023, arXiv 2211.13802).

Symbols     n: workers, the clients of the run; p_i: worker i's share of all examples; F_i: mean loss over its examples;
            x_m: one of M models, with the learning rate eta_m; L: share of all examples that a worker processes in a
            round; T: rounds between the start of a job and its end; d: number of parameters
Objective   min_x F(x), F = sum_i p_i F_i, for M models at the same time, each by gradient descent
Job t       computes grad F(x_m) for m = t mod M, from round t to the end of round t + T; M > T
Data        Worker i also holds copies of the examples of the workers i + 1, .., i + lambda (mod n). Each worker's
            examples are divided into W - 1 large parts and B small ones, lambda + 1 times smaller. For lambda = n there
            are only large parts.
Worker i    In round r it works on the jobs r, r - 1, .., r - T; its result for job r - k, with k = 0, .., T, is
            k < W - 1     the gradient over its own k-th large part
            k >= W - 1    the first of these that has not arrived, if any; otherwise the coded result for the b-th small
                          parts, b = k - W + 1: sum_j C_ij g_jb, g_jb the gradient over part b of worker j's examples.
                          Row i of C is 0 except for j = i, .., i + lambda (mod n)
Server      ends round r when the first worker's time has passed ``patience`` more times and the late workers fit the
            assumption: in any W rounds at most lambda workers are late, each within B consecutive rounds.
            Late workers are stopped. From the coded results of any n - lambda workers R it gets
            sum_j g_jb = sum_{i in R} a_i sum_j C_ij g_jb, with a C_R = (1, .., 1).  Then x_m <- x_m - eta_m grad F(x_m)
Load        L = (lambda + 1)(W - 1 + B) / (n (B + (W - 1)(lambda + 1))), or (W - 1 + B) / (n (W - 1)) for lambda = n
State       none on workers; M d on the server, and the results of T + 1 jobs
Traffic     1 d down, 1 d up per worker and round; for M-SGC W - 1 + B times as much
Defaults    patience = 1, as in the released code. C is the repetition code if lambda + 1 divides n, and else the random
            cyclic code of Tandon et al. (2017), whose rounding errors grow with lambda.
Departures  Workers get the models of all their jobs in each round, because they may have missed earlier ones. Workers
            that go offline or drop out count as late, and get their task again. A local step is one batch of ten
            examples, so that a task takes time in proportion to L. With lossy compression, gradients are not exact.

This is M-SGC. Two other codes use parts of it:

:class:`GradientCoding` is M-SGC with W = B = 1: each job ends in its round, if at most lambda = s workers are late.
:class:`SelectiveRepeat`, SR-SGC, repeats tasks of gradient coding instead of dividing the data in a new way.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, MutableSequence, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ConfigError,
    Context,
    Federation,
    Layout,
    LocalSGD,
    PlainStep,
    PlannedTask,
    Reply,
    Strategy,
    Task,
    TensorSpec,
    Timer,
    Work,
    check_int,
    check_number,
    weighted_sum,
)

LARGEST_WINDOW = 500
"""Largest W. The smallest default learning rate is 2^-T of the largest one, with T < 2 W."""

NOTHING = -1
"""In place of a part's number: the worker has nothing to compute."""


def code(n: int, s: int) -> NDArray[np.float64]:
    """Return C ``[n, n]``: row ``i`` has the weights of the gradients in the result of worker ``i``.

    Any ``n - s`` rows have a linear combination that is 1 everywhere.
    """
    if n % (s + 1) == 0:  # groups of s + 1 workers with the same result; in each group one is enough
        group = np.arange(n) // (s + 1)
        return np.equal.outer(group, group).astype(np.float64)
    # All rows are orthogonal to the rows of `h`, as (1, .., 1) is. Any n - s rows span the space of such vectors.
    h = np.random.default_rng(0).normal(size=(s, n))
    h[:, -1] = -h[:, :-1].sum(axis=1)
    c = np.eye(n)
    for i in range(n):
        others = np.arange(i + 1, i + s + 1) % n
        c[i, others] = -np.linalg.solve(h[:, others], h[:, i])
    return c


def decoding_weights(rows: NDArray[np.float64]) -> list[float]:
    """Return a with ``a @ rows = (1, .., 1)``, for the rows ``[k, n]`` of C whose results have arrived."""
    weights: list[float] = np.linalg.lstsq(rows.T, np.ones(rows.shape[1]), rcond=None)[0].tolist()
    return weights


@dataclass
class CodedGradients(LocalSGD):
    """Computes gradients over parts of the workers' examples, and coded sums of them.

    Args:
        large: number of large parts, W - 1 for M-SGC.
        small: number of small parts, B for M-SGC. Only these are coded.
        late: number of late workers that the code tolerates.
        results: how many results a worker sends, one for each of its jobs.
    """

    large: int = 0
    small: int = 1
    late: int = 0
    results: int = 1
    trains_alone = uses_copies = True
    times_only_steps = True

    @override
    def prepare(self, problem: Any) -> None:
        """Divide the examples of all workers, and compute the code."""
        super().prepare(problem)
        n = problem.clients
        units = [self.late + 1] * self.large + [int(self.late < n)] * self.small
        ends = np.rint(np.outer(problem.samples, np.cumsum(units) / sum(units))).astype(np.int64)
        self.bounds = np.column_stack([np.zeros(n, dtype=np.int64), ends])
        """``[n, parts + 1]``: part k of worker i has its examples ``bounds[i, k]`` to ``bounds[i, k + 1] - 1``."""
        self.code = code(n, min(self.late, n - 1))

    def terms(self, worker: int, part: int) -> list[tuple[int, float, int, int]]:
        """Return the terms of a worker's result: whose gradient, its factor, and the first and last + 1 example."""
        factors = self.code[worker] if part >= self.large else np.arange(len(self.code)) == worker
        if part == NOTHING:
            return []
        return [(int(j), float(factors[j]), *self.bounds[j, part : part + 2].tolist()) for j in np.flatnonzero(factors)]

    def steps_for(self, worker: int, parts: Sequence[int]) -> int:
        """Return how many batches the worker processes for its results on ``parts``."""
        examples = sum(end - begin for part in parts for _, _, begin, end in self.terms(worker, part))
        return math.ceil(examples / (self.batch_size or 1))

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {f"result_{k}": TensorSpec((layout.size,), layout.dtype) for k in range(self.results)}

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        parts = task.message["parts"].tolist() if "parts" in task.message else [0]
        sizes = [end - begin for part in parts for _, _, begin, end in self.terms(task.client, part) if begin < end]
        return [Work("gradient", len(sizes), sum(sizes))]

    @override
    def run(self, ctx: Context) -> dict[str, Tensor]:
        """Return the result for each job."""
        parts = ctx.message["parts"][0].tolist() if "parts" in ctx.message else [0]
        results = {f"result_{k}": torch.zeros_like(ctx.start) for k in range(self.results)}
        for k, part in enumerate(parts):
            for owner, factor, begin, end in self.terms(int(ctx.clients[0]), part):
                if begin < end:
                    x = ctx.message[f"model_{k}"] if k else ctx.start
                    share = (end - begin) / int(self.bounds[:, -1].sum())
                    results[f"result_{k}"] += factor * share * ctx.grad_of_part(x, owner, begin, end)
        return results


class GradientCoding(Strategy):
    """Gradient descent with exact gradients, in rounds that end before the slowest workers are ready.

    Args:
        lr: learning rate eta_m of each model, a list. One number is the learning rate of the first model, which is the
            model of the run; each further model, if the method needs any, then has half the learning rate of the one
            before.
        late: largest number of stragglers in a round.
        patience: a round takes at least ``1 + patience`` times as long as its first worker.
        server: the server's optimizer; each model has its own.
    """

    all_clients_participate = sends_other_models = True
    no_aggregator_reason = "needs the sum of all gradients"
    window = burst = 1
    delay = 0
    """T, the number of rounds between the start of a job and its end."""
    works_on_any_device = True

    def __init__(
        self,
        lr: float | list[float] = 0.5,
        late: int = 2,
        patience: float = 1.0,
        server: PlainStep | None = None,
    ) -> None:
        self.late = check_int("late", late, minimum=0)
        self.patience = check_number("patience", patience, minimum=0)
        rates = (
            lr
            if isinstance(lr, MutableSequence)
            else [check_number("lr", lr, above=0) / 2**m for m in range(self.delay + 1)]
        )
        self.lr = [check_number("lr", each, above=0) for each in rates]
        if len(self.lr) <= self.delay:
            raise ConfigError(
                f"strategy.lr={lr}: must have at least {self.delay + 1} numbers, one for each model; while a gradient "
                "is computed, the other models need theirs"
            )
        self.rule = self.make_rule()
        super().__init__(self.rule, server)
        self.servers = [copy.deepcopy(self.server) for _ in self.lr]
        self.job = 0
        """The job that starts in this round, r."""
        self.results: dict[int, list[dict[int, Tensor]]] = {}
        """For each job and part, the results that have arrived, by worker."""
        self.plan: list[list[tuple[int, int]]] = []
        """For each worker, the jobs of this round, each with the part that the worker computes."""
        self.running: dict[int, int] = {}
        """The task of each worker that has one."""
        self.replies: dict[int, Reply] = {}
        """The updates of this round, by worker."""
        self.waiting = False
        """True until the round has lasted long enough."""
        self.history: list[list[int]] = []
        """The late workers of the last W rounds."""
        self.unpublished: list[Reply] = []
        """Updates since a model has changed."""

    def make_rule(self) -> CodedGradients:
        """Return what the workers compute."""
        return CodedGradients(large=self.window - 1, small=self.burst, late=self.late, results=self.delay + 1)

    @override
    def check(self, clients: int) -> None:
        super().check(clients)
        if clients < 2:
            raise ConfigError(f"clients={clients}: must be at least 2, so that one can replace another")
        most = clients if self.window > 1 else clients - 1
        if self.late > most:
            raise ConfigError(f"strategy.late={self.late}: must be at most {most} for clients={clients}")

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        if not fed.samples.all():
            raise ConfigError(
                f"partition: client {int(np.argmin(fed.samples))} has no examples, and all must have some"
            )

    @override
    def unused_settings(self) -> dict[str, str]:
        return {**super().unused_settings(), "selection": "because all clients take part"}

    # ---- rounds ------------------------------------------------------------------------------------

    @override
    def rounds(self, fed: Federation) -> int:
        """Return the number of gradients that are known."""
        return max(self.job - self.delay, 0)

    @override
    def start(self, fed: Federation) -> None:
        self.models = [fed.model for _ in self.lr]
        self.begin_round(fed)

    def begin_round(self, fed: Federation) -> None:
        """Start job r."""
        self.results[self.job] = [{} for _ in range(self.rule.large + self.rule.small)]
        self.plan = self.plan_round(fed.clients)
        self.replies, self.waiting, self.began = {}, True, fed.ready_at

    def plan_round(self, n: int) -> list[list[tuple[int, int]]]:
        """Return ``plan`` for this round."""
        return [[(self.job, 0)] for _ in range(n)]

    @override
    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Send the models of older jobs, and the parts to compute; nothing if there is one job with one part."""
        if self.rule.results == 1:
            return {}
        jobs, parts = zip(*self.plan[task.client], strict=True)
        older = {f"model_{k}": self.models[job % len(self.models)] for k, job in enumerate(jobs) if k and job >= 0}
        return {"parts": torch.tensor(parts), **older}

    @override
    def on_reply(self, fed: Federation, reply: Reply) -> None:
        del self.running[reply.client]
        if not self.replies:
            fed.timer(fed.now + self.patience * (fed.now - self.began), self.job)
        self.replies[reply.client] = reply

    @override
    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        del self.running[task.client]

    @override
    def on_timer(self, fed: Federation, timer: Timer) -> None:
        self.waiting &= timer.tag != self.job

    @override
    def schedule(self, fed: Federation) -> None:
        """End the round if it may end. Then give tasks to all idle workers that have not sent their results."""
        late = [i for i in range(fed.clients) if i not in self.replies]
        if not late or (not self.waiting and self.tolerates([*self.history, late][-self.window :])):
            self.history = [*self.history, late][-self.window :]
            self.end_round(fed)
        workers = [i for i in fed.idle().tolist() if i not in self.replies]
        if workers:
            starts = torch.stack([self.models[self.plan[i][0][0] % len(self.models)] for i in workers])
            steps = [self.rule.steps_for(i, [part for _, part in self.plan[i]]) for i in workers]
            tasks = fed.dispatch(workers, start=starts, steps=steps, tag=self.job)
            self.running |= zip(workers, tasks, strict=True)

    def tolerates(self, history: Sequence[Sequence[int]]) -> bool:
        """Return whether all gradients can be decoded if these workers are late in the last W rounds."""
        rounds: dict[int, list[int]] = {}
        for number, late in enumerate(history):
            for worker in late:
                rounds.setdefault(worker, []).append(number)
        return len(rounds) <= self.late and all(each[-1] - each[0] < self.burst for each in rounds.values())

    def end_round(self, fed: Federation) -> None:
        """Stop late workers, decode the gradient of job r - T, and make a step with it."""
        for task in self.running.values():
            fed.cancel(task)
        self.running = {}
        for worker, reply in sorted(self.replies.items()):
            for k, (job, part) in enumerate(self.plan[worker]):
                if part != NOTHING:
                    self.results[job][part][worker] = reply[f"result_{k}"]
        self.unpublished += self.replies.values()
        job = self.job - self.delay
        if job >= 0:
            m = job % len(self.models)
            self.models[m] = self.models[m] + self.servers[m](-self.lr[m] * self.decode(self.results.pop(job)))
            fed.publish(self.models[0], used=self.unpublished)
            self.unpublished = []
        self.job += 1
        self.begin_round(fed)

    def decode(self, results: Sequence[Mapping[int, Tensor]]) -> Tensor:
        """Return grad F from the results of a job, which are given for each part by worker."""
        sums = [weighted_sum(list(each.values()), [1.0] * len(each)) for each in results[: self.rule.large]]
        for coded in results[self.rule.large :]:
            if coded:  # for lambda = n there are no such results
                sums.append(weighted_sum(list(coded.values()), decoding_weights(self.rule.code[list(coded)])))
        return torch.stack(sums).sum(dim=0)

    @override
    def views(self, fed: Federation) -> Mapping[str, Tensor]:
        """Return all models; the metrics of the second one begin with ``model_1_``."""
        return {"global": fed.model} | {f"model_{m}": x for m, x in enumerate(self.models) if m}


class MultiplexedCoding(GradientCoding):
    """M-SGC: gradient coding over several rounds and jobs, with little more load than without coding.

    Traffic     window - 1 + burst times d down and up per worker and round

    Args:
        window: W, the number of rounds for which ``late`` and ``burst`` hold.
        burst: B, most rounds from a worker's first late one to its last.
        late: lambda, largest number of stragglers in a window.
    """

    works_on_any_device = True

    def __init__(self, window: int = 2, burst: int = 1, late: int = 4, **settings: Any) -> None:
        self.window = check_int("window", window, minimum=2, maximum=LARGEST_WINDOW)
        self.burst = check_int("burst", burst, minimum=1, maximum=self.window - 1)
        self.delay = self.window - 2 + self.burst
        super().__init__(late=late, **settings)

    @override
    def plan_round(self, n: int) -> list[list[tuple[int, int]]]:
        return [[(self.job - k, self.next_part(i, k)) for k in range(self.delay + 1)] for i in range(n)]

    def next_part(self, worker: int, k: int) -> int:
        """Return the part that a worker computes for job r - k."""
        if k > self.job:
            return NOTHING
        if k < self.rule.large:
            return k
        missing = [part for part in range(self.rule.large) if worker not in self.results[self.job - k][part]]
        coded = k if self.late < len(self.rule.code) else NOTHING
        return missing[0] if missing else coded


class SelectiveRepeat(GradientCoding):
    """SR-SGC: gradient coding for few late workers, in which some workers repeat a task of an earlier round.

    The code tolerates s = ceil(B lambda / (W - 1 + B)) late workers, and L = (s + 1) / n. In round r, workers without a
    result for job r - B compute this instead of job r, as many as are needed for n - s results. A round may end if in
    the last W rounds the late workers fit the assumption of M-SGC, or were at most s in each round.

    Args:
        window: W, the number of rounds for which ``late`` and ``burst`` hold; W - 1 is a multiple of B.
        burst: B, most rounds from a worker's first late one to its last.
        late: lambda, largest number of stragglers in a window.
    """

    works_on_any_device = True

    def __init__(self, window: int = 2, burst: int = 1, late: int = 4, **settings: Any) -> None:
        self.window = check_int("window", window, minimum=2, maximum=LARGEST_WINDOW)
        self.burst = self.delay = check_int("burst", burst, minimum=1)
        if (self.window - 1) % self.burst:
            raise ConfigError(f"strategy.window={window}: must be a multiple of burst={burst}, plus 1")
        super().__init__(late=late, **settings)

    @override
    def make_rule(self) -> CodedGradients:
        return CodedGradients(late=math.ceil(self.burst * self.late / (self.window - 1 + self.burst)))

    @override
    def plan_round(self, n: int) -> list[list[tuple[int, int]]]:
        old = self.job - self.burst
        arrived = self.results[old][0] if old >= 0 else range(n)
        missing = [i for i in range(n) if i not in arrived]
        repeating = missing[: max(n - self.rule.late - len(arrived), 0)]
        return [[(old if i in repeating else self.job, 0)] for i in range(n)]

    @override
    def tolerates(self, history: Sequence[Sequence[int]]) -> bool:
        return super().tolerates(history) or all(len(late) <= self.rule.late for late in history)
