"""A copy in memory of the current values of a compacted topic."""

import asyncio
import math
import threading
import time
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import grpc

from ._connection import Attempt, Connection, log
from ._download import Downloader
from ._errors import TrunklineError, from_status
from ._message import ids_of, key_bytes_of
from ._partitions import newest_ids
from ._process import current_process
from ._proto import Seconds, encode, get_field, to_seconds
from ._reading import TAIL_INTERVAL
from ._waiting import Notifier, block, blocking, in_background

# Gets a key and its new value, which is None if the key has been deleted.
OnChange = Callable[[bytes, bytes | None], object]

# Seconds for which the only partition is read before the topic is checked for retention and new partitions.
ROUND_TIME = 1.0
# A sweep visits every key, so the next one waits for this many seconds per key.
SWEEP_PAUSE_PER_KEY = 1e-5
# The server's default, in seconds.
RETENTION_AGE_DEFAULT = 100 * 24 * 3_600
# Marks the copy of a tombstone, which hides no value in another partition.
COPY_ATTRIBUTE = "trunkline-tombstone-copy"


def to_key(key: object) -> bytes:
    if not isinstance(key, str | bytes):
        raise TypeError(f"key must be bytes or str, not {type(key).__name__}")
    return key.encode() if isinstance(key, str) else key


class Version(NamedTuple):
    """The newest message of a key in one partition. Among partitions, the greatest one counts."""

    push_ms: int
    partition: int
    id: int
    # None for a tombstone, and after the TTL.
    value: bytes | None
    # The end of the TTL, in seconds since the Unix epoch.
    expires: float = math.inf


@dataclass
class Progress:
    # The ID that `next` must reach before no key is missing.
    goal: int = 1
    # The next ID to read, or 0 before the first response of a load.
    next: int = 0
    # The lowest `compacted_below` of the load. A store that is behind returns values that others have removed.
    lowest_compacted_below: int = 0
    earliest: int = 0
    tombstones_removed_below: int = 0
    # During a reload: the ID below which messages have been applied before, and the IDs of those that still exist.
    reload_below: int = 0
    found: set[int] = field(default_factory=set)


class Contents:
    """The values of a table, and its progress in each partition. It performs no I/O, and has one writer."""

    def __init__(self, on_change: OnChange | None) -> None:
        self.partitions: list[Progress] = []
        self.values: dict[bytes, bytes] = {}
        self._versions: dict[bytes, list[Version]] = {}
        self._on_change = on_change
        # The time from which a sweep can find something to remove, in seconds since the Unix epoch.
        self._sweep_at = math.inf
        # The retention age in seconds, and the last restored ID by partition. Those messages age from their restore on.
        self._age_limit: tuple[float, dict[int, int]] = math.inf, {}

    def set_options(self, options: Any) -> None:
        """Applies the retention age, because a value could outlast the deletion of its key in another partition."""
        age = options.retention_age.ToMilliseconds() / 1000 or RETENTION_AGE_DEFAULT
        restored = dict(enumerate(ids.last_id for ids in (options.restore, *options.restored_partitions)))
        limit = age if options.partitions > 1 and not options.retain_forever else math.inf, restored
        if limit != self._age_limit:
            self._age_limit, self._sweep_at = limit, 0

    def _expire(self, version: Version, now: float) -> Version:
        """Removes a value that is past its TTL or the retention age, or schedules the sweep that will."""
        (age, restored), end = self._age_limit, version.expires
        if version.id > restored.get(version.partition, 0):
            end = min(end, version.push_ms / 1000 + age)
        if version.value is None or end <= now:
            return version._replace(value=None)
        self._sweep_at = min(self._sweep_at, end)
        return version

    def is_caught_up(self) -> bool:
        return bool(self.partitions) and all(one.next >= one.goal for one in self.partitions)

    def set_earliest(self, partition: int, earliest: int) -> None:
        """Records the lowest ID that has not expired. Adds the partition if it is the next new one."""
        if partition == len(self.partitions):
            self.partitions.append(Progress())
        if earliest > self.partitions[partition].earliest:
            self.partitions[partition].earliest, self._sweep_at = earliest, 0

    def apply(self, partition: int, response: Any, now: float) -> None:
        """Applies the ReadResponse for the partition's `next` ID."""
        progress = self.partitions[partition]
        # A skipped message has its replacement below this ID.
        progress.goal = max(progress.goal, response.compacted_below)
        if not progress.next:
            progress.lowest_compacted_below = response.compacted_below
        elif response.tombstones_removed_below > max(progress.next, progress.lowest_compacted_below):
            # A tombstone may have been missed. The table keeps its values while it loads the partition again.
            progress.reload_below, progress.found = max(progress.next, progress.reload_below), set()
            progress.next, progress.goal = 0, max(progress.goal, progress.reload_below)
            return
        progress.lowest_compacted_below = min(progress.lowest_compacted_below, response.compacted_below)
        if response.messages and response.messages[0].message_id < progress.earliest:
            self._sweep_at = 0
        if response.tombstones_removed_below > progress.tombstones_removed_below:
            progress.tombstones_removed_below, self._sweep_at = response.tombstones_removed_below, 0
        for received in response.messages:
            if received.message_id < progress.reload_below:
                progress.found.add(received.message_id)
            elif (key := key_bytes_of(received.message)) is not None:
                self._put(key, partition, received, now)
        progress.next = max(response.next, progress.next, 1)
        if progress.reload_below and progress.next >= progress.goal:
            below, found = progress.reload_below, progress.found
            progress.reload_below, progress.found = 0, set()
            self._edit_all(lambda v, _: v if v.partition != partition or v.id >= below or v.id in found else None)

    def sweep(self, now: float) -> None:
        """Removes values that are past their TTL or beyond retention, and old tombstones that hide no value."""

        def update(version: Version, versions: list[Version]) -> Version | None:
            progress = self.partitions[version.partition]
            version = self._expire(version, now)
            is_removed = version.value is None and version.id < progress.tombstones_removed_below
            is_removed = is_removed and not any(one.value is not None and one[:2] < version[:2] for one in versions)
            if is_removed or version.id < progress.earliest:
                return None
            return version

        # A load can still find the value that a tombstone hides.
        if now >= self._sweep_at and self.is_caught_up():
            self._sweep_at = math.inf
            self._edit_all(update)

    def _put(self, key: bytes, partition: int, received: Any, now: float) -> None:
        expires = received.expire_time.ToMilliseconds() / 1000 if received.HasField("expire_time") else math.inf
        value = None if received.message.null_payload else received.message.payload
        is_copy = received.message.null_payload and COPY_ATTRIBUTE in received.message.attributes
        push_ms = 0 if is_copy else received.push_time.ToMilliseconds()
        new = self._expire(Version(push_ms, partition, received.message_id, value, expires), now)
        self._set(key, [*(one for one in self._versions.get(key, ()) if one.partition != partition), new])

    def _edit_all(self, update: Callable[[Version, list[Version]], Version | None]) -> None:
        for key, versions in list(self._versions.items()):
            if (updated := [new for one in versions if (new := update(one, versions))]) != versions:
                self._set(key, updated)

    def _set(self, key: bytes, versions: list[Version]) -> None:
        if versions:
            self._versions[key], value = versions, max(versions).value
        else:
            del self._versions[key]
            value = None
        if value == self.values.get(key):
            return
        if value is None:
            del self.values[key]
        else:
            self.values[key] = value
        if self._on_change:
            self._on_change(key, value)


class _Table(Mapping[bytes, bytes]):
    def __init__(self, topic: str, connection: Connection, downloader: Downloader, on_change: OnChange | None) -> None:
        self._topic, self._connection, self._downloader = topic, connection, downloader
        self._contents, self._process = Contents(on_change), current_process()
        # Held while the contents change. It is reentrant, so that `on_change` can read the table.
        self._lock, self._progressed = threading.RLock(), Notifier()
        self._topic_id, self._sweep_at = 0, 0.0
        self._is_caught_up = self._is_closed = False
        self._error: Exception | None = None

    def __getitem__(self, key: str | bytes) -> bytes:
        return self._values()[to_key(key)]

    def __len__(self) -> int:
        return len(self._values())

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def items(self) -> ItemsView[bytes, bytes]:
        return self.snapshot().items()

    def values(self) -> ValuesView[bytes]:
        return self.snapshot().values()

    def snapshot(self) -> dict[bytes, bytes]:
        """Returns a copy of all keys and values. Unlike `dict(table)`, it is safe while keys are being deleted."""
        values = self._values()
        with self._lock:
            return dict(values)

    def _values(self) -> dict[bytes, bytes]:
        if self._error:
            raise self._error.with_traceback(None)
        if self._process != current_process():
            raise ValueError("a table does not follow its topic in a forked process; create a new one")
        return self._contents.values

    async def _wait_caught_up(self, timeout: Seconds | None) -> None:
        seconds = math.inf if timeout is None else to_seconds("timeout", timeout)
        self._values()
        await self._progressed.wait_for(lambda: self._is_caught_up or self._is_closed, seconds)
        self._values()
        if not self._is_caught_up:
            raise ValueError("the table is closed") if self._is_closed else TimeoutError("the table is still loading")

    def _close(self) -> None:
        with self._lock:
            self._is_closed = True
        self._progressed.notify()

    async def _run(self) -> None:
        try:
            while not self._is_closed:
                try:
                    await self._round()
                except TrunklineError as error:
                    await self._pause_or_raise(error)
        except Exception as error:
            if not self._is_closed:
                log.warning("the table of %s has stopped: %s", self._topic, error)
                self._error = error
        finally:
            self._close()

    async def _pause_or_raise(self, error: TrunklineError) -> None:
        # A datacenter that is behind may not know a new partition yet.
        is_transient = error.retryable or error.reason == "WRONG_PARTITION"
        if not is_transient or self._is_closed or await self._connection.sleep(1):
            raise error
        log.warning("retrying to read %s: %s", self._topic, error)

    async def _round(self) -> None:
        """Applies the topic's retention, and reads each partition up to its end."""
        found, contents = await self._connection.current_topic(self._topic), self._contents
        if not self._topic_id:
            await self._start(found)
        if found.topic.topic_id != self._topic_id:
            raise TrunklineError(grpc.StatusCode.NOT_FOUND, f"topic {self._topic} has been deleted and created again")
        with self._lock:
            contents.set_options(found.topic.options)
            for partition, earliest in enumerate([found.earliest, *(one.earliest for one in found.partitions[1:])]):
                contents.set_earliest(partition, earliest)
            if time.monotonic() >= self._sweep_at and not self._is_closed:
                contents.sweep(time.time())
                self._sweep_at = time.monotonic() + len(contents.values) * SWEEP_PAUSE_PER_KEY
        newest = newest_ids(found)
        follow_until = time.monotonic() + ROUND_TIME if len(newest) == 1 else 0
        for partition, last in enumerate(newest):
            progress = contents.partitions[partition]
            try:
                while not self._is_closed and (
                    progress.next < max(progress.goal, last + 1) or time.monotonic() < follow_until
                ):
                    await self._read(partition, progress.next)
            except TrunklineError as error:
                # The other partitions continue.
                await self._pause_or_raise(error)
        if len(newest) > 1:
            await self._connection.sleep(TAIL_INTERVAL)

    async def _start(self, found: Any) -> None:
        if get_field(found.topic.options, "cleanup_policy") not in ("compact", "compact-and-delete"):
            problem = f"topic {self._topic} is not compacted; a table needs the cleanup policy compact"
            raise TrunklineError(grpc.StatusCode.FAILED_PRECONDITION, problem)
        numbers = range(len(newest_ids(found)))
        queries = [encode("IdQuery", topic=self._topic, partition=number, kind="next") for number in numbers]
        request = encode("FindIdsRequest", queries=queries)

        async def run(attempt: Attempt) -> Any:
            results = (await attempt.invoke("FindIds", request)).results
            for result in results:
                if result.HasField("error"):
                    raise from_status(result.error)
            return results

        self._contents.partitions = [Progress(max(end.id, 1)) for end in await self._connection.retry(run)]
        self._topic_id = found.topic.topic_id

    async def _read(self, partition: int, start: int) -> None:
        names = {"topic": self._topic, "topic_id": self._topic_id, "partition": partition}
        request = encode("ReadRequest", **names, **{"from": start})
        # An empty partition must not delay the load.
        response = await self._connection.poll("Read", request, time.monotonic() + (ROUND_TIME if start else 0))
        for ids in map(ids_of, response.expired):
            log.warning("table %s skips expired or lost IDs: %s in partition %d", self._topic, ids, partition)
        # A topic can have large messages from before it was compacted.
        for received in response.messages:
            if received.HasField("large"):
                try:
                    received.message.payload = await self._downloader.payload(self._topic, received)
                except TrunklineError as error:
                    if error.code not in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.OUT_OF_RANGE):
                        raise
                    # The message has just been removed, so a repeated read omits it.
                    raise TrunklineError(grpc.StatusCode.UNAVAILABLE, error.message) from None
        with self._lock:
            if not self._is_closed:
                self._contents.apply(partition, response, time.time())
        if not self._is_caught_up and self._contents.is_caught_up():
            self._is_caught_up = True
            self._progressed.notify()


class AsyncTable(_Table):
    """A `Table` that a task of the event loop keeps current. Create it with `AsyncClient.table`."""

    def __init__(self, topic: str, connection: Connection, downloader: Downloader, on_change: OnChange | None) -> None:
        super().__init__(topic, connection, downloader, on_change)
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def wait_caught_up(self, timeout: Seconds | None = None) -> None:
        """Waits until the table reflects every message that had its ID, in any datacenter, when it was created.

        Raises:
            TimeoutError: That has not happened within `timeout`. The table continues to load.
        """
        await self._wait_caught_up(timeout)

    async def close(self) -> None:
        """Stops following the topic. The values stay readable."""
        self._close()
        self._task.cancel()
        await asyncio.wait([self._task])

    async def __aenter__(self) -> "AsyncTable":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Table(_Table):
    """A read-only mapping from the keys of a compacted topic to their current values. Create it with `Client.table`.

    Keys and values are bytes; a lookup also accepts a str. The table is incomplete until `wait_caught_up` returns. A
    thread keeps it current until it is closed, and retries for as long as necessary. After a final error, such as the
    deletion of the topic, every use of the table raises that error.
    """

    def __init__(self, topic: str, connection: Connection, downloader: Downloader, on_change: OnChange | None) -> None:
        super().__init__(topic, connection, downloader, on_change)
        in_background("table", lambda: block(self._run()))

    wait_caught_up = blocking(AsyncTable.wait_caught_up)

    def close(self) -> None:
        """Stops following the topic. The values stay readable."""
        self._close()

    def __enter__(self) -> "Table":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
