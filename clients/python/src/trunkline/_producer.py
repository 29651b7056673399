"""Pushes messages with producer IDs and sequence numbers, so that retries are deduplicated."""

import os
import re
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from typing import Any, Literal
from uuid import UUID

import grpc
import xxhash

from . import _tracing
from ._connection import SLOW_BYTES_PER_SECOND, Attempt, Connection, log
from ._errors import MaybeStoredError, NotStoredError, PushError, TrunklineError, from_status
from ._proto import Seconds, encode, message_class, set_field

AckLevel = Literal["none", "local", "ordered", "everywhere"]
Payload = bytes | bytearray | memoryview | str

INLINE_BYTES_MAX = 1 << 20
CHUNK_BYTES = 1 << 18
BATCH_MESSAGES_MAX = 1_000
# Below the server's 4 MiB, to leave room for the encoding and the producer IDs.
BATCH_BYTES_MAX = 3 << 20
ATTRIBUTES_MAX = 64
ATTRIBUTES_BYTES_MAX = 16 << 10
PRODUCER_ID_BYTES = 16
# The producer ID is replaced after this many failed pushes, because each leaves a gap and the server allows 1,023.
FAILURES_MAX = 256
# The producer ID is also replaced after this many topics, which bounds the memory for sequence numbers.
TOPICS_MAX = 1 << 16


@dataclass(frozen=True)
class NewMessage:
    """A message for `push_batch`. The fields are the arguments of `push`."""

    payload: Payload
    _: KW_ONLY
    key: str = ""
    attributes: Mapping[str, str] | None = None
    ttl: Seconds | None = None
    delay: Seconds | None = None
    deliver_at: datetime | None = None
    producer_id: str | UUID | bytes = b""
    sequence: int = 0


@dataclass(frozen=True)
class PushResult:
    """The result of a successful push.

    `message_id` is None below the ack level "ordered", and for a delayed message. `duplicate` is true if the server
    has recognized the producer ID and sequence number, which also happens when the client retries.
    """

    message_id: int | None
    receipt: str
    duplicate: bool


class _Push:
    """One message, and the outcome of its attempts."""

    def __init__(self, new: NewMessage, trace_context: dict[str, str]) -> None:
        self.message = encode(
            "Message",
            key=new.key,
            attributes=new.attributes,
            ttl=new.ttl,
            delay=new.delay,
            deliver_at=new.deliver_at,
            producer_id=None if new.producer_id in (None, "", b"") else _producer_id(new.producer_id),
        )
        set_field(self.message, "producer_sequence", new.sequence or None, "sequence")
        if trace_context and not _tracing.context_of(self.message.attributes):
            _add_if_room(self.message.attributes, trace_context)
        payload = _bytes(new.payload)
        self.large_payload = payload if len(payload) > INLINE_BYTES_MAX else b""
        self.message.payload = b"" if self.large_payload else payload
        self.size = self.message.ByteSize() + len(self.large_payload)
        self.result: PushResult | None = None
        self.error: TrunklineError | None = None
        self.is_maybe_stored = False

    def fail(self, error: TrunklineError) -> None:
        self.error = error
        self.is_maybe_stored |= not error._is_not_stored

    def outcome(self, batch_error: TrunklineError) -> PushResult | PushError:
        """Returns the result. A message that was never sent gets the error that has ended its batch."""
        return self.result or _push_error(self.error or batch_error, self.is_maybe_stored)


def _push_error(error: TrunklineError, is_maybe_stored: bool) -> PushError:
    kind = MaybeStoredError if is_maybe_stored else NotStoredError
    return kind(error.code, error.message, error.reason, error.retry_delay)


def _bytes(payload: Payload) -> bytes:
    if isinstance(payload, str):
        return payload.encode()
    try:
        return payload if isinstance(payload, bytes) else bytes(memoryview(payload))
    except TypeError:
        raise TypeError(f"payload must be bytes or str, not {type(payload).__name__}") from None


def _producer_id(value: object) -> bytes:
    """Accepts the same texts as `trunkline push --producer`."""
    match value:
        case UUID():
            return value.bytes
        case bytes() if len(value) == PRODUCER_ID_BYTES:
            return value
        case str() if re.fullmatch("[0-9a-fA-F]{32}", digits := value.replace("-", "")):
            return bytes.fromhex(digits)
        case str() if len(value.encode()) <= PRODUCER_ID_BYTES:
            return value.encode().ljust(PRODUCER_ID_BYTES, b"\0")
    raise ValueError(f"producer_id must be a name of 1 to 16 bytes, a UUID, or exactly 16 bytes, not {value!r}")


def _add_if_room(attributes: Any, more: dict[str, str]) -> None:
    """Adds attributes unless that would exceed the limits, because tracing must not make a push fail."""
    merged = {**attributes, **more}
    size = sum(len(name.encode()) + len(value.encode()) for name, value in merged.items())
    if len(merged) <= ATTRIBUTES_MAX and size <= ATTRIBUTES_BYTES_MAX:
        attributes.update(more)


def _requests(pushes: list[_Push]) -> Iterator[list[_Push]]:
    """Splits a batch into the messages of each request. A large message is alone."""
    part: list[_Push] = []
    size = 0
    for push in pushes:
        is_full = len(part) == BATCH_MESSAGES_MAX or size + push.size > BATCH_BYTES_MAX
        if part and (is_full or push.large_payload or part[0].large_payload):
            yield part
            part, size = [], 0
        part.append(push)
        size += push.size
    if part:
        yield part


class Producer:
    """Numbers and sends the messages of one process."""

    def __init__(self, connection: Connection) -> None:
        self._connection, self._lock, self._has_warned = connection, threading.Lock(), False
        self._replace_id()

    def _replace_id(self) -> None:
        # The prefix marks the ID as generated, so the server can forget it after a day.
        self._id, self._failures = b"\xff" * 4 + os.urandom(12), 0
        self._sequences: dict[str, int] = {}

    async def push(
        self, topic: str, messages: Sequence[NewMessage], ack_level: AckLevel | None, require_topic: bool
    ) -> list[PushResult]:
        """Pushes messages in order, and stops at the first request that fails."""
        header = encode("PushRequest", topic=topic, ack_level=ack_level, require_topic=require_topic)
        with _tracing.span("send", topic) as span:
            context = _tracing.current_context()
            pushes = [_Push(message, context) for message in messages]
            try:
                for part in _requests(pushes):
                    await self._send_numbered(header, part)
            except TrunklineError as cause:
                error = _push_error(cause, any(push.result or push.is_maybe_stored for push in pushes))
                error.results = [push.outcome(cause) for push in pushes]
                raise error from None
            results = [push.result for push in pushes if push.result]
            if len(results) == 1:
                span.set_message_id(results[0].message_id)
            else:
                span.set_message_count(len(results))
            return results

    async def _send_numbered(self, header: Any, pushes: list[_Push]) -> None:
        numbered = [push for push in pushes if not (push.message.producer_id or push.message.producer_sequence)]
        with self._lock:
            if self._failures >= FAILURES_MAX or len(self._sequences) >= TOPICS_MAX:
                self._replace_id()
            for push in numbered:
                sequence = self._sequences[header.topic] = self._sequences.get(header.topic, 0) + 1
                push.message.producer_id, push.message.producer_sequence = self._id, sequence
        try:
            await self._send(header, pushes)
        except TrunklineError as error:
            failed = [push for push in pushes if not push.result]
            is_rejected = not any(push.is_maybe_stored for push in failed) and set(failed) <= set(numbered)
            if error.reason != "PRODUCER_LIMIT" or not is_rejected:
                raise
            if not self._has_warned:
                self._has_warned = True
                log.warning("pushing to %s without deduplication: %s", header.topic, error.message)
            for push in failed:
                push.message.producer_id, push.message.producer_sequence = b"", 0
            await self._send(header, failed)
        finally:
            with self._lock:
                self._failures += sum(not push.result for push in numbered)

    async def _send(self, header: Any, pushes: list[_Push]) -> None:
        """Sends one request, and then repeats those of its messages that have failed."""

        async def run(attempt: Attempt) -> None:
            pending = [push for push in pushes if not push.result]
            try:
                results = await _send_once(attempt, header, pending)
            except TrunklineError as error:
                for push in pending:
                    push.fail(error)
                raise
            for push, result in zip(pending, results, strict=True):
                if result.HasField("error"):
                    push.fail(from_status(result.error))
                else:
                    push.result = PushResult(result.message_id or None, result.receipt, result.duplicate)
            if errors := [push.error for push in pending if push.error and not push.result]:
                # An error that no retry can fix ends the call.
                raise min(errors, key=lambda error: error.retryable)

        def may_retry(_: TrunklineError) -> bool:
            return all(push.result or push.message.producer_id or not push.is_maybe_stored for push in pushes)

        await self._connection.retry(run, sum(push.size for push in pushes) / SLOW_BYTES_PER_SECOND, may_retry)


async def _send_once(attempt: Attempt, header: Any, pushes: list[_Push]) -> Any:
    """Returns the server's PushResult for each message."""
    fields = {"topic": header.topic, "ack_level": header.ack_level, "require_topic": header.require_topic}
    if not (payload := pushes[0].large_payload):
        request = message_class("PushRequest")(messages=[push.message for push in pushes], **fields)
        return (await attempt.invoke("Push", request)).results

    def requests() -> Iterator[Any]:
        new = message_class("PushStreamRequest")
        yield new(large={"message": pushes[0].message, "payload_bytes": len(payload)}, **fields)
        for offset in range(0, len(payload), CHUNK_BYTES):
            data = payload[offset : offset + CHUNK_BYTES]
            yield new(chunk={"data": data, "checksum": xxhash.xxh3_64_intdigest(data)})

    async with aclosing(attempt.stream("PushStream", requests())) as stream:
        async for response in stream:
            if response.throttled:
                attempt.restart_timeout()
            if response.results:
                return [response.results[0].result]
    raise TrunklineError(grpc.StatusCode.UNAVAILABLE, "the stream ended without a result")
