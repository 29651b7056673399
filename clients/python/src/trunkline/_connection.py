"""Channels to all datacenters, with retries and failover."""

import logging
import random
import re
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc

from . import _tracing
from ._errors import TrunklineError, from_rpc, should_fail_over
from ._proto import encode, methods, to_count
from ._waiting import Notifier, in_background, is_blocking

# The methods that change settings or positions, or delete data.
CHANGES = {
    "CreateTopic",
    "UpdateTopic",
    "DeleteTopic",
    "TrimPartition",
    "Subscribe",
    "UpdateSubscription",
    "DeleteSubscription",
    "Seek",
    "RedriveDeadLetters",
    "CancelDelayedMessages",
    "ResetOffsets",
    "DeleteOffsets",
    "DeleteConsumerGroup",
}

T = TypeVar("T")
log = logging.getLogger("trunkline")

# Seconds that one attempt may take, so that a call has time left for another datacenter.
ATTEMPT_TIMEOUT = 10.0
# Seconds after which a call fails if all endpoints have refused every connection so far. They are probably wrong.
FIRST_CONNECTION_TIMEOUT = 2.0
TIMED_OUT = re.compile("time(d )?out|deadline", re.IGNORECASE)
# The timeout of a transfer grows with its size, so that it can complete at this rate.
SLOW_BYTES_PER_SECOND = 1e6
# Seconds after which a call that a quota has rejected is repeated at the latest. The quota may have been raised.
QUOTA_WAIT_MAX = 10.0
# Seconds that one Pop or Read call waits at most.
POLL_WAIT_MAX = 5.0
PAGE_SIZE_MAX = 1_000
# Seconds between the health checks of an endpoint that has failed.
PROBE_INTERVAL = 30.0
# Seconds for which an endpoint counts as cut off after it has reported that. Health checks do not show it.
CUT_OFF_DURATION = 30.0
# An encoded grpc.health.v1.HealthCheckResponse with the status SERVING.
SERVING = b"\x08\x01"
CHANNEL_OPTIONS = [
    # Detects a silent server within 5 s. Depending on its version, grpcio applies one timeout or the other.
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),
    ("grpc.http2.max_pings_without_data", 0),
    # Despite its name, this is the timeout for connecting.
    ("grpc.min_reconnect_backoff_ms", 3_000),
    ("grpc.max_reconnect_backoff_ms", 3_000),
    ("grpc.initial_reconnect_backoff_ms", 200),
    # Otherwise the channels of a forked process would reuse the connections of its parent.
    ("grpc.use_local_subchannel_pool", 1),
]


class Endpoint:
    """The channel to one datacenter, and its health."""

    def __init__(self, index: int, address: str, tls: grpc.ChannelCredentials | None) -> None:
        self.index, self.address = index, address
        self.channel = (
            grpc.secure_channel(address, tls, CHANNEL_OPTIONS)
            if tls
            else grpc.insecure_channel(address, CHANNEL_OPTIONS)
        )
        self.methods = methods(self.channel)
        # The time of the last failure, or 0 if the endpoint is healthy.
        self.failed_at = 0.0
        self._probe: Any = None
        self._cut_off_until = 0.0

    @property
    def is_cut_off(self) -> bool:
        return time.monotonic() < self._cut_off_until

    def record_failure(self, error: TrunklineError) -> None:
        if error.reason == "CUT_OFF":
            self.record_cut_off()
        else:
            self.failed_at = time.monotonic()

    def record_cut_off(self) -> None:
        if not self.is_cut_off:
            log.warning("%s is cut off from the other datacenters; preferring other endpoints", self.address)
        self.failed_at, self._cut_off_until = 0.0, time.monotonic() + CUT_OFF_DURATION

    def check_health(self) -> None:
        """Probes a failed endpoint in the background, so that no call has to wait for it."""
        if self._probe is None:
            if self.failed_at and time.monotonic() > self.failed_at + PROBE_INTERVAL:
                check: Any = self.channel.unary_unary("/grpc.health.v1.Health/Check")
                self._probe = check.future(b"", ATTEMPT_TIMEOUT, wait_for_ready=True)
        elif self._probe.done():
            is_healthy = self._probe.code() == grpc.StatusCode.OK and self._probe.result() == SERVING
            self.failed_at, self._probe = 0.0 if is_healthy else time.monotonic(), None


@dataclass(frozen=True)
class Attempt:
    """One attempt of a call, at one endpoint."""

    endpoint: Endpoint
    token: str | None
    timeout: float
    # Starts the timeout of the whole call again. A transfer calls it when it makes progress, or waits for a quota.
    restart_timeout: Callable[[], None]

    async def invoke(self, method: str, request: Any) -> Any:
        """Makes a unary call."""
        stub, arguments = self.endpoint.methods[method], (request, self.timeout, self._metadata())
        try:
            if is_blocking():
                return stub(*arguments)
            call, ended = stub.future(*arguments), Notifier()
            try:
                call.add_done_callback(lambda _: ended.notify())
                await ended.wait_for(call.done)
                return call.result()
            finally:
                call.cancel()
        except grpc.RpcError as error:
            raise from_rpc(error) from None

    async def invoke_all(self, method: str, requests: Sequence[Any]) -> list[Any]:
        """Makes unary calls concurrently. Returns the response or the `TrunklineError` of each."""
        stub, ended = self.endpoint.methods[method], Notifier()
        calls = [stub.future(request, self.timeout, self._metadata()) for request in requests]
        try:
            for call in calls:
                call.add_done_callback(lambda _: ended.notify())
            await ended.wait_for(lambda: all(call.done() for call in calls))
            return [from_rpc(call) if call.exception() else call.result() for call in calls]
        finally:
            for call in calls:
                call.cancel()

    def open(self, method: str, request: Any) -> Any:
        """Starts a streaming call without a deadline. Iterating over it blocks, and raises `grpc.RpcError`."""
        return self.endpoint.methods[method](request, None, self._metadata())

    async def stream(self, method: str, request: Any) -> AsyncGenerator[Any, None]:
        """Yields the responses of a stream. The timeout applies to each, because a quota can slow a transfer down."""
        call, arrived = self.open(method, request), Notifier()
        # Ends with None or an error. It holds at most one payload, which the caller keeps in memory anyway.
        responses: deque[Any] = deque()

        def receive() -> None:
            try:
                for response in call:
                    responses.append(response)
                    arrived.notify()
                responses.append(None)
            except grpc.RpcError as error:
                responses.append(from_rpc(error))
            arrived.notify()

        try:
            in_background("transfer", receive)
            while await arrived.wait_for(lambda: len(responses), self.timeout):
                if (response := responses.popleft()) is None:
                    return
                if isinstance(response, TrunklineError):
                    raise response
                yield response
            raise TrunklineError(grpc.StatusCode.DEADLINE_EXCEEDED, "no response in time")
        finally:
            call.cancel()

    def _metadata(self) -> list[tuple[str, str]]:
        authorization = [("authorization", f"Bearer {self.token}")] if self.token else []
        return [*authorization, *_tracing.current_context().items()]


class Connection:
    """Sends each call to the first healthy endpoint, and retries it at the others. It belongs to one process."""

    def __init__(
        self,
        addresses: Sequence[str],
        tls: grpc.ChannelCredentials | None,
        token: Callable[[], str | None],
        timeout: float,
        resend_bytes_max: int,
    ) -> None:
        self.timeout, self.resend_bytes_max, self.can_fail_over = timeout, resend_bytes_max, len(addresses) > 1
        self._endpoints = [Endpoint(index, address, tls) for index, address in enumerate(addresses)]
        self._token = token
        self._lock, self._closing = threading.Lock(), Notifier()
        self._is_closed = self._may_be_reachable = False

    @property
    def is_closed(self) -> bool:
        return self._is_closed

    def ranked(self) -> list[Endpoint]:
        """Returns the endpoints, best first."""
        # An endpoint that is cut off ranks before those that have failed, because it still serves some calls.
        return sorted(self._endpoints, key=lambda one: (one.failed_at, one.is_cut_off))

    def attempt_at(self, index: int) -> Attempt:
        """Returns an attempt that is not part of a call."""
        return Attempt(self._endpoints[index], self._token(), ATTEMPT_TIMEOUT, lambda: None)

    async def call(self, method: str, /, **fields: Any) -> Any:
        """Makes a unary call that is safe to repeat."""
        request = encode(f"{method}Request", **fields)
        uncertain: dict[str, TrunklineError] = {}

        def record(error: TrunklineError) -> bool:
            if should_fail_over(error) and not error._is_not_stored:
                uncertain[error.reason] = error
            return True

        try:
            return await self.retry(lambda attempt: attempt.invoke(method, request), may_retry=record)
        except TrunklineError as error:
            # The last error must not hide the effect of an earlier attempt.
            if "CHANGE_PENDING" in uncertain:
                raise uncertain["CHANGE_PENDING"] from None
            if uncertain and method in CHANGES:
                error.message += "; the change may still take effect"
            raise

    async def current_topic(self, topic: str) -> Any:
        """Calls GetTopic, and leaves a datacenter that is cut off. Its response is returned if there is no other."""
        request = encode("GetTopicRequest", topic=topic)

        async def run(attempt: Attempt) -> Any:
            response = await attempt.invoke("GetTopic", request)
            if response.cut_off:
                attempt.endpoint.record_cut_off()
            if response.topic.options.HasField("restore") and not response.topic.options.restore.complete:
                # Its newest IDs are not the end of the topic.
                message = f"topic {topic} is being restored; if that has stopped, repeat it or delete the topic"
                raise TrunklineError(grpc.StatusCode.UNAVAILABLE, message, "TOPIC_RESTORING")
            return response

        found = await self.retry(run)
        if found.cut_off and self._has_healthy_endpoint():
            with suppress(TrunklineError):
                return await self.retry(run)
        return found

    async def pages(self, method: str, /, **fields: Any) -> AsyncGenerator[Any, None]:
        """Yields the responses of a listing."""
        page = await self.call(method, **fields)
        yield page
        while page.next_page_token:
            page = await self.call(method, page_token=page.next_page_token, **fields)
            yield page

    async def items(self, method: str, field: str, limit: int | None, /, **fields: Any) -> list[tuple[Any, Any]]:
        """Returns the first `limit` entries of a listing's `field`, each with its response."""
        page_size = None if limit is None else min(to_count("limit", limit, sys.maxsize), PAGE_SIZE_MAX)
        found: list[tuple[Any, Any]] = []
        async with aclosing(self.pages(method, page_size=page_size, **fields)) as pages:
            async for page in pages:
                found += [(page, item) for item in getattr(page, field)]
                if limit and len(found) >= limit:
                    break
        return found[:limit]

    async def poll(self, method: str, request: Any, deadline: float) -> Any:
        """Makes a Pop or Read call that waits for messages, at most until the monotonic time `deadline`.

        The call can return earlier without messages, so that the next one can select another endpoint.
        """

        def remaining() -> float:
            return min(max(deadline - time.monotonic(), 0), POLL_WAIT_MAX)

        async def run(attempt: Attempt) -> Any:
            request.wait.FromMicroseconds(round(remaining() * 1e6))
            return await attempt.invoke(method, request)

        def may_retry(error: TrunklineError) -> bool:
            return error.reason != "CUT_OFF" or remaining() > 0 or self._has_healthy_endpoint()

        return await self.retry(run, remaining(), may_retry)

    async def retry(
        self,
        run: Callable[[Attempt], Awaitable[T]],
        extra_time: float = 0,
        may_retry: Callable[[TrunklineError], bool] = lambda _: True,
        anchor: Callable[[], int | None] = lambda: None,
    ) -> T:
        """Repeats `run` until it succeeds, its error is final, or the timeout has passed.

        A quota that passes with time is waited for, at the same endpoint. The timeout then starts again.

        `extra_time` is added to the timeouts. `may_retry` is called with every error, and can make it final. `anchor`
        returns the index of the only endpoint that the next attempt may use, if there is one.
        """
        started = time.monotonic()
        deadline = started + self.timeout + extra_time
        failures = dict.fromkeys(self._endpoints, 0)
        is_token_replaced, warn_at = False, deadline

        def restart_timeout(after: float = 0) -> None:
            nonlocal deadline, is_token_replaced
            deadline, is_token_replaced = time.monotonic() + after + self.timeout + extra_time, False

        while True:
            pinned = anchor()
            endpoint, token = self._select(failures, pinned), self._token()
            timeout = min(ATTEMPT_TIMEOUT + extra_time, deadline - time.monotonic())
            try:
                result = await run(Attempt(endpoint, token, timeout, restart_timeout))
                endpoint.failed_at, self._may_be_reachable = 0.0, True
                return result
            except TrunklineError as raised:
                error = raised
            log.debug("a call to %s failed: %s", endpoint.address, error)
            # A connection that has timed out may only be slow.
            self._may_be_reachable |= not error._is_not_sent or bool(TIMED_OUT.search(error.message))
            if error.reason == "WRITE_CONFLICT":
                # The server now knows the store that has won, so the retry stays here.
                delay = random.uniform(0.0125, 0.025)
            elif error.reason == "CUT_OFF" and pinned is not None:
                raise error
            elif should_fail_over(error):
                endpoint.record_failure(error)
                failures[endpoint] += 1
                # The backoff starts when every endpoint has been tried.
                rounds = min(failures.values()) if pinned is None else failures[endpoint]
                delay = min(0.05 * 2 ** min(rounds, 5), 1) * random.uniform(0.5, 1) if rounds else 0
                if rounds and not self._may_be_reachable:
                    deadline = min(deadline, started + FIRST_CONNECTION_TIMEOUT)
                    addresses = ", ".join(one.address for one in self._endpoints)
                    error.message = f"cannot connect to {addresses}; check the endpoints and TLS ({error.message})"
            elif error._is_throttled:
                # The jitter gives each of the calls that wait a chance to be first.
                delay = min(error.retry_delay or 0, QUOTA_WAIT_MAX) + random.uniform(0.0125, 0.025)
                restart_timeout(delay)
                if time.monotonic() > warn_at:
                    log.warning("still waiting for a quota: %s", error)
                    warn_at = float("inf")
            elif error.code == grpc.StatusCode.UNAUTHENTICATED and not is_token_replaced and self._token() != token:
                is_token_replaced, delay = True, 0
            else:
                delay = float("inf") if error.retry_delay is None else error.retry_delay
            if not may_retry(error) or time.monotonic() + delay >= deadline or await self.sleep(delay):
                raise error

    async def sleep(self, seconds: float) -> bool:
        """Waits, and returns whether the connection has been closed meanwhile."""
        return await self._closing.wait_for(lambda: self._is_closed, seconds)

    def _has_healthy_endpoint(self) -> bool:
        """Returns whether an endpoint has not failed and is not cut off."""
        return any(not (one.failed_at or one.is_cut_off) for one in self._endpoints)

    def _select(self, failures: dict[Endpoint, int], pinned: int | None) -> Endpoint:
        with self._lock:
            if self._is_closed:
                raise ValueError("the client is closed")
            for endpoint in self._endpoints:
                endpoint.check_health()
            return min(self.ranked(), key=lambda one: failures[one]) if pinned is None else self._endpoints[pinned]

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
        self._closing.notify()
        for endpoint in self._endpoints:
            endpoint.channel.close()
