"""Bundles the small records of a message, so that Flower sends them in a few requests.

Flower makes an *object* of each record, each array and each chunk of an array. Each object is pushed to the superlink
and pulled from it in requests of their own, and each of these takes several statements in its database. A task and its
reply have 18 objects, which take much longer than their bytes. In bundles they have six or seven.

A bundle is the bytes of all small records, cut into *pieces* of the size of Flower's chunks, which a slow link can
carry in time. Only the link has bundles: strategies, local rules and mods see the records of
:mod:`fedsim.flower.messages`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, RecordDict

from fedsim.flower import internals
from fedsim.flower.messages import MessageError

LARGEST_BUNDLED_ARRAYS = 2**20
"""A record with more bytes in its arrays stays as it is. Its transfer outweighs its requests, and the superlink stores
a model that several nodes get only once."""

_PIECE = "bundle.{}"


def is_bundled(message: Message) -> bool:
    """Return whether a message has a bundle."""
    return message.has_content() and _PIECE.format(0) in message.content


def bundled(content: RecordDict) -> RecordDict:
    """Return the records to send in place of these."""
    result, bundle = RecordDict(), ConfigRecord()
    for name, record in content.items():
        if isinstance(record, ConfigRecord):
            bundle[name] = record.deflate()
        elif isinstance(record, ArrayRecord) and _bytes_in(record) <= LARGEST_BUNDLED_ARRAYS:
            bundle[name] = [_deflated_array(key, array) for key, array in record.items()]
        else:
            result[name] = record
    data, size = bundle.deflate(), internals.ARRAY_CHUNK_BYTES
    for number, start in enumerate(range(0, len(data), size)):
        result[_PIECE.format(number)] = ConfigRecord({"bytes": data[start : start + size]})
    return result


def unbundled(content: RecordDict) -> RecordDict:
    """Return the records from which :func:`bundled` has made these.

    Raises:
        MessageError: if the bundle is damaged.
    """
    records: dict[str, Any] = dict(content)
    pieces: list[Any] = []
    while _PIECE.format(len(pieces)) in records:
        pieces.append(records.pop(_PIECE.format(len(pieces))))
    try:
        bundle = ConfigRecord.inflate(b"".join(piece["bytes"] for piece in pieces))
        return RecordDict(records | {name: _inflated_record(value) for name, value in bundle.items()})
    except Exception as error:  # a node may send any bytes, and Flower and protobuf have errors of many classes
        raise MessageError(f"its bundle of records is damaged ({type(error).__name__})") from None


def bundle_mod(message: Message, context: Context, handle: Callable[[Message, Context], Message]) -> Message:
    """A node's outermost mod, within which there are no bundles. The reply gets one if the message has one."""
    if not is_bundled(message):
        return handle(message, context)
    message.content = unbundled(message.content)
    reply = handle(message, context)
    if reply.has_content():
        reply.content = bundled(reply.content)
    return reply


def _bytes_in(record: ArrayRecord) -> int:
    return sum(len(array.data) for array in record.values())


def _deflated_array(key: str, array: Array) -> bytes:
    head = {"key": key, "dtype": array.dtype, "stype": array.stype}
    return ConfigRecord({**head, "shape": list(array.shape), "data": array.data}).deflate()


def _inflated_record(value: Any) -> ConfigRecord | ArrayRecord:
    if isinstance(value, bytes):
        return ConfigRecord.inflate(value)
    record = ArrayRecord()
    for deflated in value:
        fields: Any = ConfigRecord.inflate(deflated)
        record[fields["key"]] = Array(fields["dtype"], tuple(fields["shape"]), fields["stype"], fields["data"])
    return record
