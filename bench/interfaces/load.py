# mypy: disable-error-code="import-not-found"
"""The shapes of the messages, and the meter of one row."""

import base64
import contextlib
import itertools
import resource
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from harness.measurement import payload
from trunkline.v1.message_pb2 import ACK_LEVEL_ORDERED

# The topic that all consumers read.
BACKLOG = "backlog"
# The limits on a consumer's unacknowledged messages, and on the messages of one pop or ack.
OUTSTANDING, OUTSTANDING_BYTES, MESSAGES_PER_POP = 1000, 16 << 20, 100
# Seconds for the replication and the commits that follow the last response.
SETTLE_TIME = 0.25

_numbers = itertools.count()


@dataclass(frozen=True)
class Shape:
    """The messages of a group of rows, and how they are sent."""

    name: str
    payload_bytes: int
    # The number of messages in the topic `BACKLOG`. They fit into the cache of a store.
    backlog: int
    messages_per_call: int
    calls_in_flight: int
    header_count: int = 0
    connections: int = 1
    is_secure: bool = False

    def payloads(self, count: int | None = None) -> list[bytes]:
        """Returns `count` payloads, by default those of one call. They are random lines of text, which every interface can carry."""
        texts = (base64.b64encode(payload(0, number, self.payload_bytes)) for number in range(count or self.messages_per_call))
        return [text[: self.payload_bytes] for text in texts]

    def headers(self) -> dict[str, str]:
        return {f"header-{number:02}": f"value-{number:04}" for number in range(self.header_count)}

    def messages(self, count: int | None = None) -> list[dict[str, Any]]:
        """Like `payloads`, but returns the fields of native messages."""
        return [{"payload": payload, "attributes": self.headers()} for payload in self.payloads(count)]


@dataclass
class Sample:
    """The totals of one measurement."""

    messages: int = 0
    seconds: float = 0
    server_cpu_seconds: float = 0
    client_cpu_seconds: float = 0


@dataclass
class Load:
    """The cluster and the shape of one row. A driver does its work inside `timed`, and counts its messages."""

    cluster: Any
    shape: Shape
    duration: float
    idle_cores: float
    rust_client: Path | None
    sample: Sample = field(default_factory=Sample)
    # The messages that are acknowledged in the current `timed` block.
    count: int = 0
    _deadline: float = 0

    @property
    def address(self) -> str:
        return str(self.cluster.endpoints["nyc"])

    def new_name(self) -> str:
        return f"name-{next(_numbers)}"

    @contextlib.contextmanager
    def new_topic(self) -> Iterator[str]:
        """Yields a topic with the ack level `ordered`, and then checks that it has exactly the counted messages."""
        topic = self.new_name()
        client = self.cluster.client(topic=topic)
        client.CreateTopic(options={"default_ack_level": ACK_LEVEL_ORDERED})
        yield topic
        last = client.read(1, first=self.count)[0].message_id
        further = client.Read(from_=last + 1).messages
        assert last == self.count and not further, f"{topic} does not end at message {self.count}"

    def new_subscription(self, prefix: str = "") -> str:
        """Subscribes to the whole backlog, and returns the consumer name without `prefix`."""
        name = self.new_name()
        self.cluster.client(topic=BACKLOG).using(consumer=prefix + name).subscribe()
        return name

    def seconds_left(self) -> float:
        return max(self._deadline - time.monotonic(), 0)

    def has_consumed_all(self) -> bool:
        return self.count >= self.shape.backlog

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """Adds the block's messages and times to `sample`. The CPU time of an idle cluster is left out."""
        server, client, began = self.cluster.cpu_seconds("dev"), _client_cpu_seconds(), time.monotonic()
        self.count, self._deadline = 0, began + self.duration
        yield
        assert self.count, "no message was acknowledged"
        self.sample.messages += self.count
        self.sample.seconds += time.monotonic() - began
        self.sample.client_cpu_seconds += _client_cpu_seconds() - client
        time.sleep(SETTLE_TIME)
        self.sample.server_cpu_seconds += self.cluster.cpu_seconds("dev") - server - self.idle_cores * (time.monotonic() - began)


def _client_cpu_seconds() -> float:
    """Returns the CPU time of this process, and of its children that have ended."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime
