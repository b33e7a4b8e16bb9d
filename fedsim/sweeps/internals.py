"""The names of Hydra that are not part of its public interface. Other modules get them only from here.

After an upgrade of Hydra, this is the file to revise. fedsim uses no private name of OmegaConf.

Besides, fedsim uses three attributes of ``GlobalHydra.instance().hydra``, whose class is private: ``multirun``,
``config_loader`` and ``shell_completion``. The public way to them, ``hydra.main``, reads ``sys.argv`` and exits.
"""

from __future__ import annotations

from hydra._internal.callbacks import Callbacks  # a launcher needs them, and only `hydra.main` creates them

__all__ = ["Callbacks"]
