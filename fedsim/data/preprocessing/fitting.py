"""A run's choices for the preprocessing of its data. They are a context, because users' sources call the readers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from fedsim.data.preprocessing.encoding import Encoding


class Fit(NamedTuple):
    """Whether public test examples take the place of the training examples, and what a table scales by default."""

    on_public_rows: bool = False
    scales_features: bool = True
    scales_targets: bool | None = None
    """None leaves it to the problem."""
    trains: bool = True
    """Whether the run trains, so that an initial model can adapt to another encoding."""
    guessed_charset: str | None = None
    """The guess for the tables of an earlier run, which replaces a new one."""
    is_new: bool = True
    """False if the run has begun with these data, so that doubts about them no longer stop it."""

    @classmethod
    def of(cls, encoding: Encoding) -> Fit:
        """Return the choices with which the same data get this encoding again."""
        return cls(
            encoding.fitted_on_test, encoding.scaling == "features", encoding.target_moments is not None,
            guessed_charset=encoding.guessed_charset, is_new=False,
        )  # fmt: skip


FIT = ContextVar("fit", default=Fit())  # noqa: B039 - it is immutable


@contextmanager
def fitting(fit: Fit) -> Iterator[None]:
    """Context in which data are loaded, and problems are prepared, with these choices."""
    token = FIT.set(fit)
    try:
        yield
    finally:
        FIT.reset(token)
