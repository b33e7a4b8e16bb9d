"""fedsim: a federated learning simulator with heterogeneous clients, virtual time and deterministic results.

All public names are here, such as ``fedsim.simulate`` and ``fedsim.Strategy``; ``__init__.pyi`` lists them. Each is
imported from its module when it is first used, because importing torch takes seconds, and commands such as
``fedsim --help`` do not need it.
"""

from __future__ import annotations

import sys

# `python -m fedsim` searches the current folder for modules first, and would import an untrusted typing.py from there.
if (
    sys.argv[:1] == ["-m"]
    and not sys.flags.safe_path
    and any(word.removeprefix("-m").partition(".")[0] == "fedsim" for word in sys.orig_argv)
):
    del sys.path[0]

from typing import Any

import lazy_loader

from fedsim.legacy import imports as _old_names

_old_names.install()

_find, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)


def __getattr__(name: str) -> Any:
    """Import a public name from its module, or a name of the first release. Python calls this for unknown names."""
    return _find(name) if name in __all__ else _old_names.old_name(__name__, name)
