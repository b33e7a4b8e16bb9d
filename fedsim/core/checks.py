"""Checks of settings. Each returns the value, or raises an error with the key, the value and what is allowed."""

from __future__ import annotations

import difflib
import math
import re
import sys
import unicodedata
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from fedsim.core.errors import ConfigError, ListForNumberError

MAXIMUM_LISTED = 12
"""If more names than this are allowed, a message that suggests a similar name does not list all names."""


def similar_name(name: str, allowed: Iterable[str], cutoff: float = 0.6) -> str | None:
    """Return the allowed name that was probably meant; None if none is similar."""
    by_lower_case = {each.lower(): each for each in sorted(map(str, allowed), reverse=True)}
    similar = difflib.get_close_matches(str(name).lower(), by_lower_case, n=1, cutoff=cutoff)
    return by_lower_case[similar[0]] if similar else None


def suggest(name: str, allowed: Iterable[str]) -> str:
    """Return the end of a message about an unknown name, such as ``did you mean 'fedavg'? (allowed: ...)``."""
    names = sorted(str(each) for each in allowed)
    similar = similar_name(name, names)
    listed = ", ".join(names) if names else "nothing"
    if similar is None:
        return f"allowed: {listed}"
    question = f"did you mean '{similar}'?"
    return f"{question} (allowed: {listed})" if len(names) <= MAXIMUM_LISTED else question


# Each check returns the value in its plain Python type, or raises a ConfigError that names `key`.


def reject_truth_value(key: str, value: Any) -> None:
    """Reject a truth value where a name is expected."""
    if isinstance(value, bool):
        raise ConfigError(f"{key}={value}: must be a name; in yaml, a name such as no, yes, on or off needs quotes")


def check_choice(key: str, value: Any, allowed: Iterable[str]) -> str:
    """Require one of the names in ``allowed``."""
    names = list(allowed)
    if value not in names:
        reject_truth_value(key, value)
        raise ConfigError(f"{key}={value}: unknown name, {suggest(str(value), names)}")
    return str(value)


def check_bool(key: str, value: Any) -> bool:
    """Require true or false."""
    if not isinstance(value, (bool, getattr(sys.modules.get("numpy"), "bool_", bool))):
        raise ConfigError(f"{key}={value}: must be true or false{_about_quotes(value, (bool,))}")
    return bool(value)


LARGEST = 10**15
"""Maximum of settings without another bound. It is exact as a float, and its square does not overflow in float32."""

MOST_ITERATIONS = 10**6
"""Maximum of a setting that repeats a computation within one step or round, where no limit of the run can end it."""

LONGEST_SECONDS = 1e9
"""The longest duration that a setting may give, in virtual seconds (31 years)."""


def check_number(
    key: str,
    value: Any,
    *,
    minimum: float = -math.inf,
    maximum: float = math.inf,
    above: float = -math.inf,
    below: float = math.inf,
) -> float:
    """Require a finite number with ``minimum <= value <= maximum`` and ``above < value < below``."""
    bounds = ((">=", minimum), (">", above), ("<=", maximum), ("<", below))
    allowed = " and ".join(f"{sign} {bound:g}" for sign, bound in bounds if math.isfinite(bound))
    allowed = allowed or "(any finite value)"
    if not isinstance(value, (bool, int, float)) and hasattr(value, "item"):
        value = value.item()  # NumPy and torch scalars
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise _no_number(key, value, f"a number {allowed}")
    try:
        checked = float(value)
    except OverflowError:  # an integer of hundreds of digits
        checked = math.inf
    if not math.isfinite(checked):
        raise ConfigError(f"{key}={checked}: must be a finite number {allowed}")
    if maximum == math.inf and abs(checked) > LARGEST:
        raise ConfigError(f"{key}={value}: must be a number {allowed}, and no larger than {LARGEST:g}")
    if not (minimum <= checked <= maximum and above < checked < below):
        raise ConfigError(f"{key}={value}: must be a number {allowed}")
    return checked


def check_per_client(key: str, value: Any, **bounds: float) -> float | list[float]:
    """Require one number, or a list or an array with a number for each client; see :func:`check_number`."""
    value = without_omegaconf(value)
    if isinstance(value, list | tuple) or math.prod(getattr(value, "shape", ())) > 1:
        return [check_number(key, each, **bounds) for each in value]
    return check_number(key, value, **bounds)


def check_length(key: str, value: Any, clients: int) -> None:
    """Require that a setting, if it is a list, has an entry for each client."""
    if isinstance(value, list) and len(value) != clients:
        raise ListForNumberError(f"{key}: {len(value)} numbers for {clients} clients; give one per client")


def check_optional_number(key: str, value: Any, **bounds: float) -> float | None:
    """:func:`check_number`, or None."""
    return None if value is None else check_number(key, value, **bounds)


def check_seconds(key: str, value: Any, **bounds: float) -> float:
    """Require a duration in virtual seconds, at most ``LONGEST_SECONDS``; ``bounds`` as in :func:`check_number`."""
    return check_number(key, value, maximum=LONGEST_SECONDS, **bounds)


def check_optional_seconds(key: str, value: Any, **bounds: float) -> float | None:
    """:func:`check_seconds`, or None."""
    return None if value is None else check_seconds(key, value, **bounds)


def check_int(key: str, value: Any, *, minimum: int = 0, maximum: int = LARGEST) -> int:
    """Require a whole number with ``minimum <= value <= maximum``; 3.0 is accepted as 3."""
    try:
        number = check_number(key, value, maximum=sys.float_info.max)
    except ConfigError:  # no number at all; the message below fits better
        number = math.nan
    if math.isfinite(number) and number == int(number) and minimum <= number <= maximum:
        return int(value)
    has_own_maximum = maximum != LARGEST
    allowed = f"from {minimum} to {maximum}" if has_own_maximum or number > maximum else f">= {minimum}"
    raise _no_number(key, value, f"a whole number {allowed}")


def _no_number(key: str, value: Any, wanted: str) -> ConfigError:
    kind = ListForNumberError if isinstance(value, list) else ConfigError
    return kind(f"{key}={value}: must be {wanted}{_about_quotes(value, (int, float))}")


def _about_quotes(value: Any, wanted: tuple[type, ...]) -> str:
    """Return the end of a message about a text that looks like a value of a ``wanted`` type; otherwise nothing."""
    if isinstance(value, str) and type(parse_scalar(value)) in wanted:
        return f", not the text {value!r}; give it without quotation marks"
    return ""


def check_optional_int(key: str, value: Any, *, minimum: int = 0, maximum: int = LARGEST) -> int | None:
    """:func:`check_int`, or None."""
    return None if value is None else check_int(key, value, minimum=minimum, maximum=maximum)


def check_accuracy(key: str, value: float) -> float:
    """Require an accuracy, a number > 0 and <= 1. The message for a percentage suggests the fraction."""
    if 1 < value <= 100:
        raise ConfigError(f"{key}={value:g}: accuracy is in (0, 1], did you mean {value / 100:g}?")
    return check_number(key, value, above=0, maximum=1)


def check_path(key: str, value: Any) -> Path:
    """Require the path of a file or folder, which need not exist; ``~`` is expanded."""
    reject_truth_value(key, value)
    text = str(value)
    if not isinstance(value, (str, Path)) or not text or "\0" in text:
        raise ConfigError(f"{key}={value}: must be the path of a file or folder")
    try:
        path = Path(text).expanduser()
        path.exists()
    except OSError as error:  # the name is too long, or a parent folder is not readable
        raise ConfigError(f"{key}={value}: cannot be accessed: {error.strerror}") from None
    except RuntimeError:  # ~name of an unknown user
        raise ConfigError(f"{key}={value}: there is no home directory of this name") from None
    return path


def is_omegaconf(value: Any) -> bool:
    """Return whether a value is a list or mapping of OmegaConf, without importing it."""
    return issubclass(type(value), getattr(sys.modules.get("omegaconf"), "Container", ()))


def without_omegaconf(value: Any) -> Any:
    """Return a value with lists and dictionaries in place of OmegaConf's containers, which are resolved.

    Raises:
        ConfigError: if one of their values is missing or cannot be resolved.
    """
    if type(value) is dict:
        return {key: without_omegaconf(each) for key, each in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(without_omegaconf, value))
    if not is_omegaconf(value):
        return value
    omegaconf = sys.modules["omegaconf"]
    try:
        return omegaconf.OmegaConf.to_container(value, resolve=True, throw_on_missing=True, enum_to_str=True)
    except omegaconf.errors.OmegaConfBaseException as error:
        raise ConfigError(f"{error.full_key}: {str(error).splitlines()[0]}; give it a value") from None


def parse_scalar(value: Any) -> Any:
    """Convert a text such as ``"08"`` or ``"true"`` to a number or a truth value; return other values unchanged."""
    text = value.strip() if isinstance(value, str) else ""
    if re.fullmatch(r"[+-]?[0-9]{1,300}", text):
        return int(text)
    if re.fullmatch(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?", text):
        return float(text)
    return {"true": True, "false": False}.get(text.lower(), value)


def two_spellings(names: Iterable[str], plain: Callable[[str], str]) -> tuple[str, str] | None:
    """Return two different names that have the same ``plain`` form; None if there are none."""
    first: dict[str, str] = {}
    return next(((seen, name) for name in names if (seen := first.setdefault(plain(name), name)) != name), None)


def normal_name(name: Any) -> str:
    """Return a name in Unicode's form NFKC, without invisible characters, and with single spaces between its words."""
    visible = re.sub("[\xad\u200b\u200e\u200f\u2060\ufeff]", "", unicodedata.normalize("NFKC", str(name)))
    return " ".join(visible.split()) or str(name)  # a space and a line break may be two classes


def plain_name(name: Any) -> str:
    """Return a name without the differences of letter case, spaces and underscores."""
    return re.sub(r"[\s_\ufeff]+", " ", normal_name(name)).strip().casefold()
