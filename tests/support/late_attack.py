"""An attack that reads its round, and a defence that rejects its updates."""

from __future__ import annotations

from fedsim.communication.attacks import Attack
from fedsim.strategies.scaffold import Scaffold


class InOddRounds(Attack):
    def change(self, seen):
        return seen.trained + 1e6 * (seen.round % 2)


class NormLimit(Scaffold):
    def aggregate(self, fed, replies):
        kept = [reply for reply in replies if reply["delta"].norm() < 1e5]
        for reply in replies:
            if reply not in kept:
                fed.reject(reply, "outlier")
        return super().aggregate(fed, kept) if kept else fed.model
