"""The partition of a key, and of a message ID."""

import struct
from typing import Any

import grpc

from ._errors import TrunklineError
from ._proto import to_count

PARTITIONS_MAX = 1_024

_SEED = 0x9747B28C
_FACTOR = 0x5BD1E995
_MASK = 0xFFFFFFFF


def partition_for_key(key: str | bytes, partitions: int) -> int:
    """Returns the partition of the messages with this key, in a topic that has `partitions`.

    The servers and Kafka's Java client choose the same one. Use it for messages with a `producer_id`, which must name
    their partition.
    """
    if not isinstance(key, str | bytes):
        raise TypeError(f"key must be bytes or str, not {type(key).__name__}")
    if key == "":
        raise ValueError('key must not be "", which means no key; the empty key is b""')
    hashed = _murmur2(key.encode() if isinstance(key, str) else key) & 0x7FFFFFFF
    return hashed % to_count("partitions", partitions, PARTITIONS_MAX)


def _murmur2(data: bytes) -> int:
    """Returns Austin Appleby's 32-bit MurmurHash2, with Kafka's seed."""
    state, whole = _SEED ^ len(data), len(data) // 4 * 4
    for (word,) in struct.iter_unpack("<I", data[:whole]):
        mixed = word * _FACTOR & _MASK
        state = (state * _FACTOR ^ (mixed ^ mixed >> 24) * _FACTOR) & _MASK
    if rest := data[whole:]:
        state = (state ^ int.from_bytes(rest, "little")) * _FACTOR & _MASK
    state = (state ^ state >> 13) * _FACTOR & _MASK
    return state ^ state >> 15


def id_text(partition: int, message_id: int) -> str:
    """Returns PARTITION:ID, or only the ID in partition 0."""
    return f"{partition}:{message_id}" if partition else str(message_id)


def newest_ids(found: Any) -> list[int]:
    """Returns the highest message ID of each partition in a GetTopicResponse."""
    return [found.watermark, *(info.watermark for info in found.partitions[1:])]


def named_partition(found: Any, partition: int | None) -> int:
    """Returns `partition`, which can be None only if the topic in the GetTopicResponse has one. Fails like a read."""
    count = len(newest_ids(found))
    if partition is None and count == 1:
        return 0
    if partition is not None and to_count("partition", partition, PARTITIONS_MAX - 1, 0) < count:
        return partition
    problem = f"partition must be from 0 to {count - 1}, not {partition}"
    raise TrunklineError(grpc.StatusCode.FAILED_PRECONDITION, problem, "WRONG_PARTITION")
