"""The client side of a Consume stream: credit, lease renewal, acks and reconnection."""

import atexit
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import grpc

from ._connection import Attempt, log
from ._errors import TrunklineError, from_status
from ._message import Message, Outcome, Subscription
from ._proto import duration, message_class

# The limit on the acks, nacks, releases or extensions of one request.
TOKENS_MAX = 1_000
RENEWALS_PER_DEADLINE = 3
# Seconds before a rejected ack is sent again, if the server suggests no delay.
ACK_RETRY_DELAY = 0.2


@dataclass
class _Lease:
    """A delivery that has been received, and not yet acknowledged, nacked or released."""

    size: int
    is_renewable: bool = True


@dataclass
class _Stream:
    """The state that does not carry over to the next stream."""

    unsent_acks: deque[bytes]
    unsent_extensions: deque[bytes] = field(default_factory=deque)
    # Unused credit. The bytes are negative after a message that exceeds the credit.
    credit_messages: int = 0
    credit_bytes: int = 0
    acks_paused_until: float = 0
    renew_at: float = 0
    is_stop_sent: bool = False
    has_ended: bool = False


class Consumer:
    """An iterator over the messages of a subscription. Create it with `Client.consume`, and use it in a `with` block.

    Iteration waits for the next message, and reconnects for as long as necessary. It raises `TrunklineError` only if a
    retry cannot help. Any number of threads can iterate, ack and nack.
    """

    def __init__(self, subscription: Subscription, max_messages: int, max_bytes: int) -> None:
        self._subscription, self._max_messages, self._max_bytes = subscription, max_messages, max_bytes
        client_id = f"{socket.gethostname()[:200]}-{os.getpid()}"
        self._start = message_class("ConsumeStart")(
            topic=subscription.topic, consumer=subscription.consumer, client_id=client_id
        )
        # Guards the fields below. Its lock is reentrant, so a signal handler can call `stop`.
        self._changed = threading.Condition()
        # Deliveries and expired ranges that the iterator has not reached yet.
        self._buffered: deque[Any] = deque()
        self._expired: deque[Any] = deque()
        self._leases: dict[bytes, _Lease] = {}
        self._unconfirmed_acks: set[bytes] = set()
        self._nacks: deque[Any] = deque()
        self._releases: deque[bytes] = deque()
        self._ack_deadline = 30.0
        self._stream = _Stream(deque())
        self._call: Any = None
        self._opened_at = 0.0
        self._error: Exception | None = None
        self._is_stopped = self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="trunkline-consumer", daemon=True)
        self._thread.start()
        atexit.register(self.close)

    def __enter__(self) -> "Consumer":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> "Consumer":
        return self

    def __next__(self) -> Message:
        while True:
            with self._changed:
                # The timeout covers a signal handler that calls `stop` between the check and the wait.
                while not (self._buffered or self._expired or self._is_stopped or self._error):
                    self._changed.wait(1)
                if self._error:
                    raise self._error
                if self._is_stopped:
                    raise StopIteration
                is_range = bool(self._expired)
                item = (self._expired if is_range else self._buffered).popleft()
            if is_range:
                self._subscription.report_expired(item)
                self._send(item.token, "Ack")
            elif message := self._download(item):
                return message

    def stop(self) -> None:
        """Ends the iteration without waiting. Messages that it has returned can still be acknowledged."""
        with self._changed:
            self._is_stopped = True
            self._changed.notify_all()

    def close(self) -> None:
        """Ends the iteration, and waits until all acks are committed.

        Messages that the iterator has returned, and that are not acknowledged, are nacked. Buffered messages are
        released, which does not count as a delivery attempt. Raises `TrunklineError` if an ack is not committed within
        the client's timeout.
        """
        atexit.unregister(self.close)
        with self._changed:
            self._release_buffered()
            while self._leases:
                self._send(self._leases.popitem()[0], "Nack")
            self._is_closed = True
            self.stop()
        self._thread.join(self._subscription.connection.timeout)
        with self._changed:
            unconfirmed = len(self._unconfirmed_acks)
            self._unconfirmed_acks.clear()
            if self._call:
                self._call.cancel()
        if unconfirmed:
            message = f"{unconfirmed} acks were not confirmed, so their messages may be delivered again"
            raise TrunklineError(grpc.StatusCode.UNAVAILABLE, message) from self._error

    def _download(self, delivery: Any) -> Message | None:
        try:
            return self._subscription.message(delivery, self._settle)
        except TrunklineError as error:
            self._settle(delivery, "Release" if error.retryable else "Nack")
            # NOT_FOUND means that the message has expired since its delivery.
            if not error.retryable and error.code != grpc.StatusCode.NOT_FOUND:
                raise
            log.warning("cannot download message %d of %s: %s", delivery.message.message_id, self._start.topic, error)
            return None

    def _settle(self, delivery: Any, outcome: Outcome, delay: float | None = None) -> None:
        with self._changed:
            if not self._is_closed and not self._error:
                if delivery.token in self._leases:
                    self._send(delivery.token, outcome, delay)
                return
        self._subscription.settle(delivery, outcome, delay)

    def _send(self, token: bytes, outcome: Outcome, delay: float | None = None) -> None:
        with self._changed:
            if outcome == "Ack":
                self._unconfirmed_acks.add(token)
                self._stream.unsent_acks.append(token)
            elif outcome == "Nack":
                self._nacks.append(message_class("ConsumeNack")(token=token, delay=duration(delay)))
            else:
                self._releases.append(token)
            self._leases.pop(token, None)
            self._changed.notify_all()

    def _release_buffered(self) -> None:
        self._expired.clear()
        while self._buffered:
            self._send(self._buffered.popleft().token, "Release")

    def _is_finished(self) -> bool:
        return self._is_closed and not self._unconfirmed_acks

    def _run(self) -> None:
        try:
            while not self._is_finished():
                try:
                    self._subscription.connection.retry(self._run_stream, may_retry=lambda _: not self._is_finished())
                except TrunklineError as error:
                    # A stream ends when its token expires. If there is no new token, the next stream fails at once.
                    has_expired = error.reason == "UNAUTHENTICATED" and time.monotonic() > self._opened_at + 1
                    if not error.retryable and not has_expired:
                        raise
                    with self._changed:
                        if not self._changed.wait_for(self._is_finished, error.retry_delay or 0.1):
                            log.warning("reconnecting to the subscription of %s: %s", self._start.topic, error)
        except Exception as error:
            with self._changed:
                self._error = error
                self._changed.notify_all()

    def _run_stream(self, attempt: Attempt) -> None:
        with self._changed:
            if self._is_finished():
                return
            stream = self._stream = _Stream(deque(self._unconfirmed_acks))
            self._opened_at = time.monotonic()
            self._call = replace(attempt, timeout=None).invoke("Consume", self._requests(stream))
        try:
            for response in self._call:
                with self._changed:
                    self._receive(stream, response)
                    self._changed.notify_all()
        finally:
            with self._changed:
                stream.has_ended = True
                # The server delivers these messages again, so keeping them would create duplicates.
                self._release_buffered()
                self._changed.notify_all()
        if not self._is_finished():
            raise TrunklineError(grpc.StatusCode.UNAVAILABLE, "the server ended the stream")

    def _receive(self, stream: _Stream, response: Any) -> None:
        now = time.monotonic()
        if response.HasField("ack_deadline"):
            self._ack_deadline = response.ack_deadline.ToNanoseconds() / 1e9 or self._ack_deadline
            stream.renew_at = min(stream.renew_at, now + self._ack_deadline / RENEWALS_PER_DEADLINE)
        for delivery in response.deliveries:
            message = delivery.message.message
            texts = (message.key, *message.attributes, *message.attributes.values())
            size = len(message.payload) + sum(len(text.encode()) for text in texts)
            stream.credit_messages -= 1
            stream.credit_bytes -= size
            self._leases[delivery.token] = _Lease(size)
            self._buffered.append(delivery)
        self._expired.extend([expired for expired in response.expired if expired not in self._expired])
        self._unconfirmed_acks.difference_update(response.acked)
        for failure in response.errors:
            self._handle_failure(stream, failure.token, from_status(failure.status))

    def _handle_failure(self, stream: _Stream, token: bytes, error: TrunklineError) -> None:
        if error.retryable:
            if token in self._unconfirmed_acks:
                stream.unsent_acks.append(token)
                stream.acks_paused_until = time.monotonic() + (error.retry_delay or ACK_RETRY_DELAY)
            return
        log.warning("a message of %s may be delivered again: %s", self._start.topic, error)
        if token in self._leases:
            self._leases[token].is_renewable = False
        # That reason belongs to an extension. An ack with the same token can still succeed.
        if error.reason != "PROCESSING_TIME_EXCEEDED":
            self._unconfirmed_acks.discard(token)

    def _requests(self, stream: _Stream) -> Iterator[Any]:
        """Yields the requests of one stream. grpcio runs this in a thread of its own."""
        start = self._start
        while True:
            with self._changed:
                if stream.has_ended:
                    return
                request = self._next_request(stream, start)
                if not request.ListFields():
                    if self._is_finished():
                        return
                    now = time.monotonic()
                    wake_at = min(stream.renew_at, stream.acks_paused_until) if stream.unsent_acks else stream.renew_at
                    self._changed.wait(wake_at - now)
                    continue
            start = None
            yield request

    def _next_request(self, stream: _Stream, start: Any) -> Any:
        now = time.monotonic()
        if now >= stream.renew_at:
            stream.renew_at = now + self._ack_deadline / RENEWALS_PER_DEADLINE
            stream.unsent_extensions = deque(token for token, lease in self._leases.items() if lease.is_renewable)
        deadline = duration(self._ack_deadline)
        request = message_class("ConsumeRequest")(
            start=start,
            acks=_take(stream.unsent_acks) if now >= stream.acks_paused_until else [],
            nacks=_take(self._nacks),
            releases=_take(self._releases),
            extensions=[{"token": token, "deadline": deadline} for token in _take(stream.unsent_extensions)],
        )
        if self._is_stopped:
            request.stop, stream.is_stop_sent = not stream.is_stop_sent, True
        else:
            held_bytes = sum(lease.size for lease in self._leases.values())
            request.credit_messages = max(self._max_messages - len(self._leases) - stream.credit_messages, 0)
            request.credit_bytes = max(self._max_bytes - held_bytes - stream.credit_bytes, 0)
            stream.credit_messages += request.credit_messages
            stream.credit_bytes += request.credit_bytes
        return request


def _take(queue: deque[Any]) -> list[Any]:
    return [queue.popleft() for _ in range(min(len(queue), TOKENS_MAX))]
