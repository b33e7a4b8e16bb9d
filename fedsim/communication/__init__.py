"""Changes of models and updates on their way between the server and the clients.

:class:`Channel` computes the tensor that arrives after attacks, privacy noise and lossy compression. The modules of
this package define these three. :func:`message_bytes` computes the size of a message from shapes and dtypes, because a
simulation must know how long a transfer takes before the tensors exist.
"""

from fedsim.communication.channel import Channel, Compressed
from fedsim.communication.sizes import message_bytes

__all__ = ["Channel", "Compressed", "message_bytes"]
