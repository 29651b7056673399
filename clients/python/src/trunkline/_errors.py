"""Exceptions, and their classification according to docs/reference/errors.md."""

from typing import Any

from grpc import StatusCode

from ._proto import message_class

_CODES = {code.value[0]: code for code in StatusCode}
_NO_RESPONSE = (StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED, StatusCode.UNKNOWN)


class TrunklineError(Exception):
    """A call has failed, after any retries.

    `code` is the gRPC status code. `reason` is a more precise cause such as "NOT_SUBSCRIBED", or empty.
    `retry_delay` is the number of seconds after which the server suggests a retry, if it does.
    """

    # Whether the server has reported that this attempt stored nothing. Only a push uses it.
    _is_not_stored = False
    # Whether the cause is a quota that passes with time.
    _is_throttled = False

    def __init__(self, code: StatusCode, message: str, reason: str = "", retry_delay: float | None = None) -> None:
        super().__init__(code, message)
        self.code, self.message, self.reason, self.retry_delay = code, message, reason, retry_delay

    def __str__(self) -> str:
        return f"{self.reason or self.code.name}: {self.message}"

    @property
    def retryable(self) -> bool:
        """Whether the same call may succeed later."""
        return should_fail_over(self) or self.retry_delay is not None


class NotStoredError(TrunklineError):
    """A push has failed, and its message will never be delivered."""


class MaybeStoredError(TrunklineError):
    """A push has failed, but its message may still be delivered."""


def should_fail_over(error: TrunklineError) -> bool:
    return error.code in (StatusCode.UNAVAILABLE, *_NO_RESPONSE) or error.reason in ("STALE", "DISK_FULL")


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
    return error


def from_rpc(error: Any) -> TrunklineError:
    """Converts a grpc.RpcError."""
    details = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
    status = message_class("Status", "google.rpc").FromString(details)
    status.code, status.message = error.code().value[0], error.details() or ""
    return from_status(status)
