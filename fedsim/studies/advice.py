"""Adds the Python form to messages that advise an option of ``fedsim compare`` or ``fedsim run -m``."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping

from fedsim.core.errors import ConfigError

OF_SWEEP = {"--allow-changes": "allow_changes=True", "--redo": "redo=True", "--jobs": "jobs="}
"""The arguments of :func:`fedsim.sweep`, by their form on the command line."""

OF_COMPARE = OF_SWEEP | {
    "overwrite=true": 'compare(study, "overwrite=true")',
    "--better": "the key better of the study",
    "--out": "out=",
    "--overwrite": "overwrite=True",
}
"""Those of :func:`fedsim.compare`, whose ``overwrite=True`` repeats no run."""


def with_python_forms(text: str, forms: Mapping[str, str]) -> str:
    """Return a message that ends with the Python ``forms`` of the options that it names, unless it has them."""
    words = re.findall(r"[\w=-]+", text)
    if missing := [forms[each] for each in dict.fromkeys(words) if each in forms and forms[each] not in text]:
        return f"{text} (in Python: {', '.join(missing)})"
    return text


@contextlib.contextmanager
def python_forms_in_errors(forms: Mapping[str, str]) -> Iterator[None]:
    """Within the block, apply :func:`with_python_forms` to rejections. Single runs share their texts."""
    try:
        yield
    except ConfigError as error:
        error.args = (with_python_forms(str(error), forms),)
        raise
