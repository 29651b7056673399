"""The client side of a Consume stream: credit, deadline extensions, acks and reconnection.

Two background threads serve the stream, also for asyncio, so that deadlines are extended while the event loop is busy.
One receives responses and reconnects. The other belongs to grpcio, and runs the generator of requests.
"""

import atexit
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Generic

import grpc

from . import _tracing
from ._buffer import Buffer, Held
from ._connection import Attempt, log
from ._errors import TrunklineError, from_rpc, from_status
from ._message import AsyncMessage, M, Message, OnExpired, ids_of, report_expired
from ._partitions import id_text
from ._popping import Delivery, Subscriber
from ._process import current_process
from ._proto import encode, message_class
from ._waiting import Notifier, block, blocking, in_background, let_others_run

# The limit on the acks, nacks, releases or extensions of one request.
TOKENS_MAX = 1_000
RENEWALS_PER_DEADLINE = 3
# Seconds between the checks of the buffer.
TICK = 0.1
# Seconds after a request during which acks and credit wait for more, unless they are urgent. A request costs as much
# as dozens of messages, and a small credit also makes the response small.
LINGER = 0.01
# Seconds for which an asyncio loop over buffered messages may keep other tasks from running.
YIELD_INTERVAL = 0.001
# Seconds between the extensions of one buffered message. A rejected one reveals a seek or a failover.
PROBE_INTERVAL = 0.5
# If a tick is this many seconds late, or half of the ack deadline, the process was paused. Deliveries may then have
# waited in the socket, so those that arrive within the next two ticks are released.
PAUSE_MIN = 2.0
# Seconds before a rejected ack is sent again, if the server suggests no delay.
ACK_RETRY_DELAY = 0.2
# Seconds that the application waits for a key's next message before a warning explains why.
KEY_WARNING_AFTER = 10.0


@dataclass
class _Stream:
    """The state that does not carry over to the next stream."""

    ticked_at: float = field(default_factory=time.monotonic)
    unsent_extensions: deque[bytes] = field(default_factory=deque)
    # Unused credit. The bytes are negative after a message that exceeds the credit.
    credit_messages: int = 0
    credit_bytes: int = 0
    acks_paused_until: float = 0
    lingers_until: float = 0
    distrust_until: float = 0
    renewed_at: float = 0
    probed_at: float = 0
    is_stop_sent: bool = False
    has_ended: bool = False


class Receiver(Generic[M]):
    """The implementation of `Consumer` and `AsyncConsumer`."""

    def __init__(
        self,
        subscriber: Subscriber,
        message_type: type[M],
        buffer: Buffer,
        key_shard: Any,
        on_expired: OnExpired | None,
    ) -> None:
        self.subscriber, self._message_type, self._on_expired = subscriber, message_type, on_expired
        self._connection, self._process = subscriber.connection, current_process()
        self._start = encode(
            "ConsumeStart",
            topic=subscriber.topic,
            consumer=subscriber.consumer,
            client_id=f"{socket.gethostname()[:200]}-{os.getpid()}",
            key_shard=key_shard,
        )
        # Wake the application and the generator of requests.
        self._readable, self._writable = Notifier(), Notifier()
        # Guards the fields below. It is reentrant, so that a signal handler cannot deadlock.
        self._lock = threading.RLock()
        self._buffer = buffer
        self._expired: deque[Any] = deque()
        self._nacks: deque[Any] = deque()
        self._stream = _Stream()
        self._call: Any = None
        self._opened_at = 0.0
        self._error: Exception | None = None
        self._is_stopped = self._is_closed = self._has_ended = False
        # Whether the stream must end in the way that makes the server count its deliveries as failed.
        self._ends_as_failure = False
        # Whether the garbage collector has freed the consumer. The stream then ends when its messages are settled.
        self.is_dropped = False
        self._has_warned_of_key = False
        # Whether tracing was set up at the last response. The check is too slow for each message.
        self._is_traced = False
        atexit.register(self._close_at_exit)
        in_background("consumer", lambda: block(self._run()))

    def take(self) -> Any:
        """Returns the next message if it is ready. Any other result must be passed to `finish`.

        This is not a coroutine, because running one would be a large part of the cost of a message.
        """
        if self._process != current_process():
            raise RuntimeError("a consumer cannot be used after a fork; call consume() in the child process")
        item = self._take()
        if isinstance(item, Held) and not self._is_traced:
            delivery = item.delivery
            received = delivery.message
            if not received.HasField("large"):
                return self._message_type._of(delivery, _StreamedDelivery(self, item))
        return item

    async def finish(self, item: Any) -> M | None:
        """Goes on from a result of `take` that is not a message. Returns the next message, or None after `stop`."""
        while True:
            item = item or await self._readable.wait_for(self._take, KEY_WARNING_AFTER)
            if isinstance(item, Exception):
                raise item
            if item is True:
                return None
            if item is None:
                self._warn_of_busy_key()
            elif not isinstance(item, Held):
                report_expired(self.subscriber.topic, item.partition, ids_of(item), self._on_expired)
                with self._lock:
                    self._buffer.ack_range(item.token)
                self._writable.notify()
            elif message := await self._hand_out(item):
                return message
            item = None

    def _warn_of_busy_key(self) -> None:
        with self._lock:
            blocker = self._buffer.blocker()
        if blocker and not self._has_warned_of_key:
            self._has_warned_of_key = True
            text = "messages of %s wait for the ack of message %s, which has their key; see `one_per_key` of `consume`"
            log.warning(text, self.subscriber.topic, id_text(*blocker.job))

    def release_buffered(self) -> None:
        with self._lock:
            self._buffer.release_waiting()
        self._writable.notify()

    def stop(self) -> None:
        self._is_stopped = True
        self._readable.notify()
        self._writable.notify()

    async def close(self) -> None:
        if self._process != current_process():
            return
        with self._lock:
            if not self._is_closed:
                self._buffer.release_waiting()
                unsettled = self._buffer.taken()
                # If there are several, one may have made the others fail. The server finds it by delivering them
                # alone, but only if they fail without a nack.
                self._ends_as_failure = len(unsettled) > 1
                if len(unsettled) == 1:
                    self._queue_nack(unsettled[0], None, "the consumer was closed before the message was acknowledged")
            self._is_closed = self._is_stopped = True
        self.stop()
        await self._readable.wait_for(lambda: self._has_ended, self._connection.timeout)
        with self._lock:
            unconfirmed = len(self._buffer.unconfirmed)
            self._buffer.unconfirmed.clear()
            if self._call:
                self._call.cancel()
        if unconfirmed:
            message = f"{unconfirmed} acks were not confirmed, so their messages may be delivered again"
            raise TrunklineError(grpc.StatusCode.UNAVAILABLE, message) from self._error

    def _close_at_exit(self) -> None:
        block(self.close())

    def settle(self, held: Held, outcome: str, delay: float | None = None, error: str = "") -> bool:
        """Queues an "Ack", a "Nack" or a "Release". Returns False if this process has no stream that can send it."""
        if self._process != current_process():
            return False
        with self._lock:
            if self._is_closed or self._error:
                return False
            if outcome == "Ack":
                self._buffer.ack(held)
            elif outcome == "Nack":
                self._queue_nack(held, delay, error)
            else:
                self._buffer.releases.append(held.token)
                self._buffer.give_back(held)
            if outcome != "Ack" or self._is_request_due(time.monotonic()):
                self._writable.notify()
        if held.key:
            self._readable.notify()
        return True

    def _queue_nack(self, held: Held, delay: float | None, error: str) -> None:
        self._nacks.append(encode("ConsumeNack", token=held.token, delay=delay, error=error))
        self._buffer.give_back(held)

    def _take(self) -> Any:
        """Returns an error, True at the end, an expired range, a delivery, or None if the application has to wait."""
        with self._lock:
            if self._error or self._is_stopped:
                return self._error or True
            if self._expired:
                return self._expired.popleft()
            now = time.monotonic()
            held = self._buffer.take(now)
            # Other messages make room only when they are settled.
            if held is None or held.is_acknowledged:
                has_news = self._buffer.acks or self._buffer.room()[0] > self._stream.credit_messages
                if has_news and self._is_request_due(now):
                    self._writable.notify()
            return held

    def _is_request_due(self, now: float) -> bool:
        """Returns whether to send acks and credit now. Otherwise the generator of requests wakes up by itself."""
        return now >= self._stream.lingers_until or self._buffer.is_urgent(self._stream.credit_messages)

    async def _hand_out(self, held: Held) -> M | None:
        subscriber, received = self.subscriber, held.delivery.message
        try:
            with _tracing.span("receive", subscriber.topic, subscriber.consumer, received.message.attributes) as span:
                span.set_message_id(*held.job)
                payload = await subscriber.payload(held.delivery)
        except BaseException as error:
            is_final = isinstance(error, TrunklineError) and not error.retryable
            self.settle(held, "Nack" if is_final else "Release", error="the payload cannot be downloaded")
            # NOT_FOUND means that the message has expired since its delivery.
            if not isinstance(error, TrunklineError) or (is_final and error.code != grpc.StatusCode.NOT_FOUND):
                raise
            log.warning("cannot download message %s of %s: %s", id_text(*held.job), subscriber.topic, error)
            return None
        if received.HasField("large"):
            with self._lock:
                is_valid = not self._is_closed and self._buffer.is_still_valid(held, time.monotonic())
            if not is_valid:
                subscriber.keep(held.delivery, payload)
                self.settle(held, "Release")
                return None
        return self._message_type._of(held.delivery, _StreamedDelivery(self, held), payload)

    def _is_finished(self) -> bool:
        return self._is_closed and not self._buffer.unconfirmed

    async def _run(self) -> None:
        try:
            while not self._is_finished():
                try:
                    await self._connection.retry(self._run_stream, may_retry=lambda _: not self._is_finished())
                except TrunklineError as error:
                    # A stream ends when its token expires. If there is no new token, the next stream fails at once.
                    has_expired = error.reason == "UNAUTHENTICATED" and time.monotonic() > self._opened_at + 1
                    if not error.retryable and not has_expired:
                        raise
                    if not await self._writable.wait_for(self._is_finished, error.retry_delay or 0.1):
                        log.warning("reconnecting to the subscription of %s: %s", self.subscriber.topic, error)
        except Exception as error:
            self._error = error
        finally:
            atexit.unregister(self._close_at_exit)
            self._has_ended = True
            self._readable.notify()

    async def _run_stream(self, attempt: Attempt) -> None:
        with self._lock:
            if self._is_finished():
                return
            stream = self._stream = _Stream()
            self._buffer.acks = deque(self._buffer.unconfirmed)
            self._opened_at = time.monotonic()
            self._call = attempt.open("Consume", self._requests(stream))
        try:
            for response in self._call:
                with self._lock:
                    self._receive(stream, response)
                self._readable.notify()
                self._writable.notify()
        except grpc.RpcError as error:
            raise from_rpc(error) from None
        finally:
            with self._lock:
                stream.has_ended = True
                self._expired.clear()
                self._buffer.orphan_all()
            self._writable.notify()
        if not self._is_finished():
            raise TrunklineError(grpc.StatusCode.UNAVAILABLE, "the server ended the stream")

    def _receive(self, stream: _Stream, response: Any) -> None:
        now, buffer = time.monotonic(), self._buffer
        ack_deadline, self._is_traced = buffer.ack_deadline, _tracing.is_enabled()
        stream.credit_messages -= len(response.deliveries)
        stream.credit_bytes -= buffer.receive(response, now)
        if buffer.ack_deadline > ack_deadline:
            # The earlier deliveries would not last until the next renewal.
            stream.renewed_at = 0
        if response.deliveries and (self._is_stopped or self._was_paused(stream, now) or now < stream.distrust_until):
            buffer.release_waiting()
        self._expired.extend([expired for expired in response.expired if expired not in self._expired])
        for token in response.acked:
            buffer.record_commit(token)
        for token in response.extended:
            buffer.record_extension(token, has_succeeded=True)
        for failure in response.errors:
            self._handle_failure(stream, failure.token, from_status(failure.status))

    def _was_paused(self, stream: _Stream, now: float) -> bool:
        return now > stream.ticked_at + min(PAUSE_MIN, self._buffer.ack_deadline / 2)

    def _handle_failure(self, stream: _Stream, token: bytes, error: TrunklineError) -> None:
        # After the processing time, an ack can still succeed. Extensions go on, because they reveal the delivery's end.
        if error.retryable or error.reason == "PROCESSING_TIME_EXCEEDED":
            self._buffer.record_extension(token, has_succeeded=False)
            if error.retryable and token in self._buffer.unconfirmed:
                self._buffer.acks.append(token)
                stream.acks_paused_until = time.monotonic() + (error.retry_delay or ACK_RETRY_DELAY)
        elif self._buffer.record_rejection(token):
            log.warning("a message of %s may be delivered again: %s", self.subscriber.topic, error)

    def _requests(self, stream: _Stream) -> Iterator[Any]:
        """Yields the requests of one stream. grpcio runs this in a thread of its own."""
        start = self._start

        def poll() -> Any:
            with self._lock:
                if stream.has_ended:
                    return True
                request = self._next_request(stream, start)
                if not request.ListFields():
                    return self._is_finished()
                stream.lingers_until = time.monotonic() + LINGER
                return request

        while True:
            linger = stream.lingers_until - time.monotonic()
            request = block(self._writable.wait_for(poll, min(linger, TICK) if linger > 0 else TICK))
            if request is True:
                break
            if request:
                start = None
                yield request
        if self._ends_as_failure and not stream.has_ended:
            # Any credit takes back the `stop`. Bytes alone allow no delivery.
            yield message_class("ConsumeRequest")(credit_bytes=1)

    def _next_request(self, stream: _Stream, start: Any) -> Any:
        now, buffer = time.monotonic(), self._buffer
        if now >= stream.ticked_at + TICK:
            self._tick(stream, now)
        has_others = self._is_stopped or self._nacks or buffer.releases or stream.unsent_extensions
        if not has_others and not self._is_request_due(now):
            return message_class("ConsumeRequest")()
        # An extension states its deadline, because the subscription's may have been shortened since the last delivery.
        extended = filter(buffer.holds, _take(stream.unsent_extensions))
        request = message_class("ConsumeRequest")(
            start=start,
            delivery={"one_batch_per_key": buffer.one_per_key} if start else None,
            acks=_take(buffer.acks) if now >= stream.acks_paused_until else [],
            nacks=_take(self._nacks),
            releases=_take(buffer.releases),
            extensions=[encode("ConsumeExtension", token=token, deadline=buffer.ack_deadline) for token in extended],
        )
        if self._is_stopped:
            request.stop, stream.is_stop_sent = not stream.is_stop_sent, True
        elif now >= stream.distrust_until and not buffer.releases:
            messages, size = buffer.room()
            request.credit_messages = max(messages - stream.credit_messages, 0)
            request.credit_bytes = max(size - stream.credit_bytes, 0)
            stream.credit_messages += request.credit_messages
            stream.credit_bytes += request.credit_bytes
        return request

    def _tick(self, stream: _Stream, now: float) -> None:
        buffer = self._buffer
        if self._was_paused(stream, now):
            stream.distrust_until = now + 2 * TICK
        stream.ticked_at = now
        if self.is_dropped and not buffer.taken():
            self._is_closed = self._is_stopped = True
        if self._is_stopped:
            buffer.release_waiting()
        buffer.sweep(now)
        self._readable.notify()
        if now >= stream.renewed_at + buffer.ack_deadline / RENEWALS_PER_DEADLINE - TICK:
            stream.renewed_at = now
            for held in buffer.forgotten(now):
                self._queue_nack(held, None, "the application dropped the message without an ack or a nack")
            stream.unsent_extensions.extend(buffer.extend(now, only_first_waiting=False))
        elif now >= stream.probed_at + PROBE_INTERVAL:
            stream.probed_at = now
            stream.unsent_extensions.extend(buffer.extend(now, only_first_waiting=True))


def _take(queue: deque[Any]) -> list[Any]:
    return [queue.popleft() for _ in range(min(len(queue), TOKENS_MAX))]


class _StreamedDelivery(Delivery):
    """Settles a delivery on its stream, or with a unary call if the stream is gone."""

    def __init__(self, receiver: Receiver[Any], held: Held) -> None:
        super().__init__(receiver.subscriber, held.token)
        self._receiver, self._held = receiver, held

    def __del__(self) -> None:
        self._held.is_dropped = True

    def queue_ack(self) -> bool:
        if not self._settled.acquire(False):
            return True
        try:
            self.has_ended = self._receiver.settle(self._held, "Ack")
            return self.has_ended
        finally:
            if not self.has_ended:
                self._settled.release()

    async def send(self, method: str, **fields: Any) -> None:
        if method == "ExtendDeadline" or not self._receiver.settle(self._held, method, **fields):
            # The token changes if the message is delivered again while it is being processed.
            await self._subscriber.call(method, self._held.token, **fields)


class _Consumer(Generic[M]):
    def __init__(self, receiver: Receiver[M]) -> None:
        self._receiver = receiver

    def __del__(self) -> None:
        self._receiver.is_dropped = True

    def stop(self) -> None:
        """Ends the iteration without waiting. Messages that it has returned can still be acknowledged."""
        self._receiver.stop()


class AsyncConsumer(_Consumer[AsyncMessage]):
    """An asynchronous iterator over the messages of a subscription. See `Consumer`.

    A task that is cancelled while it waits for a message loses none.
    """

    _yield_at = 0.0

    async def __aenter__(self) -> "AsyncConsumer":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> "AsyncConsumer":
        return self

    async def __anext__(self) -> AsyncMessage:
        if time.monotonic() >= self._yield_at:
            await let_others_run()
            self._yield_at = time.monotonic() + YIELD_INTERVAL
        item = self._receiver.take()
        if message := item if isinstance(item, AsyncMessage) else await self._receiver.finish(item):
            return message
        raise StopAsyncIteration

    async def close(self) -> None:
        """Ends the iteration, and waits until all acks are committed.

        Messages that the iterator has returned, and that are not acknowledged, count as failed. Buffered messages are
        released, which does not count as a delivery attempt. Raises `TrunklineError` if an ack is not committed within
        the client's timeout.
        """
        await self._receiver.close()


class Consumer(_Consumer[Message]):
    """An iterator over the messages of a subscription. Create it with `Client.consume`, and use it in a `with` block.

    Iteration waits for the next message, and reconnects for as long as necessary. It raises `TrunklineError` only if a
    retry cannot help. Any number of threads can iterate, ack and nack.
    """

    def __enter__(self) -> "Consumer":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> "Consumer":
        return self

    def __next__(self) -> Message:
        item = self._receiver.take()
        if message := item if isinstance(item, Message) else block(self._receiver.finish(item)):
            return message
        raise StopIteration

    close = blocking(AsyncConsumer.close)
