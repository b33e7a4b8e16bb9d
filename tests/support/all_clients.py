"""Runs in which all clients take part in every round."""

from __future__ import annotations

import fedsim
from fedsim import Stop


def simulate(strategy: fedsim.Strategy, problem: fedsim.Problem, rounds: int, clients: int = 10) -> fedsim.Run:
    stop = Stop(rounds=rounds)
    return fedsim.simulate(strategy, problem, stop=stop, clients=clients, cohort=clients, eval_every=rounds)
