"""Pushes messages with producer IDs and sequence numbers, so that retries are deduplicated."""

import os
import re
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from typing import Any, Literal
from uuid import UUID

import grpc
import xxhash

from . import _tracing
from ._batch import Compression, Compressor
from ._connection import SLOW_BYTES_PER_SECOND, Attempt, Connection, log
from ._errors import MaybeStoredError, NotStoredError, PushError, TrunklineError, from_status
from ._message import are_headers_allowed, headers_of
from ._proto import Seconds, encode, message_class, set_field

AckLevel = Literal["none", "local", "ordered", "everywhere"]
Payload = bytes | bytearray | memoryview | str
Headers = Sequence[tuple[str, Payload | None]]

INLINE_BYTES_MAX = 1 << 20
CHUNK_BYTES = 1 << 18
BATCH_MESSAGES_MAX = 1_000
# Below the server's 4 MiB, to leave room for the encoding and the producer IDs.
BATCH_BYTES_MAX = 3 << 20
PRODUCER_ID_BYTES = 16
# The producer ID is replaced after this many failed pushes, because each leaves a gap and the server allows 1,023.
FAILURES_MAX = 256
# The producer ID is also replaced after this many topics, which bounds the memory for sequence numbers.
TOPICS_MAX = 1 << 16


@dataclass(frozen=True)
class NewMessage:
    """A message for `push_batch`. The fields are the arguments of `push`."""

    payload: Payload | None
    _: KW_ONLY
    key: str | bytes | None = None
    attributes: Mapping[str, str] | None = None
    headers: Headers | None = None
    timestamp: datetime | None = None
    ttl: Seconds | None = None
    delay: Seconds | None = None
    deliver_at: datetime | None = None
    producer_id: str | UUID | bytes = b""
    sequence: int = 0


@dataclass(frozen=True)
class PushResult:
    """The result of a successful push.

    `message_id` is None below the ack level "ordered", and for a delayed message. `duplicate` is true if the server
    has recognized the producer ID and sequence number, which also happens when the client retries. The `receipt` of
    a compressed message can have the form RECEIPT.OFFSET, which are the two fields of a GetReceiptRequest.
    """

    message_id: int | None
    receipt: str
    duplicate: bool


class _Push:
    """One message, and the outcome of its attempts."""

    def __init__(self, new: NewMessage, trace_context: dict[str, str]) -> None:
        self.message = encode(
            "Message",
            attributes=new.attributes,
            timestamp=new.timestamp,
            null_payload=new.payload is None,
            ttl=new.ttl,
            delay=new.delay,
            deliver_at=new.deliver_at,
            producer_id=_producer_id(new.producer_id) if new.producer_id else None,
        )
        set_field(self.message, "binary_key" if isinstance(new.key, bytes) else "key", new.key, "key")
        _add_headers(self.message, new.headers or ())
        set_field(self.message, "producer_sequence", new.sequence or None, "sequence")
        if trace_context and not _has_trace_context(self.message):
            _add_if_room(self.message, trace_context)
        payload = b"" if new.payload is None else _bytes("payload", new.payload)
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


def _bytes(argument: str, value: Payload) -> bytes:
    if isinstance(value, str):
        return value.encode()
    try:
        return value if isinstance(value, bytes) else bytes(memoryview(value))
    except TypeError:
        raise TypeError(f"{argument} must be bytes or str, not {type(value).__name__}") from None


def _add_headers(message: Any, headers: Headers) -> None:
    for header in headers if isinstance(headers, Iterable) else [headers]:
        if not (isinstance(header, tuple | list) and len(header) == 2 and isinstance(header[0], str)):
            raise TypeError("headers must be a list of pairs, (name, value), in which each name is a str")
        name, value = header
        message.headers.add(name=name, value=None if value is None else _bytes(f"headers value of {name!r}", value))


def _has_trace_context(message: Any) -> bool:
    names = (*message.attributes, *(header.name for header in message.headers))
    return bool(_tracing.context_of(dict.fromkeys(names, "")))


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


def _add_if_room(message: Any, more: dict[str, str]) -> None:
    """Adds attributes unless that would exceed the limits, because tracing must not make a push fail."""
    if are_headers_allowed([*headers_of(message), *((name, text.encode()) for name, text in more.items())]):
        message.attributes.update(more)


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
        self,
        topic: str,
        messages: Sequence[NewMessage],
        ack_level: AckLevel | None,
        require_topic: bool,
        compression: Compression | None,
    ) -> list[PushResult]:
        """Pushes messages in order, and stops at the first request that fails."""
        header = encode("PushRequest", topic=topic, ack_level=ack_level, require_topic=require_topic)
        compressor = None if compression is None else Compressor.load(compression)
        with _tracing.span("send", topic) as span:
            context = _tracing.current_context()
            pushes = [_Push(message, context) for message in messages]
            try:
                for part in _requests(pushes):
                    await self._send_numbered(header, part, compressor)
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

    async def _send_numbered(self, header: Any, pushes: list[_Push], compressor: Compressor | None) -> None:
        numbered = [push for push in pushes if not (push.message.producer_id or push.message.producer_sequence)]
        with self._lock:
            if self._failures >= FAILURES_MAX or len(self._sequences) >= TOPICS_MAX:
                self._replace_id()
            for push in numbered:
                sequence = self._sequences[header.topic] = self._sequences.get(header.topic, 0) + 1
                push.message.producer_id, push.message.producer_sequence = self._id, sequence
        try:
            await self._send(header, pushes, compressor)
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
            await self._send(header, failed, compressor)
        finally:
            with self._lock:
                self._failures += sum(not push.result for push in numbered)

    async def _send(self, header: Any, pushes: list[_Push], compressor: Compressor | None) -> None:
        """Sends one request, and then repeats those of its messages that have failed."""

        async def run(attempt: Attempt) -> None:
            pending = [push for push in pushes if not push.result]
            try:
                results = await _send_once(attempt, header, pending, compressor)
            except TrunklineError as error:
                for push in pending:
                    push.fail(error)
                raise
            singles = [(result, offset) for result in results for offset in range(result.count or 1)]
            for push, (result, offset) in zip(pending, singles, strict=True):
                if result.HasField("error"):
                    push.fail(from_status(result.error))
                else:
                    push.result = _result(result, offset)
            if errors := [push.error for push in pending if push.error and not push.result]:
                # An error that no retry can fix ends the call.
                raise min(errors, key=lambda error: error.retryable)

        def may_retry(_: TrunklineError) -> bool:
            return all(push.result or push.message.producer_id or not push.is_maybe_stored for push in pushes)

        await self._connection.retry(run, sum(push.size for push in pushes) / SLOW_BYTES_PER_SECOND, may_retry)


def _result(result: Any, offset: int) -> PushResult:
    """Returns the result of the message at `offset` among those for which the server's PushResult stands."""
    receipt = f"{result.receipt}.{offset}" if result.receipt and offset else result.receipt
    return PushResult(result.message_id + offset if result.message_id else None, receipt, result.duplicate)


def receipt_fields(receipt: str) -> dict[str, Any]:
    """Returns the fields of the GetReceiptRequest for a `PushResult.receipt`."""
    match = re.fullmatch(r"(.+)\.([0-9]{1,9})", receipt) if isinstance(receipt, str) else None
    return {"receipt": match[1], "offset": int(match[2])} if match else {"receipt": receipt}


async def _send_once(attempt: Attempt, header: Any, pushes: list[_Push], compressor: Compressor | None) -> Any:
    """Returns the server's results. Each stands for one message, unless it has a `count`."""
    fields = {"topic": header.topic, "ack_level": header.ack_level, "require_topic": header.require_topic}
    if not (payload := pushes[0].large_payload):
        messages = [push.message for push in pushes]
        batch = compressor.encode(messages) if compressor else None
        request = message_class("PushRequest")(messages=messages if batch is None else None, batch=batch, **fields)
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
