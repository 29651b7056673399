"""Pushes messages with producer IDs and sequence numbers, so that retries are deduplicated."""

import os
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import grpc
import xxhash

from ._connection import Attempt, Connection, log
from ._errors import MaybeStoredError, NotStoredError, TrunklineError, from_status
from ._message import SLOW_BYTES_PER_SECOND
from ._proto import message_class

INLINE_BYTES_MAX = 1 << 20
CHUNK_BYTES = 1 << 18
# The producer ID is replaced after this many failed pushes, because each leaves a gap and the server allows 1,023.
FAILURES_MAX = 256
# The producer ID is also replaced after this many topics, which bounds the memory for sequence numbers.
TOPICS_MAX = 1 << 16


@dataclass(frozen=True)
class PushResult:
    """The result of a successful push.

    `message_id` is None below the ack level "ordered", and for a delayed message. `duplicate` is true if the server
    has recognized the producer ID and sequence number, which also happens when the client retries.
    """

    message_id: int | None
    receipt: str
    duplicate: bool


class Producer:
    def __init__(self, connection: Connection) -> None:
        self._connection, self._lock, self._has_warned = connection, threading.Lock(), False
        self._replace_id()

    def _replace_id(self) -> None:
        # The prefix marks the ID as generated, so the server can forget it after a day.
        self._id, self._failures = b"\xff" * 4 + os.urandom(12), 0
        self._sequences: dict[str, int] = {}

    def push(self, request: Any, payload: bytes) -> PushResult:
        """Pushes the only message of a PushRequest, whose payload is passed separately."""
        [message] = request.messages
        if message.producer_id or message.producer_sequence:
            return self._push(request, payload)
        with self._lock:
            if self._failures >= FAILURES_MAX or len(self._sequences) >= TOPICS_MAX:
                self._replace_id()
            sequence = self._sequences[request.topic] = self._sequences.get(request.topic, 0) + 1
            message.producer_id, message.producer_sequence = self._id, sequence
        try:
            return self._push(request, payload)
        except TrunklineError as error:
            if not (error.reason == "PRODUCER_LIMIT" and isinstance(error, NotStoredError)):
                with self._lock:
                    self._failures += 1
                raise
            if not self._has_warned:
                self._has_warned = True
                log.warning("pushing to %s without deduplication: %s", request.topic, error.message)
        message.producer_id, message.producer_sequence = b"", 0
        return self._push(request, payload)

    def _push(self, request: Any, payload: bytes) -> PushResult:
        [message] = request.messages
        is_large, is_maybe_stored = len(payload) > INLINE_BYTES_MAX, False
        if not is_large:
            message.payload = payload

        def run(attempt: Attempt) -> PushResult:
            result = _push_large(attempt, request, payload) if is_large else attempt.invoke("Push", request).results[0]
            if result.HasField("error"):
                raise from_status(result.error)
            return PushResult(result.message_id or None, result.receipt, result.duplicate)

        def may_retry(error: TrunklineError) -> bool:
            nonlocal is_maybe_stored
            is_maybe_stored |= not error._is_not_stored
            return bool(message.producer_id) or not is_maybe_stored

        try:
            return self._connection.retry(run, len(payload) / SLOW_BYTES_PER_SECOND, may_retry)
        except TrunklineError as error:
            outcome = MaybeStoredError if is_maybe_stored else NotStoredError
            raise outcome(error.code, error.message, error.reason, error.retry_delay) from None


def _push_large(attempt: Attempt, request: Any, payload: bytes) -> Any:
    def requests() -> Iterator[Any]:
        new = message_class("PushStreamRequest")
        large = {"message": request.messages[0], "payload_bytes": len(payload)}
        yield new(topic=request.topic, ack_level=request.ack_level, large=large)
        for offset in range(0, len(payload), CHUNK_BYTES):
            data = payload[offset : offset + CHUNK_BYTES]
            yield new(chunk={"data": data, "checksum": xxhash.xxh3_64_intdigest(data)})

    with closing(attempt.stream("PushStream", requests())) as stream:
        for response in stream:
            if response.throttled:
                attempt.restart_timeout()
            if response.results:
                return response.results[0].result
    raise TrunklineError(grpc.StatusCode.UNAVAILABLE, "the stream ended without a result")
