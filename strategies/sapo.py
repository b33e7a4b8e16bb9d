"""SAPO: peers learn by rewards from each other's answers, and share no models (Amico et al. 2025, arXiv 2509.08721).

Symbols     N: number of peers, which are clients without a server; pi_i: policy of peer i, with the model x_i;
            G: answers to a question, together called a group; r_a: reward of answer a, 1 if it is right and else 0
Objective   max mean_q E[r_a], a ~ pi_i(. | q), for every peer i on its own
Peer i      In each round it draws I + J questions, and G answers to each from pi_i. It trains on I of these groups and
            on J groups of its neighbours:  x_i <- x_i + eta_l grad mean_a min(rho_a A_a, clip(rho_a, 0.8, 1.28) A_a)
            A_a = (r_a - mean r) / (std r + 1e-8) within a group; rho_a = pi_i(a | q), divided by its value at the start
            Then it sends its I + J groups to its neighbours. The J groups on which it trains are drawn from the latest
            groups of all its neighbours, except those with A = 0.
State       d on every peer (its model), and the latest groups of its neighbours
Traffic     I + J groups of G + 2 numbers along every directed edge per round (question, right answer, G answers)
Defaults    I = J = 4 and G = 8, the best of the paper. One local step per round. Without a problem, the run
            has ``problem=questions clients=4 local.lr=10``.
Departures  Policies are tables (``problem=questions``), and an answer is one token. Each peer is good at every N-th
            question. For all others, the logit of the right answer is at first lower by ``handicap``, so that a peer
            hardly finds it alone. Missing groups of neighbours count as groups with A = 0. Peers begin a round
            together, but do not wait for groups that are still being sent. Answering takes no virtual time.

For the answers of neighbours the gradient is biased, because rho is not the ratio to the policy that gave them. The
paper's code does the same.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ConfigError,
    Context,
    Federation,
    Layout,
    LocalSGD,
    Peers,
    Task,
    TensorSpec,
    Topology,
    check_int,
    check_number,
)


def advantages(groups: Tensor) -> Tensor:
    """Return A of each answer ``[..., G]``, given groups ``[..., 2 + G]``: a question, its right answer, G answers."""
    reward = (groups[..., 2:] == groups[..., 1:2]).double()
    return (reward - reward.mean(-1, keepdim=True)) / (reward.std(-1, keepdim=True) + 1e-8)


@dataclass
class PolicySteps(LocalSGD):
    """Answers questions, and makes steps on the answers of this peer and of its neighbours.

    Args:
        questions: I + J, questions that the peer answers.
        own: I, how many of them it trains on.
        answers: G.
    """

    questions: int = 8
    own: int = 4
    answers: int = 8
    replaced_methods = ("run", "make_steps", "direction")  # a user's rule must not override these

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        if not hasattr(problem, "right_answers"):
            raise ConfigError(
                "problem: SAPO needs questions with right answers; take problem=questions clients=4 local.lr=10"
            )
        self.right_answers: Tensor = problem.right_answers

    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        """Return the sizes of x_i and of the groups."""
        groups = TensorSpec((self.questions, 2 + self.answers), torch.int32)
        return {**super().payload_spec(layout), "groups": groups}

    def log_policy(self, x: Tensor) -> Tensor:
        """Return log pi_i(a | q) for all questions and tokens, ``[n, questions, tokens]``."""
        return x.reshape(len(x), len(self.right_answers), -1).log_softmax(-1)

    def log_probability(self, x: Tensor) -> Tensor:
        """Return log pi_i(a | q) for the answers of all groups, ``[n, I + J, G]``."""
        log_policy = self.log_policy(x)
        position = self.groups[..., :1] * log_policy.shape[-1] + self.groups[..., 2:]
        return log_policy.flatten(1).gather(1, position.flatten(1)).view(position.shape)

    def begin(self, ctx: Context) -> None:
        """Draw questions and answers, and compute A for them and for the neighbours' answers."""
        super().begin(ctx)
        question = torch.from_numpy(ctx.rng("questions").integers(len(self.right_answers), self.questions))
        uniform = torch.from_numpy(ctx.rng("answers").uniform((self.questions, self.answers, 1)))
        policy = self.log_policy(ctx.start)[torch.arange(len(question))[:, None], question].exp()
        answers = (uniform > policy.cumsum(-1)[:, :, None, :-1]).sum(-1)
        self.answered = torch.cat([question[..., None], self.right_answers[question][..., None], answers], dim=-1)
        self.groups = torch.cat([self.answered[:, : self.own], ctx.message["groups"].long()], dim=1)
        self.advantage = advantages(self.groups)
        self.log_start = self.log_probability(ctx.start)

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return the gradient of -mean_a min(rho_a A_a, clip(rho_a, 0.8, 1.28) A_a)."""
        with torch.enable_grad():
            x = x.detach().requires_grad_()
            rho = (self.log_probability(x) - self.log_start).exp()
            gain = torch.minimum(rho * self.advantage, rho.clamp(0.8, 1.28) * self.advantage)
            return torch.autograd.grad(-gain.mean((1, 2)).sum(), x)[0]

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Return x_i and the groups of this peer."""
        return {**super().finish(ctx, x), "groups": self.answered.int()}


class SAPO(Peers):
    """Peers that train policies of their own on their answers and on those of their neighbours.

    Args:
        own: I, groups of its own answers on which a peer trains in a round.
        foreign: J, groups of its neighbours' answers on which it trains in a round.
        answers: G, answers to each question.
        handicap: how much lower the logit of the right answer is at first, except for every N-th question.
    """

    def __init__(
        self,
        local: LocalSGD | None = None,
        topology: Topology | None = None,
        own: int = 4,
        foreign: int = 4,
        answers: int = 8,
        handicap: float = 6.0,
    ) -> None:
        local = local if local is not None else LocalSGD()
        own = check_int("own", own, minimum=1, maximum=1000)
        self.foreign = check_int("foreign", foreign, maximum=1000)
        self.answers = check_int("answers", answers, minimum=2, maximum=100_000)
        settings = {"questions": own + self.foreign, "own": own, "answers": self.answers}
        steps = 1 if local.steps is None else local.steps
        super().__init__(PolicySteps.wrapping(local, steps=steps, **settings), topology)
        self.handicap = check_number("handicap", handicap, minimum=0)

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        # With more peers than questions, most peers are good at no question.
        return {"problem": "questions", "clients": 4, "local.lr": 10.0}

    @override
    def unused_settings(self) -> dict[str, str]:
        unused = dict.fromkeys(("compression", "privacy", "attack"), "because peers send answers, not models")
        return {**super().unused_settings(), **unused, "local.batch_size": "because a step uses all answers"}

    def start(self, fed: Federation) -> None:
        """Make the right answers to most questions improbable, to others for each peer."""
        super().start(fed)
        rule = self.jobs["train"]
        assert isinstance(rule, PolicySteps)
        right = rule.right_answers
        tables, question = self.models.view(fed.clients, len(right), -1), torch.arange(len(right))
        for peer, table in enumerate(tables):
            table[question, right] -= self.handicap * (question % fed.clients != peer)
        self.received: list[dict[int, Tensor]] = [{} for _ in range(fed.clients)]

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Draw J groups with A != 0 from those that the peer has received. Nothing is sent: it has them already."""
        chosen = torch.zeros(self.foreign, 2 + self.answers, dtype=torch.int32)  # groups with A = 0
        received = [groups for _, groups in sorted(self.received[task.client].items())]
        if received:
            groups = torch.cat(received)
            groups = groups[advantages(groups).any(-1)]
            drawn = fed.rng("foreign groups", task.id).choice(len(groups), min(self.foreign, len(groups)))
            chosen[: len(drawn)] = groups[drawn]
        return {"groups": chosen}

    def mix(self, fed: Federation, models: Tensor) -> None:
        """Send the groups of this round to the neighbours, and begin the next round."""
        draw = fed.rng("topology", self.finished)
        weights = self.topology.mixing_matrix(fed.clients, draw, self.finished).to_sparse().coalesce()
        groups = {reply.client: reply["groups"] for reply in self.replies}
        for receiver, sender in weights.indices().T.tolist():
            if sender in groups and sender != receiver:
                fed.send(sender, receiver, groups=groups[sender])
        self.complete(fed, models)
        self.train(fed)

    def on_message(self, fed: Federation, src: int, dst: int, payload: Mapping[str, Tensor], tag: Any) -> None:
        """Keep the latest groups of each neighbour."""
        self.received[dst][src] = payload["groups"]
