"""What ``Run.setting`` returns for a group, which was a dictionary up to 0.4.0 and a name in 0.5.0."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Self


@Mapping.register
class NameWithSettings(str):
    """A name such as ``sgd``, which is also the mapping of the group's settings. ``str()`` gives the plain name."""

    _settings: dict[str, Any]

    def __new__(cls, name: str, settings: Mapping[str, Any]) -> Self:
        """Return ``name`` with the ``settings`` of its group."""
        self = super().__new__(cls, name)
        self._settings = dict(settings)
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (str(self), self._settings)

    def __getattribute__(self, name: str) -> Any:
        # pandas takes a value that has `keys` and this attribute for a column, so `frame.assign(strategy=name)` would
        # be empty. The operator `in` does not look it up here.
        if name == "__contains__":
            raise AttributeError(name)
        return super().__getattribute__(name)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._settings, name)

    def __getitem__(self, key: Any) -> Any:
        return self._settings[key] if isinstance(key, str) else str(self)[key]

    def __contains__(self, key: Any) -> bool:
        return key in self._settings or (isinstance(key, str) and key in str(self))

    def __iter__(self) -> Iterator[str]:
        return iter(self._settings)

    def __len__(self) -> int:
        return len(self._settings)

    def __or__(self, other: Any) -> Any:
        return self._settings | other

    def __ror__(self, other: Any) -> Any:
        return other | self._settings

    def __eq__(self, other: object) -> bool:
        # Two runs with the same choice are equal in it, whatever its settings are, so that they can be grouped by it.
        return str(self) == str(other) if isinstance(other, str) else self._settings == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__


class SettingsWithName(dict[str, Any]):
    """The dictionary of a group's settings, which also equals, prints and sorts as the name of its choice."""

    def __init__(self, name: str, settings: Mapping[str, Any]) -> None:
        super().__init__(settings)
        self._name = name

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._name, dict(self))

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._name, name)

    def __str__(self) -> str:
        return self._name

    def __format__(self, form: str) -> str:
        return format(self._name, form)

    def __add__(self, other: Any) -> str:
        return self._name + str(other)

    def __radd__(self, other: Any) -> str:
        return str(other) + self._name

    def __lt__(self, other: Any) -> bool:
        return self._name < str(other)

    def __eq__(self, other: object) -> bool:
        return self._name == other if isinstance(other, str) else super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(self._name)
