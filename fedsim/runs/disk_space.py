"""The limits of the disk space for checkpoints, which are also needed for the estimate before a run."""

CHECKPOINTS_ON_DISK = 2
"""Number of checkpoints, including one that is being written. The older one is used if the newest cannot be read."""

LARGEST_RESERVE = 10**9
"""The most bytes in the reserve. A larger checkpoint has the space of the older one, which it replaces."""
