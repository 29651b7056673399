"""Compresses messages together, as a record batch of Apache Kafka: https://kafka.apache.org/documentation/#recordbatch.

The libraries of the extra "compression" are imported only when they are needed.
"""

import importlib
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, get_args

from ._message import are_headers_allowed, headers_of, key_bytes_of
from ._proto import message_class

Compression = Literal["lz4", "zstd"]

KEY_BYTES_MAX = 1 << 10

_VERSION = 2
# The attribute of a batch whose records have no timestamps.
_LOG_APPEND_TIME = 0b1000
# Stands for a null value, and for a missing timestamp, leader epoch or Kafka producer.
_NONE = -1


@dataclass(frozen=True)
class Compressor:
    """Encodes messages with one algorithm."""

    # The algorithm's number in the attributes of a batch.
    _number: int
    _compress: Callable[[bytes], bytes]
    _crc32c: Callable[[bytes], int]

    @classmethod
    def load(cls, compression: Compression) -> "Compressor":
        """Raises ValueError for an unknown algorithm, and ImportError if a library is missing."""
        if compression not in get_args(Compression):
            raise ValueError(f"compression must be one of 'lz4', 'zstd', not {compression!r}")
        try:
            crc32c = importlib.import_module("google_crc32c").value
            if compression == "zstd":
                return cls(4, importlib.import_module("zstandard").compress, crc32c)
            return cls(3, partial(importlib.import_module("lz4.frame").compress, block_linked=False), crc32c)
        except ImportError as error:
            raise ImportError(f"compression needs the extra trunkline[compression]: {error}") from error

    def encode(self, messages: Sequence[Any]) -> Any:
        """Returns an EncodedBatch, or None if one cannot describe the messages or would not make them smaller."""
        first = messages[0]
        if not all(_fits(message, first, offset) for offset, message in enumerate(messages)):
            return None
        times = [message.timestamp.ToMilliseconds() if message.HasField("timestamp") else _NONE for message in messages]
        plain = b"".join(_record(message, offset, times[offset] - times[0]) for offset, message in enumerate(messages))
        compressed = self._compress(plain)
        if len(compressed) >= len(plain):
            return None
        attributes, highest = self._number, max(times)
        if highest == _NONE:
            attributes, highest = attributes | _LOG_APPEND_TIME, time.time_ns() // 1_000_000
        count = len(messages)
        checked = struct.pack(">hiqqqhii", attributes, count - 1, times[0], highest, _NONE, _NONE, _NONE, count)
        checked += compressed
        rest = struct.pack(">ibI", _NONE, _VERSION, self._crc32c(checked)) + checked
        return message_class("EncodedBatch")(
            records=struct.pack(">qi", 0, len(rest)) + rest,
            producer_id=first.producer_id,
            producer_sequence=first.producer_sequence,
            ttl=first.ttl if first.HasField("ttl") else None,
            partition=first.partition if first.HasField("partition") else None,
        )


def _fits(message: Any, first: Any, offset: int) -> bool:
    """Returns whether `message` can be at `offset` in the batch that starts with `first`.

    The server allows more in a batch than in a Message. Compression must not change which messages it rejects.
    """
    return bool(
        message.producer_id == first.producer_id
        and message.producer_sequence == (first.producer_sequence + offset if first.producer_id else 0)
        and (message.HasField("ttl"), message.ttl) == (first.HasField("ttl"), first.ttl)
        and (message.HasField("partition"), message.partition) == (first.HasField("partition"), first.partition)
        and not (message.HasField("delay") or message.HasField("deliver_at"))
        and not (message.all_partitions and message.HasField("partition"))
        and message.timestamp.seconds >= 0
        and len(key_bytes_of(message) or b"") <= KEY_BYTES_MAX
        and are_headers_allowed(headers_of(message))
    )


def _record(message: Any, offset: int, time_delta: int) -> bytes:
    headers, payload = headers_of(message), None if message.null_payload else message.payload
    parts = [b"\0", _varint(time_delta), _varint(offset), _sized(key_bytes_of(message)), _sized(payload)]
    parts += [_varint(len(headers)), *(_sized(name.encode()) + _sized(value) for name, value in headers)]
    return _sized(b"".join(parts))


def _sized(data: bytes | None) -> bytes:
    return _varint(_NONE) if data is None else _varint(len(data)) + data


def _varint(number: int) -> bytes:
    """Returns the zigzag encoding of a 64-bit number."""
    rest, encoded = (number << 1) ^ (number >> 63), bytearray()
    while rest > 0x7F:
        encoded.append(rest & 0x7F | 0x80)
        rest >>= 7
    encoded.append(rest)
    return bytes(encoded)
