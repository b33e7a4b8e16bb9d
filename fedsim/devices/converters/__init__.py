"""Readers of the device files of other simulators, for ``fedsim traces``."""
