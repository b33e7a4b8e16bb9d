"""The best model of a deployment whose validation metric is a mean over sites."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor
from typing_extensions import override

from fedsim.simulation.evaluating.best import BestModel


class SiteBest(BestModel):
    """Compares only evaluations of all sites that have evaluated so far, because sites differ in difficulty."""

    def __init__(self, metric: tuple[str, str] | None) -> None:
        super().__init__(metric)
        self.lacking: set[int] = set()
        """The sites that the newest evaluation lacks."""
        self.compared: set[int] = set()
        """The sites of the best evaluation."""
        self._known: set[int] = set()

    @property
    def is_comparable(self) -> bool:
        """Whether the newest evaluation is of all sites that have evaluated so far."""
        return not self.lacking

    def expect(self, sites: set[int]) -> None:
        """Say which sites the next evaluation is of. The comparison begins again if they include a new one."""
        self._known |= sites
        self.lacking = self._known - sites
        if self.is_comparable and sites != self.compared:
            self.row, self.model, self.since = {}, None, 0
            self.compared = set(sites)

    @override
    def offer(self, row: Mapping[str, float], model: Callable[[], Tensor | None]) -> None:
        if self.is_comparable:
            super().offer(row, model)

    @override
    def snapshot(self) -> dict[str, Any]:
        return super().snapshot() | {"comparison": (self.lacking, self.compared, self._known, self.since)}

    @override
    def restore(self, snapshot: Mapping[str, Any]) -> None:
        super().restore(snapshot)
        self.lacking, self.compared, self._known, self.since = snapshot["comparison"]
