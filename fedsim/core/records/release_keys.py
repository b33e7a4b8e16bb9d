"""The keys by which manifests and summaries tell of other releases. :mod:`fedsim.formats` adds them to old runs."""

BEGUN_BY = "begun_by"
"""Key of a manifest: the release that began a run, if another one has continued it."""

DRAWN_NUMBERS = "draws_numbers_of_named_clients"
"""Key of a manifest: True if ``partition=natural`` gives named clients random numbers, even if all take part."""

UNSOUND = "no_continuation"
"""Key of a manifest: why a stopped run cannot go on, although its checkpoint has its model."""

EXACT_SUMS = "exact_sums"
"""Key of a manifest: True if compression leaves no lasting error in the server's sum of the clients' updates."""

UNREADABLE_CHECKPOINTS = "unreadable_checkpoints"
"""Key of a manifest: True if this release cannot read the run's checkpoints."""

FALSE_EPSILON = "false_epsilon"
"""Key of a summary: why the epsilon that the run has stored does not hold."""

SCRIPTS = "scripts"
"""Key of a manifest with the user's files that may have started the run. Only format 3 knows which one it was."""
