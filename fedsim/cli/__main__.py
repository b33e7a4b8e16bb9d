"""``python -m fedsim.cli``, as in the first release: the same as ``python -m fedsim``."""

from __future__ import annotations

import sys

from fedsim.cli.main import main

if __name__ == "__main__":  # processes of a sweep import this module, too
    sys.exit(main())
