"""Reads and resumes the runs of earlier releases, and finds the corrected results that concern them.

Stopped runs of the releases up to 0.4.0 keep some of their behaviour. Every later correction applies to stopped runs.

Unlike the rest of ``legacy``, this package lies above ``runs``. ``pyproject.toml`` lists the modules that may load it.
"""
