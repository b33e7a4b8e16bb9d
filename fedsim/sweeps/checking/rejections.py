"""Collects the errors of several methods, so that one check names all that reject their settings."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextlib import AbstractContextManager

from fedsim.core.errors import ConfigError


class Rejections:
    """The first error of each method. A method that is ``in`` this object needs no further checks."""

    def __init__(self) -> None:
        self._errors: dict[str, ConfigError] = {}
        self._reasons: dict[str, str] = {}
        """The messages without the names of their methods."""

    def __contains__(self, name: str) -> bool:
        return name in self._errors

    @contextlib.contextmanager
    def of(self, name: str, naming: AbstractContextManager[None]) -> Iterator[None]:
        """Context that keeps a :class:`ConfigError` for later. The context ``naming`` adds the method to its text."""
        try:
            with naming:
                try:
                    yield
                except ConfigError as error:
                    self._reasons.setdefault(name, str(error))
                    raise
        except ConfigError as error:
            self._errors.setdefault(name, error)

    def raise_all(self) -> None:
        """Raise one :class:`ConfigError` with all errors, if there are any. Equal ones are stated once."""
        if not self._errors:
            return
        alike: dict[str, list[str]] = {}
        for name, reason in self._reasons.items():
            alike.setdefault(reason, []).append(name)
        texts = []
        for first, *others in alike.values():
            text = str(self._errors[first])
            if others:
                text += f" (the same for {'; '.join(others)})"
            texts.append(text)
        error = next(iter(self._errors.values()))  # its class and its traceback lead to the user's code
        error.args = (". Also ".join(texts),)
        raise error
