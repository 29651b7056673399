"""Reads messages without a subscription."""

import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, TypeVar

from . import _tracing
from ._connection import Connection, log
from ._download import Downloader
from ._errors import TrunklineError
from ._message import OnExpired, StoredMessage, fields_of, ids_of, report_expired
from ._proto import Position, encode, set_field
from ._waiting import block, let_others_run

# A page ends after this many bytes of large payloads, because the server limits only the size of the others.
LARGE_BYTES_MAX = 16 << 20
# Seconds that `tail` waits in one call of `read`.
TAIL_WAIT = 5.0

TailT = TypeVar("TailT", bound="_Tail")


@dataclass(frozen=True)
class Page:
    """The result of `read`.

    To continue, pass `next_id` as `start`, together with `topic_id`. More messages can be read at once if `next_id` is
    at most `newest_id`. `expired` has the requested IDs that retention has removed.
    """

    messages: list[StoredMessage]
    next_id: int
    newest_id: int
    topic_id: int
    expired: list[range]


@dataclass(frozen=True)
class Reader:
    topic: str
    # Returns the connection of the calling process.
    connection: Callable[[], Connection]
    downloader: Downloader

    async def read(self, start: Position, max_messages: int, wait: float, topic_id: int | None) -> Page:
        request = encode("ReadRequest", topic=self.topic, max_messages=max_messages, topic_id=topic_id)
        deadline = time.monotonic() + wait
        _check_start(start)
        if start == "latest":
            start = (await self.connection().current_topic(self.topic)).watermark + 1
        if start != "earliest":
            set_field(request, "from_time" if isinstance(start, datetime) else "from", start, "start")
        with _tracing.span("read", self.topic) as span:
            while True:
                response = await self.connection().poll("Read", request, deadline)
                if response.messages or response.expired or time.monotonic() >= deadline:
                    break
            page = await self._page(response)
            span.set_message_count(len(page.messages))
            span.link(*(message.attributes for message in page.messages))
            return page

    async def tail(self, kind: type[TailT], start: Position, follow: bool, on_expired: OnExpired | None) -> TailT:
        _check_start(start)
        response = await self.connection().current_topic(self.topic)
        start = response.watermark + 1 if start == "latest" else start
        return kind(self, start, response.topic.topic_id, None if follow else response.watermark, on_expired)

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
        return Page(messages, next_id, response.watermark, response.topic_id, expired)


def _check_start(start: Position) -> None:
    encode("SubscriptionOptions", start="None" if start is None else start)


class _Tail:
    def __init__(
        self, reader: Reader, start: Position, topic_id: int, last_id: int | None, on_expired: OnExpired | None
    ) -> None:
        self._reader, self._start, self._topic_id = reader, start, topic_id
        self._last_id, self._on_expired = last_id, on_expired
        self._messages: deque[StoredMessage] = deque()
        self._is_read = last_id == 0

    async def _next(self) -> StoredMessage | None:
        await let_others_run()
        while not self._messages and not self._is_read:
            try:
                await self._read()
            except TrunklineError as error:
                if not error.retryable or self._last_id is not None or await self._reader.connection().sleep(1):
                    raise
                log.warning("retrying to read %s: %s", self._reader.topic, error)
        return self._messages.popleft() if self._messages else None

    async def _read(self) -> None:
        start, last_id = self._start, self._last_id
        # With a last ID, it waits only if this datacenter is behind the one that has reported that ID.
        waits = last_id is None or (isinstance(start, int) and start <= last_id)
        page = await self._reader.read(start, 1_000, TAIL_WAIT if waits else 0, self._topic_id)
        for ids in page.expired:
            report_expired(self._reader.topic, ids, self._on_expired)
        self._messages.extend(message for message in page.messages if last_id is None or message.id <= last_id)
        self._start, self._is_read = page.next_id, last_id is not None and page.next_id > last_id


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
