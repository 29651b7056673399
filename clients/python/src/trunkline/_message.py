"""Received messages, and the download of large payloads."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from functools import partial
from typing import Any, Literal

import grpc
import xxhash

from ._connection import ATTEMPT_TIMEOUT, Attempt, Connection, log
from ._errors import TrunklineError
from ._proto import duration, message_class

# The timeout of a transfer grows with its size, so that it can complete at this rate.
SLOW_BYTES_PER_SECOND = 1e6

Outcome = Literal["Ack", "Nack", "Release"]


@dataclass(frozen=True, eq=False)
class Message:
    """A received message. It is delivered again unless `ack` is called.

    `id` is its position in the topic, and `attempt` counts its deliveries, both starting at 1.
    """

    id: int
    payload: bytes
    key: str
    attributes: dict[str, str]
    attempt: int
    push_time: datetime = field(repr=False)
    _settle: Callable[[Outcome, float | None], None] = field(repr=False)

    def ack(self) -> None:
        """Reports that the message has been processed.

        For a message from `pop`, this waits for the commit. It raises `TrunklineError` with the reason
        "DELIVERY_EXPIRED" if the message has gone to another client. A `Consumer` sends the ack in the background.
        """
        self._settle("Ack", None)

    def nack(self, delay: float | None = None) -> None:
        """Reports that processing failed. `delay` is in seconds, and replaces the subscription's retry delay."""
        self._settle("Nack", delay)


@dataclass(frozen=True)
class Subscription:
    """The calls on deliveries that `pop` and `Consumer` share."""

    connection: Connection
    topic: str
    consumer: str
    on_expired: Callable[[range], None] | None

    def settle(self, delivery: Any, outcome: Outcome, delay: float | None = None) -> None:
        """Acknowledges, nacks or releases a delivery or an expired range with a unary call."""
        fields = {"delay": duration(delay)} if outcome == "Nack" else {}
        self.connection.call(outcome, topic=self.topic, consumer=self.consumer, tokens=[delivery.token], **fields)

    def report_expired(self, expired: Any) -> None:
        ids = range(getattr(expired, "from"), expired.to)
        if self.on_expired:
            self.on_expired(ids)
        else:
            log.warning("messages %d to %d of %s expired before delivery", ids.start, ids.stop - 1, self.topic)

    def message(self, delivery: Any, settle: Callable[[Any, Outcome, float | None], None]) -> Message:
        """Converts a delivery, and downloads its payload if it is large."""
        received = delivery.message
        return Message(
            id=received.message_id,
            payload=self._fetch(delivery) if received.HasField("large") else received.message.payload,
            key=received.message.key,
            attributes=dict(received.message.attributes),
            attempt=delivery.attempt,
            push_time=received.push_time.ToDatetime(timezone.utc),
            _settle=partial(settle, delivery),
        )

    def _fetch(self, delivery: Any) -> bytes:
        received = delivery.message
        # With the token, the server restarts the ack deadline while the download waits for a rate quota.
        fields = dict(topic=self.topic, message_id=received.message_id, consumer=self.consumer, token=delivery.token)
        # A retry keeps these chunks, and resumes after them.
        chunks: list[bytes] = []
        most_chunks = 0

        def run(attempt: Attempt) -> bytes:
            nonlocal most_chunks
            if sum(map(len, chunks)) < received.large.bytes:
                request = message_class("FetchRequest")(first_chunk=len(chunks), **fields)
                # A download that waits for a quota is silent for up to 7 s.
                for response in replace(attempt, timeout=ATTEMPT_TIMEOUT).stream("Fetch", request):
                    if response.data:
                        chunks.append(response.data)
                    is_waiting = not response.data and not response.HasField("payload")
                    if is_waiting or len(chunks) > most_chunks:
                        most_chunks = max(most_chunks, len(chunks))
                        attempt.restart_timeout()
            payload = b"".join(chunks)
            if xxhash.xxh3_64_intdigest(payload) != received.large.checksum:
                chunks.clear()
                raise TrunklineError(grpc.StatusCode.UNAVAILABLE, "the downloaded payload does not match its checksum")
            return payload

        return self.connection.retry(run, received.large.bytes / SLOW_BYTES_PER_SECOND)
