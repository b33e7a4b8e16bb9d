"""Puts Flower's *mods*, functions that see each message of a node and its reply, around fedsim's ``ClientApp``."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from flwr.app import Context, Error, Message
from flwr.client import mod as older
from flwr.clientapp import ClientApp, mod
from typing_extensions import override

from fedsim.flower import client_app, internals
from fedsim.flower.bundles import bundle_mod

_Mod = Callable[[Message, Context, Callable[[Message, Context], Message]], Message]

_PRIVACY = "fedsim's updates are not the models that it clips; use privacy=gaussian or privacy=examples"

_REASONS: dict[object, str] = {
    **dict.fromkeys((mod.LocalDpMod, mod.fixedclipping_mod, mod.adaptiveclipping_mod), _PRIVACY),
    **dict.fromkeys((older.LocalDpMod, older.fixedclipping_mod, older.adaptiveclipping_mod), _PRIVACY),
    **dict.fromkeys((older.secagg_mod, older.secaggplus_mod), "fedsim's server has no secure aggregation; remove it"),
}
"""Why mods cannot work. The older ones would let every update pass unprotected, without a message."""


def with_mods(*mods: _Mod) -> ClientApp:
    """Return the ``ClientApp`` of a deployment within Flower's mods; the first one is the outermost.

    With Flower's mods for differential privacy or secure aggregation, the node is rejected before it reads its data,
    and the server logs the reason.
    """
    return _ModifiedApp(mods)


class _FailedTaskError(Exception):
    """Carries a reply with an error past the mods. Flower's own would fail on it, and hide its text."""


class _ModifiedApp(ClientApp):
    def __init__(self, mods: Sequence[_Mod]) -> None:
        super().__init__()
        self._handle: Callable[[Message, Context], Message] = older.make_ffn(_reply_or_raise, [bundle_mod, *mods])
        self._refusals = [
            f"the mod {getattr(known, '__name__', known)} cannot work: {reason}"
            for known, reason in _REASONS.items()
            if any(each is known or known in type(each).__mro__ for each in mods)
        ]

    @override
    def __call__(self, message: Message, context: Context) -> Message:
        if self._refusals:
            return Message(Error(internals.ErrorCode.MOD_FAILED_PRECONDITION, self._refusals[0]), reply_to=message)
        try:
            return self._handle(message, context)
        except _FailedTaskError as failure:
            return Message(failure.args[0], reply_to=message)


def _reply_or_raise(message: Message, context: Context) -> Message:
    reply = client_app.app(message, context)
    if reply.has_error():
        raise _FailedTaskError(reply.error)
    return reply
