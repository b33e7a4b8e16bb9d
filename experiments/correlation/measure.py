"""Measures what ``privacy.correlation`` gains for FedBuff at equal epsilon."""

from __future__ import annotations

import logging
import math
import statistics

import fedsim
from fedsim.communication.privacy import Privacy
from fedsim.data.partitions import Iid
from fedsim.problems.models import Logistic
from fedsim.strategies.fedbuff import FedBuff

EPSILON, CLIP, MODELS = 8.0, 0.3, 200
SEEDS = (0, 1, 2)
SETTINGS = ((1000, 20, 0.9, (0.025, 0.05, 0.1, 0.2, 0.4, 0.8)), (20, 10, 0.7, (0.01, 0.02, 0.04, 0.08)))
"""Clients, buffer, correlation, and the server's rates that are tried."""


def train(clients: int, buffer: int, rate: float, privacy: Privacy, seed: int) -> fedsim.Run:
    """Return a run of logistic regression on the embedded images, with one local step in each task."""
    strategy = FedBuff(fedsim.LocalSGD(steps=1), server_lr=rate, weighting="uniform")
    problem = fedsim.Classification(model=Logistic(), partition=Iid())
    return fedsim.simulate(
        strategy, problem, clients=clients, cohort=buffer, stop=fedsim.Stop(rounds=MODELS), privacy=privacy, seed=seed,
        eval_every=MODELS,
    )  # fmt: skip


def noise_for(schedule: fedsim.Run, clients: int, correlation: float) -> float:
    """Return the noise multiplier that gives ``EPSILON`` for a run's schedule, which does not depend on the noise."""
    accountant = fedsim.Accountant(fedsim.GaussianNoise(correlation=correlation), clients, "replace")
    for _, updates in schedule.events.query("outcome == 'applied'").groupby("applied_version"):
        accountant.count_release(updates["client"].tolist())
    return accountant.noise_for(float(accountant.costs.max()), EPSILON)


def main() -> None:
    """Print a table with a row for each number of clients and correlation."""
    logging.disable(logging.WARNING)
    print(
        "| clients | correlation | noise multiplier | sum of the noise | server rate | accuracy |\n" + "|---" * 6 + "|"
    )
    for clients, buffer, chosen, rates in SETTINGS:
        plain = [train(clients, buffer, 1.0, Privacy(), seed) for seed in SEEDS]
        rows = [("no privacy", "", "", 1.0, plain)]
        for correlation in (0.0, chosen):
            noises = [noise_for(each, clients, correlation) for each in plain]
            privacies = [fedsim.GaussianNoise(clip=CLIP, noise_multiplier=z, correlation=correlation) for z in noises]
            runs = {
                rate: [train(clients, buffer, rate, *each) for each in zip(privacies, SEEDS, strict=True)]
                for rate in rates
            }
            assert all(0.99 * EPSILON < run.guarantee.epsilon <= EPSILON for each in runs.values() for run in each)
            best = max(rates, key=lambda rate: sum(run.summary["metrics"]["val_accuracy"] for run in runs[rate]))
            noise = statistics.mean(noises)
            total = noise * CLIP * math.sqrt(1 + (MODELS - 1) * (1 - correlation) ** 2)
            rows.append((f"{correlation:g}", f"{noise:.1f}", f"{total:.1f}", best, runs[best]))
        for *cells, rate, chosen_runs in rows:
            found = [run.summary["metrics"]["accuracy"] for run in chosen_runs]
            print(f"| {clients} | {' | '.join(cells)} | {rate:g} | {min(found):.2f} to {max(found):.2f} |", flush=True)


if __name__ == "__main__":
    main()
