"""Reads messages without a subscription."""

import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, TypeVar

import grpc

from . import _tracing
from ._connection import Connection, log
from ._download import Downloader
from ._errors import TrunklineError
from ._message import OnExpired, StoredMessage, fields_of, ids_of, report_expired
from ._partitions import named_partition, newest_ids
from ._proto import Position, encode, set_field
from ._waiting import block, let_others_run

# A page ends after this many bytes of large payloads, because the server limits only the size of the others.
LARGE_BYTES_MAX = 16 << 20
# Seconds that `tail` waits in one call of `read`.
TAIL_WAIT = 5.0
# Seconds after which a `tail` of several partitions checks again for new messages.
TAIL_INTERVAL = 0.25

TailT = TypeVar("TailT", bound="_Tail")


@dataclass(frozen=True)
class Page:
    """The result of `read`, for one partition.

    To continue, pass `next_id` as `start`, together with `topic_id`. More messages can be read at once if `next_id` is
    at most `newest_id`. `expired` has the requested IDs that retention has removed. The IDs of aborted transactions are
    skipped, so `next_id` can advance without messages.

    The last two fields are those of the API's `ReadResponse`. They show whether a reader may have missed tombstones.
    """

    messages: list[StoredMessage]
    next_id: int
    newest_id: int
    topic_id: int
    expired: list[range]
    compacted_below: int = 0
    tombstones_removed_below: int = 0


@dataclass(frozen=True)
class Reader:
    topic: str
    # Returns the connection of the calling process.
    connection: Callable[[], Connection]
    downloader: Downloader

    async def read(
        self, partition: int | None, start: Position, max_messages: int, wait: float, topic_id: int | None
    ) -> Page:
        request = encode("ReadRequest", topic=self.topic, max_messages=max_messages, topic_id=topic_id)
        set_field(request, "partition", partition, "partition")
        deadline = time.monotonic() + wait
        _check_start(start)
        if start == "latest":
            start = await self.newest_id(partition) + 1
        if start != "earliest":
            set_field(request, "from_time" if isinstance(start, datetime) else "from", start, "start")
        with _tracing.span("read", self.topic) as span:
            while True:
                response = await self.connection().poll("Read", request, deadline)
                has_passed_aborted = isinstance(start, int) and 0 < start < response.next
                if response.messages or response.expired or has_passed_aborted or time.monotonic() >= deadline:
                    break
            page = await self._page(response)
            span.set_message_count(len(page.messages))
            span.link(*(message.attributes for message in page.messages))
            return page

    async def newest_id(self, partition: int | None) -> int:
        found = await self.connection().current_topic(self.topic)
        return newest_ids(found)[named_partition(found, partition)]

    async def tail(
        self, kind: type[TailT], partition: int | None, start: Position, follow: bool, on_expired: OnExpired | None
    ) -> TailT:
        _check_start(start)
        found = await self.connection().current_topic(self.topic)
        newest = dict(enumerate(newest_ids(found)))
        if partition is not None or isinstance(start, int):
            number = named_partition(found, partition)
            newest = {number: newest[number]}
        cursors = [_Cursor(number, last + 1 if start == "latest" else start) for number, last in newest.items()]
        if follow and len(cursors) == 1:
            # A read that names no partition fails as soon as there are several.
            cursors[0].partition = partition
        else:
            for cursor, last in zip(cursors, newest.values(), strict=True):
                cursor.last_id = last
        return kind(self, cursors, found.topic.topic_id, follow, on_expired)

    async def _page(self, response: Any) -> Page:
        messages: list[StoredMessage] = []
        next_id, large_bytes = response.next, 0
        for received in response.messages:
            large_bytes += received.large.bytes
            if messages and large_bytes > LARGE_BYTES_MAX:
                next_id = received.message_id
                break
            messages.append(StoredMessage(**fields_of(received, await self.downloader.payload(self.topic, received))))
        expired = [ids for ids in map(ids_of, response.expired) if ids.start < next_id]
        compaction = response.compacted_below, response.tombstones_removed_below
        return Page(messages, next_id, response.watermark, response.topic_id, expired, *compaction)


def _check_start(start: Position) -> None:
    encode("SubscriptionOptions", start="None" if start is None else start)


@dataclass
class _Cursor:
    """The progress of a `tail` in one partition."""

    partition: int | None
    start: Position
    # None if reads wait for new messages.
    last_id: int | None = None
    # The reader needs no tombstone below this ID, because it cannot have seen the deleted value.
    safe_below: int | None = None

    def missed(self, page: Page) -> list[range]:
        """Returns the gaps in the next page that may have had tombstones which the reader needs."""
        start = self.start if isinstance(self.start, int) else 0
        if self.safe_below is None:
            self.safe_below = page.compacted_below if start <= 1 else 0
        self.safe_below = min(self.safe_below, page.compacted_below)
        if page.tombstones_removed_below <= max(self.safe_below, start):
            return []
        ids = [message.id for message in page.messages]
        starts = [page.expired[-1].stop if page.expired else start, *(one + 1 for one in ids)]
        gaps = map(range, starts, [*ids, page.next_id])
        return [gap for gap in gaps if gap and gap.start < page.tombstones_removed_below]

    def is_read(self) -> bool:
        first_id = max(self.start, 1) if isinstance(self.start, int) else 1
        return self.last_id is not None and self.last_id < first_id


class _Tail:
    def __init__(
        self, reader: Reader, cursors: list[_Cursor], topic_id: int, follows: bool, on_expired: OnExpired | None
    ) -> None:
        self._reader, self._cursors, self._topic_id = reader, cursors, topic_id
        self._follows, self._on_expired = follows, on_expired
        self._messages: deque[StoredMessage] = deque()
        # The cursors that have more to read. They take turns.
        self._unread = deque(cursor for cursor in cursors if not cursor.is_read())

    async def _next(self) -> StoredMessage | None:
        await let_others_run()
        while not self._messages and (self._unread or self._follows):
            try:
                await (self._read() if self._unread else self._extend())
            except TrunklineError as error:
                if error.reason == "WRONG_PARTITION" and self._cursors[0].partition is None:
                    self._cursors[0].partition = 0
                    self._unread.clear()
                    continue
                if not error.retryable or not self._follows or await self._reader.connection().sleep(1):
                    raise
                log.warning("retrying to read %s: %s", self._reader.topic, error)
                # The other partitions continue, up to their current ends.
                if len(self._cursors) > 1 and self._unread:
                    self._unread.popleft()
        return self._messages.popleft() if self._messages else None

    async def _read(self) -> None:
        cursor = self._unread[0]
        last_id = None if self._follows else cursor.last_id
        # With a last ID, it waits only if this datacenter is behind the one that has reported that ID.
        wait = TAIL_WAIT if cursor.last_id is None or isinstance(cursor.start, int) else 0
        page = await self._reader.read(cursor.partition, cursor.start, 1_000, wait, self._topic_id)
        for ids in page.expired + cursor.missed(page):
            report_expired(self._reader.topic, cursor.partition or 0, ids, self._on_expired)
        self._messages.extend(message for message in page.messages if last_id is None or message.id <= last_id)
        cursor.start = page.next_id
        self._unread.popleft()
        if not cursor.is_read():
            self._unread.append(cursor)

    async def _extend(self) -> None:
        """Moves the last ID of each partition to its current end, and pauses if there is no new message."""
        connection, topic = self._reader.connection(), self._reader.topic
        found = await connection.current_topic(topic)
        if found.topic.topic_id != self._topic_id:
            raise TrunklineError(grpc.StatusCode.NOT_FOUND, f"topic {topic} has been deleted and created again")
        for number, last in enumerate(newest_ids(found)):
            if number == len(self._cursors):
                self._cursors.append(_Cursor(number, "earliest"))
            self._cursors[number].last_id = last
        self._unread.extend(cursor for cursor in self._cursors if not cursor.is_read())
        if not self._unread:
            await connection.sleep(TAIL_INTERVAL)


class AsyncTail(_Tail):
    """An asynchronous iterator over the messages of a topic, for one task. Create it with `AsyncClient.tail`."""

    def __aiter__(self) -> "AsyncTail":
        return self

    async def __anext__(self) -> StoredMessage:
        if message := await self._next():
            return message
        raise StopAsyncIteration


class Tail(_Tail):
    """An iterator over the messages of a topic, for one thread. Create it with `Client.tail`."""

    def __iter__(self) -> "Tail":
        return self

    def __next__(self) -> StoredMessage:
        if message := block(self._next()):
            return message
        raise StopIteration
