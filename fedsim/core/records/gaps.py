"""Names for what has left a client without passing the channel. Reports read them without loading the simulator."""

BYPASSED = "bypassed"
"""Key of a summary: the warnings about a codec or an attack that has missed something, which reports repeat."""

MESSAGES = "the messages of clients"
"""An entry of ``not_covered``: clients have used ``fed.send`` or ``fed.exchange``."""

UNSENT = "the results of tasks with transfer=False"
"""An entry of ``not_covered``: such results were published, and clients add the noise."""
