"""Channels to all datacenters, with retries and failover."""

import logging
import os
import random
import threading
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc

from ._errors import TrunklineError, from_rpc, should_fail_over
from ._proto import message_class, methods

T = TypeVar("T")
log = logging.getLogger("trunkline")

# Seconds that one attempt may take, so that a call has time left for another datacenter.
ATTEMPT_TIMEOUT = 10.0
# Seconds after which a call that a quota has rejected is repeated at the latest. The quota may have been raised.
QUOTA_WAIT_MAX = 10.0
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
]


class Endpoint:
    """The channel to one datacenter, and its health."""

    def __init__(self, address: str, tls: grpc.ChannelCredentials | None) -> None:
        self.address = address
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
        if error.reason != "CUT_OFF":
            self.failed_at = time.monotonic()
            return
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
    timeout: float | None
    # Starts the timeout of the whole call again. A transfer calls it when it makes progress, or waits for a quota.
    restart_timeout: Callable[[], None]

    def invoke(self, method: str, request: Any) -> Any:
        return self.endpoint.methods[method](request, self.timeout, _metadata(self.token))

    def stream(self, method: str, request: Any) -> Generator[Any, None, None]:
        """Yields the responses of a stream. The timeout applies to each, because a quota can slow a transfer down."""
        call = self.endpoint.methods[method](request, None, _metadata(self.token))
        try:
            while True:
                watchdog = threading.Timer(self.timeout or 0, call.cancel)
                watchdog.daemon = True
                watchdog.start()
                try:
                    response = next(call, None)
                except grpc.RpcError:
                    if call.cancelled():
                        raise TrunklineError(grpc.StatusCode.DEADLINE_EXCEEDED, "no response in time") from None
                    raise
                finally:
                    watchdog.cancel()
                if response is None:
                    return
                yield response
        finally:
            call.cancel()


def _metadata(token: str | None) -> list[tuple[str, str]]:
    return [("authorization", f"Bearer {token}")] if token else []


class Connection:
    """Sends each call to the first healthy endpoint, and retries it at the others."""

    def __init__(
        self,
        addresses: Sequence[str],
        tls: grpc.ChannelCredentials | None,
        token: Callable[[], str | None],
        timeout: float,
    ) -> None:
        self.timeout = timeout
        self._endpoints = [Endpoint(address, tls) for address in addresses]
        self._token = token
        self._lock, self._closed, self._pid = threading.Lock(), threading.Event(), os.getpid()

    def call(self, method: str, **fields: Any) -> Any:
        """Makes a unary call that is safe to repeat."""
        request = message_class(f"{method}Request")(**fields)
        return self.retry(lambda attempt: attempt.invoke(method, request))

    def retry(
        self,
        run: Callable[[Attempt], T],
        extra_time: float = 0,
        may_retry: Callable[[TrunklineError], bool] = lambda _: True,
    ) -> T:
        """Repeats `run` until it succeeds, its error is final, or the timeout has passed.

        A quota that passes with time is waited for, at the same endpoint. The timeout then starts again.

        `extra_time` is added to the timeouts. `may_retry` is called with every error, and can make it final.
        """
        deadline = time.monotonic() + self.timeout + extra_time
        failures = dict.fromkeys(self._endpoints, 0)
        is_token_replaced, warn_at = False, deadline

        def restart_timeout(after: float = 0) -> None:
            nonlocal deadline, is_token_replaced
            deadline, is_token_replaced = time.monotonic() + after + self.timeout + extra_time, False

        while True:
            endpoint, token = self._select(failures), self._token()
            timeout = min(ATTEMPT_TIMEOUT + extra_time, deadline - time.monotonic())
            try:
                result = run(Attempt(endpoint, token, timeout, restart_timeout))
                endpoint.failed_at = 0.0
                return result
            except grpc.RpcError as rpc_error:
                error = from_rpc(rpc_error)
            except TrunklineError as raised:
                error = raised
            log.debug("a call to %s failed: %s", endpoint.address, error)
            if should_fail_over(error):
                endpoint.record_failure(error)
                failures[endpoint] += 1
                # The backoff starts when every endpoint has been tried.
                rounds = min(failures.values())
                delay = min(0.05 * 2 ** min(rounds, 5), 1) * random.uniform(0.5, 1) if rounds else 0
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
            if not may_retry(error) or time.monotonic() + delay >= deadline or self._closed.wait(delay):
                raise error

    def has_healthy_endpoint(self, other_than: Endpoint | None = None) -> bool:
        """Returns whether an endpoint has not failed and is not cut off."""
        return any(not (one is other_than or one.failed_at or one.is_cut_off) for one in self._endpoints)

    def _select(self, failures: dict[Endpoint, int]) -> Endpoint:
        if os.getpid() != self._pid:
            # Two processes would use the same sequence numbers, and their messages would be dropped as duplicates.
            raise RuntimeError("a client cannot be used after a fork; call connect() in the child process")
        with self._lock:
            if self._closed.is_set():
                raise ValueError("the client is closed")
            for endpoint in self._endpoints:
                endpoint.check_health()
            # An endpoint that is cut off ranks before those that have failed, because it still serves some calls.
            return min(self._endpoints, key=lambda one: (failures[one], one.failed_at, one.is_cut_off))

    def close(self) -> None:
        with self._lock:
            self._closed.set()
        for endpoint in self._endpoints:
            endpoint.channel.close()
