"""Pushes messages with producer IDs and sequence numbers, so that retries are deduplicated.

Each partition deduplicates separately. A message that may have been stored therefore keeps its partition and number.
"""

import os
import re
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from operator import attrgetter
from typing import Any, Literal
from uuid import UUID

from . import _tracing
from ._batch import Compression, Compressor
from ._connection import SLOW_BYTES_PER_SECOND, Attempt, Connection, log
from ._errors import (
    MaybeStoredError,
    NotStoredError,
    PushError,
    PushResult,
    TrunklineError,
    from_status,
    is_unreachable,
)
from ._kept import Copy
from ._message import are_headers_allowed, headers_of, key_bytes_of
from ._partitions import partition_for_key
from ._proto import Seconds, encode, message_class, set_field
from ._resend import LOCAL, Resender, is_pending
from ._upload import upload

AckLevel = Literal["none", "local", "ordered", "everywhere"]
Payload = bytes | bytearray | memoryview | str
Headers = Sequence[tuple[str, Payload | None]]

INLINE_BYTES_MAX = 1 << 20
# The tag and the length of an encoded payload take at most this much.
PAYLOAD_OVERHEAD_BYTES = 4
BATCH_MESSAGES_MAX = 1_000
# Below the server's 4 MiB, to leave room for the encoding and the producer IDs.
BATCH_BYTES_MAX = 3 << 20
PRODUCER_ID_BYTES = 16
# The producer ID is replaced after this many failed pushes to one topic. Each leaves a gap, and 1,023 are allowed.
FAILURES_MAX = 256
# The producer ID is also replaced after this many partitions of all topics, which bounds the memory.
SEQUENCES_MAX = 1 << 16
# The most times that the messages of a request get partitions and sequence numbers.
ROUNDS_MAX = 4
# The messages without a key go to one partition for this long, so that the server can store them together.
KEYLESS_PERIOD_NS = 16_000_000
# The fields that NewMessage and Message have under the same name, and that `set_field` converts.
_PLAIN_FIELDS = ("partition", "attributes", "timestamp", "ttl", "delay", "deliver_at")
_NO_PLAIN_VALUES = (None,) * len(_PLAIN_FIELDS)
_plain_values = attrgetter(*_PLAIN_FIELDS)
_Message = message_class("Message")


@dataclass(frozen=True)
class NewMessage:
    """A message for `push_batch`. The fields are the arguments of `push`."""

    payload: Payload | None
    _: KW_ONLY
    key: str | bytes | None = None
    partition: int | None = None
    attributes: Mapping[str, str] | None = None
    headers: Headers | None = None
    timestamp: datetime | None = None
    ttl: Seconds | None = None
    delay: Seconds | None = None
    deliver_at: datetime | None = None
    producer_id: str | UUID | bytes = b""
    sequence: int = 0


class _Push:
    """One message, and the outcome of its attempts."""

    def __init__(self, new: NewMessage, trace_context: dict[str, str]) -> None:
        payload = b"" if new.payload is None else _bytes("payload", new.payload)
        self.large_payload = payload if len(payload) > INLINE_BYTES_MAX else b""
        self.message = message = _Message()
        # Most messages have none of these fields, and even a call that skips one is slow.
        if (values := _plain_values(new)) != _NO_PLAIN_VALUES:
            for name, value in zip(_PLAIN_FIELDS, values, strict=True):
                if value is not None:
                    set_field(message, name, value, name)
        if new.payload is None:
            message.null_payload = True
        if new.producer_id not in (None, "", b""):
            message.producer_id = _producer_id(new.producer_id)
        if new.key is not None:
            set_field(message, "binary_key" if isinstance(new.key, bytes) else "key", new.key, "key")
        if new.headers:
            _add_headers(message, new.headers)
        if new.sequence:
            set_field(message, "producer_sequence", new.sequence, "sequence")
        if trace_context and not _has_trace_context(message):
            _add_if_room(message, trace_context)
        # `ByteSize` encodes the message, so it would copy the payload.
        self.size: int = message.ByteSize() + len(payload) + PAYLOAD_OVERHEAD_BYTES
        if not self.large_payload:
            message.payload = payload
        self.has_key = new.key not in (None, "")
        self.result: PushResult | None = None
        self.error: TrunklineError | None = None
        self.is_maybe_stored = False
        # Whether the client has set the producer ID.
        self.is_numbered = False
        # If the client has chosen the partition, the number of partitions that it has assumed. Otherwise 0.
        self.chosen_among = 0

    def reset(self) -> None:
        """Removes the producer ID and the partition, if the client has set them."""
        if self.is_numbered:
            self.message.producer_id, self.message.producer_sequence = b"", 0
        if self.chosen_among:
            self.message.ClearField("partition")
        self.is_numbered, self.chosen_among = False, 0

    def adapt_to(self, partitions: int) -> bool:
        """Prepares a retry after "WRONG_PARTITION". Returns whether the message has changed."""
        if self.chosen_among in (0, partitions) or (self.is_maybe_stored and self.message.HasField("partition")):
            return False
        if self.is_maybe_stored:
            # A message that names no partition can have been stored only in the first.
            self.message.partition = 0
        else:
            self.reset()
        return True

    def to_copy(self, result: PushResult, now: float) -> Copy:
        """Returns the acknowledged message for a resend, by which time the topic may have more partitions."""
        if not self.message.HasField("partition"):
            self.message.partition, self.message.all_partitions = result.partition, self.message.null_payload
        return Copy(self.message, self.large_payload, self.size, now, result.receipt)

    def is_safe_to_repeat(self) -> bool:
        return bool(self.message.producer_id) or not self.is_maybe_stored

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


def _by_partition(pushes: list[_Push]) -> list[list[_Push]]:
    parts: dict[int, list[_Push]] = {}
    for push in pushes:
        parts.setdefault(push.message.partition, []).append(push)
    return list(parts.values())


class Producer:
    """Numbers and sends the messages of one process."""

    def __init__(self, connection: Connection, resender: Resender) -> None:
        self._connection, self._resender = connection, resender
        self._lock, self._has_warned = threading.Lock(), False
        self._replace_id()

    def _replace_id(self) -> None:
        # The prefix marks the ID as generated, so the server can forget it after a day.
        self._id = b"\xff" * 4 + os.urandom(12)
        self._failures: dict[str, int] = {}
        # The last sequence number, by topic and partition.
        self._sequences: dict[tuple[str, int], int] = {}
        # The numbers of partitions that servers have reported, by topic. The default is 1.
        self._partitions: dict[str, int] = {}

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
                    if header.ack_level in (0, LOCAL):
                        await self._resender.wait_for_room()
                    await self._assign_and_send(header, part, compressor)
            except TrunklineError as cause:
                error = _push_error(cause, any(push.result or push.is_maybe_stored for push in pushes))
                error.results = [push.outcome(cause) for push in pushes]
                raise error from None
            results = [push.result for push in pushes if push.result]
            if len(results) == 1:
                span.set_message_id(results[0].partition, results[0].message_id)
            else:
                span.set_message_count(len(results))
            return results

    async def _assign_and_send(self, header: Any, pushes: list[_Push], compressor: Compressor | None) -> None:
        """Sends the messages of one request. A compressed request holds only one partition."""
        numbers = True
        try:
            for rounds_left in reversed(range(ROUNDS_MAX)):
                self._assign(header.topic, pushes, numbers, compressor is not None)
                try:
                    for part in _by_partition(pushes) if compressor else [pushes]:
                        await self._send(header, part, compressor)
                    return
                except TrunklineError as error:
                    pushes = [push for push in pushes if not push.result]
                    if not rounds_left or not self._correct(header.topic, pushes, error):
                        raise
                    numbers &= error.reason != "PRODUCER_LIMIT"
        finally:
            with self._lock:
                if failed := sum(push.is_numbered and not push.result for push in pushes):
                    self._failures[header.topic] = self._failures.get(header.topic, 0) + failed

    def _assign(self, topic: str, pushes: list[_Push], numbers: bool, compresses: bool) -> None:
        """Gives the messages without a producer ID a partition if they need one, and a sequence number."""
        with self._lock:
            if (
                self._failures.get(topic, 0) >= FAILURES_MAX
                or max(len(self._sequences), len(self._partitions)) >= SEQUENCES_MAX
            ):
                self._replace_id()
            count = self._partitions.get(topic, 1)
            keyless = hash((self._id, time.monotonic_ns() // KEYLESS_PERIOD_NS)) % count
            for push in pushes:
                message = push.message
                if message.producer_id or message.producer_sequence:
                    continue
                if (numbers or compresses) and not message.HasField("partition"):
                    push.chosen_among, message.all_partitions = count, message.null_payload
                    # A message that names no partition is rejected if the topic has more than one.
                    if count > 1:
                        key = key_bytes_of(message)
                        message.partition = keyless if key is None else partition_for_key(key, count)
                if numbers:
                    place = topic, message.partition
                    self._sequences[place] = message.producer_sequence = self._sequences.get(place, 0) + 1
                    message.producer_id, push.is_numbered = self._id, True

    def _correct(self, topic: str, failed: list[_Push], error: TrunklineError) -> bool:
        """Corrects the partitions or producer IDs that the client has assigned. Returns whether to send again."""
        if error.reason == "WRONG_PARTITION" and error._partitions:
            with self._lock:
                self._partitions[topic] = error._partitions
            changed = sum(push.adapt_to(error._partitions) for push in failed)
            return changed > 0 and all(push.is_safe_to_repeat() for push in failed)
        if error.reason != "PRODUCER_LIMIT" or any(push.is_maybe_stored or not push.is_numbered for push in failed):
            return False
        if not self._has_warned:
            self._has_warned = True
            log.warning("pushing to %s without deduplication: %s", topic, error.message)
        for push in failed:
            push.reset()
        return True

    def _learn(self, topic: str, reported: int, assumed: int) -> None:
        """Applies the number of partitions in a result. `assumed` is the `chosen_among` of its message."""
        with self._lock:
            current = self._partitions.get(topic, 1)
            # A lower number means that the topic was created again, unless the message was sent before it grew.
            if reported > current or reported < current == assumed:
                self._partitions[topic] = reported

    async def _send(self, header: Any, pushes: list[_Push], compressor: Compressor | None) -> None:
        """Sends one request, and then repeats those of its messages that have failed."""
        cut_off: TrunklineError | None = None

        async def run(attempt: Attempt) -> None:
            try:
                await self._attempt(attempt, header, [push for push in pushes if not push.result], compressor)
            except TrunklineError as error:
                self._resender.record_failure(header.topic, attempt.endpoint.index, error)
                raise

        def may_retry(error: TrunklineError) -> bool:
            nonlocal cut_off
            if error.reason == "CUT_OFF":
                cut_off = error
                if not self._connection.can_fail_over:
                    return False
            return all(push.result or push.is_safe_to_repeat() for push in pushes)

        extra_time = sum(push.size for push in pushes) / SLOW_BYTES_PER_SECOND
        try:
            await self._connection.retry(run, extra_time, may_retry, lambda: self._resender.anchor(header.topic))
        except TrunklineError as error:
            if not cut_off or not is_unreachable(error):
                raise
            # The cut also explains why the other endpoints do not respond.
            for push in pushes:
                push.error = cut_off
            raise cut_off from None

    async def _attempt(self, attempt: Attempt, header: Any, pushes: list[_Push], compressor: Compressor | None) -> None:
        """Sends one request behind the topic's kept messages, and records the outcome of each message."""
        request, is_sent = self._resender.next_request(), False
        try:
            await self._resender.prepare(header.topic, attempt)
            is_sent = True
            results = await _send_once(attempt, header, pushes, compressor)
        except TrunklineError as error:
            error._is_not_stored |= not is_sent
            for push in pushes:
                push.fail(error)
            raise
        if len(results) == len(pushes):
            singles = [(result, 0) for result in results]
        else:
            singles = [(result, offset) for result in results for offset in range(result.count or 1)]
        without_ids, now = [], time.monotonic()
        for index, (push, (result, offset)) in enumerate(zip(pushes, singles, strict=True)):
            if result.HasField("error"):
                push.fail(from_status(result.error))
                continue
            push.result = _result(result, offset)
            if is_pending(result):
                without_ids.append(((request, index), push.to_copy(push.result, now)))
        self._resender.keep(header.topic, attempt.endpoint.index, without_ids)
        if stored := next((result for result in results if not result.HasField("error")), None):
            self._learn(header.topic, stored.partitions or 1, pushes[0].chosen_among)
        if errors := [push.error for push in pushes if push.error and not push.result]:
            # An error that no retry can fix ends the call.
            raise min(errors, key=lambda error: error.retryable)


def _result(result: Any, offset: int) -> PushResult:
    """Returns the result of the message at `offset` among those for which the server's PushResult stands."""
    receipt, first_id = result.receipt, result.message_id
    if receipt and offset:
        receipt += f".{offset}"
    return PushResult(first_id + offset if first_id else None, receipt, result.duplicate, result.partition)


async def _send_once(attempt: Attempt, header: Any, pushes: list[_Push], compressor: Compressor | None) -> Any:
    """Returns the server's results. Each stands for one message, unless it has a `count`."""
    fields = {"topic": header.topic, "ack_level": header.ack_level, "require_topic": header.require_topic}
    if not any(push.is_maybe_stored for push in pushes):
        keyed = (push for push in pushes if push.chosen_among and push.has_key)
        fields["assumed_partitions"] = next((push.chosen_among for push in keyed), 0)
    if not (payload := pushes[0].large_payload):
        messages = [push.message for push in pushes]
        batch = compressor.encode(messages) if compressor else None
        request = message_class("PushRequest")(messages=messages if batch is None else None, batch=batch, **fields)
        return (await attempt.invoke("Push", request)).results
    return [await upload(attempt, pushes[0].message, payload, fields)]
