"""Functions of the first release whose successors have other arguments."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from fedsim.core import checks

if TYPE_CHECKING:
    from fedsim.federation import Federation
    from fedsim.strategy.base import Integers


def _with_old_bounds(check: Callable[..., Any]) -> Callable[..., Any]:
    """Return a check whose bounds ``minimum`` and ``maximum`` have the names ``least`` and ``most``."""

    def old_check(key: str, value: Any, **bounds: float) -> Any:
        names = {"least": "minimum", "most": "maximum"}
        is_number = check in (checks.check_number, checks.check_optional_number)
        if is_number and isinstance(value, (int, float)) and abs(value) > checks.LARGEST:
            bounds.setdefault("most", sys.float_info.max)  # there was no limit
        return check(key, value, **{names.get(name, name): bound for name, bound in bounds.items()})

    return old_check


number = _with_old_bounds(checks.check_number)
optional_number = _with_old_bounds(checks.check_optional_number)
seconds = _with_old_bounds(checks.check_seconds)
optional_seconds = _with_old_bounds(checks.check_optional_seconds)
whole = _with_old_bounds(checks.check_int)
optional_whole = _with_old_bounds(checks.check_optional_int)


def idle_with_data(fed: Federation) -> Integers:
    """Return the clients that are online, idle and have examples."""
    return fed.idle()
