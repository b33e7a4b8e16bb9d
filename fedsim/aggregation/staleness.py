"""The discount of a stale update."""

from __future__ import annotations

from dataclasses import dataclass

from fedsim.core.checks import check_choice, check_number


@dataclass(frozen=True)
class StalenessWeight:
    """A function ``s`` that discounts stale updates: ``s(u)`` is the factor of an update with the staleness ``u``.

    The staleness is how many models the server has published since the client downloaded its start model.

    Source: FedAsync (arXiv 1903.03934), section 5.2.

    Args:
        law: ``"constant"``: ``s(u) = 1``; ``"polynomial"``: ``s(u) = (u + 1)^-a``; ``"hinge"``: ``s(u) = 1`` up to
            ``u = b``, then ``1 / (a (u - b) + 1)``.
        a: how fast the factor falls, >= 0.
        b: largest staleness without discount, for ``"hinge"``.
    """

    law: str = "polynomial"
    a: float = 0.5
    b: float = 4.0

    def __post_init__(self) -> None:
        check_choice("staleness", self.law, ("constant", "polynomial", "hinge"))
        check_number("staleness_a", self.a, minimum=0)
        check_number("staleness_b", self.b, minimum=0)

    def unused_settings(self) -> dict[str, str]:
        """Return the settings that have no effect with this law, as :meth:`fedsim.Strategy.unused_settings` does."""
        settings = {"constant": ("a", "b"), "polynomial": ("b",), "hinge": ()}[self.law]
        return {f"strategy.staleness_{each}": f"with strategy.staleness={self.law}" for each in settings}

    def __call__(self, staleness: int) -> float:
        """Return the factor ``s(staleness)``, in (0, 1]."""
        if self.law == "constant":
            return 1.0
        if self.law == "polynomial":
            return float((staleness + 1) ** -self.a)
        return 1.0 if staleness <= self.b else 1.0 / (self.a * (staleness - self.b) + 1.0)
