"""Exceptions, classified according to docs/reference/errors.md, and the push result that one of them can hold."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from grpc import StatusCode

from ._proto import message_class

_CODES = {code.value[0]: code for code in StatusCode}
_NO_RESPONSE = (StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED, StatusCode.UNKNOWN)
# The texts with which grpcio fails a call for which it has no connection. No status code tells that case apart from a
# connection that broke during the call. Any other text counts as the latter, which is the safe assumption.
_NOT_SENT = ("failed to connect to all addresses", "DNS resolution failed", "errors resolving")


class TrunklineError(Exception):
    """A call has failed, after any retries.

    `code` is the gRPC status code. `reason` is a more precise cause such as "NOT_SUBSCRIBED", or empty.
    `retry_delay` is the number of seconds after which the server suggests a retry, if it does.
    """

    # Whether this attempt has certainly stored nothing. Only a push uses it.
    _is_not_stored = False
    # Whether there was no connection on which to send the request.
    _is_not_sent = False
    # Whether the cause is a quota that passes with time.
    _is_throttled = False
    # The number of the topic's partitions, if the reason is "WRONG_PARTITION".
    _partitions = 0

    def __init__(self, code: StatusCode, message: str, reason: str = "", retry_delay: float | None = None) -> None:
        super().__init__(code, message)
        self.code, self.message, self.reason, self.retry_delay = code, message, reason, retry_delay

    def __str__(self) -> str:
        return f"{self.reason or self.code.name}: {self.message}"

    @property
    def retryable(self) -> bool:
        """Whether the same call may succeed later."""
        return should_fail_over(self) or self.retry_delay is not None


@dataclass(frozen=True)
class PushResult:
    """The result of a successful push.

    `message_id` is the ID in `partition`. It is None below the ack level "ordered", and for a delayed message.
    `duplicate` is true if the server has recognized the producer ID and sequence number, which also happens when the
    client retries.
    """

    message_id: int | None
    receipt: str
    duplicate: bool
    partition: int = 0


class PushError(TrunklineError):
    """A push has failed. After `push_batch`, `results` has the result or the error of each message, in their order."""

    results: "Sequence[PushResult | PushError]" = ()


class NotStoredError(PushError):
    """A push has failed, and none of its messages will ever be delivered."""


class MaybeStoredError(PushError):
    """A push has failed, but its messages may still be delivered."""


@contextmanager
def reporting_progress(changed: str, count: int) -> Iterator[None]:
    """Adds to an error the number of messages that the earlier calls of its operation have `changed`."""
    try:
        yield
    except TrunklineError as error:
        if count:
            error.message += f"; messages {changed} before that: {count}; repeat the request for the others"
        raise


def should_fail_over(error: TrunklineError) -> bool:
    return error.code in (StatusCode.UNAVAILABLE, *_NO_RESPONSE) or error.reason in ("STALE", "DISK_FULL")


def is_unreachable(error: TrunklineError) -> bool:
    """Returns whether the endpoint or its stores did not respond, or are shutting down."""
    is_unavailable = error.code == StatusCode.UNAVAILABLE and error.reason in ("", "UNREACHABLE", "DRAINING")
    return is_unavailable or error.code in _NO_RESPONSE


def from_status(status: Any) -> TrunklineError:
    """Converts a google.rpc.Status."""
    info, retry = message_class("ErrorInfo", "google.rpc")(), message_class("RetryInfo", "google.rpc")()
    for detail in status.details:
        detail.Unpack(info)
        detail.Unpack(retry)
    code = _CODES.get(status.code, StatusCode.UNKNOWN)
    delay = retry.retry_delay.ToNanoseconds() / 1e9 if retry.HasField("retry_delay") else None
    error = TrunklineError(code, status.message, info.reason, delay)
    error._is_not_stored = info.metadata.get("stored") == "no" and code not in (StatusCode.INTERNAL, *_NO_RESPONSE)
    error._is_throttled = info.metadata.get("throttled") == "yes"
    error._partitions = int(info.metadata.get("partitions", "0"))
    return error


def from_rpc(error: Any) -> TrunklineError:
    """Converts a grpc.RpcError."""
    details = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
    status = message_class("Status", "google.rpc").FromString(details)
    status.code, status.message = error.code().value[0], error.details() or ""
    converted = from_status(status)
    if converted.code == StatusCode.UNAVAILABLE and not details and status.message.startswith(_NOT_SENT):
        converted._is_not_sent = converted._is_not_stored = True
    return converted
