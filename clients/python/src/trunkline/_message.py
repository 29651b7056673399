"""The messages that an application receives."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar

from . import _tracing
from ._connection import log
from ._errors import TrunklineError
from ._proto import Seconds, to_seconds
from ._waiting import blocking

if TYPE_CHECKING:
    from ._popping import Delivery

NACK_DELAY_MAX = 3_600
NACK_ERROR_BYTES_MAX = 1_024
ACK_DEADLINE_MAX = 600

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)

OnExpired = Callable[[range], None]
M = TypeVar("M", bound="Delivered")


@dataclass(frozen=True, eq=False)
class StoredMessage:
    """A message of a topic.

    `id` is its position in the topic, starting at 1. `expire_time` is the end of its TTL, and `due_time` the end of its
    delay. A dead letter or a redriven message has `original_id`, the ID under which it was first pushed.
    """

    id: int
    payload: bytes
    key: str
    attributes: dict[str, str]
    push_time: datetime = field(repr=False)
    expire_time: datetime | None = field(repr=False)
    due_time: datetime | None = field(repr=False)
    original_id: int | None = field(repr=False)


def fields_of(received: Any, payload: bytes) -> dict[str, Any]:
    """Converts a ReceivedMessage to the fields of `StoredMessage`."""
    return {
        "id": received.message_id,
        "payload": payload,
        "key": received.message.key,
        "attributes": dict(received.message.attributes),
        "original_id": received.provenance.original_id or None,
        "push_time": _time(received, "push_time"),
        "expire_time": _time(received, "expire_time"),
        "due_time": _time(received, "due_time"),
    }


def _time(received: Any, name: str) -> datetime | None:
    if not received.HasField(name):
        return None
    time = getattr(received, name)
    return _EPOCH + timedelta(0, time.seconds, time.nanos // 1_000)


def ids_of(expired: Any) -> range:
    """Converts an ExpiredRange."""
    return range(getattr(expired, "from"), expired.to)


def report_expired(topic: str, ids: range, on_expired: OnExpired | None) -> None:
    """Passes the IDs of expired messages to the application's function, or logs them."""
    if on_expired:
        on_expired(ids)
    else:
        log.warning("messages %d to %d of %s expired before delivery", ids.start, ids.stop - 1, topic)


@dataclass(frozen=True, eq=False)
class Delivered(StoredMessage):
    """The fields of `Message` and `AsyncMessage`."""

    attempt: int
    _delivery: "Delivery" = field(repr=False)
    # Holds the span of a `with` block.
    _block: ExitStack = field(repr=False, default_factory=ExitStack)

    def _begin(self) -> None:
        span = _tracing.span("process", self._delivery.topic, self._delivery.consumer, self.attributes)
        self._block.enter_context(span).set_message_id(self.id)


class AsyncMessage(Delivered):
    """A message from a subscription of an `AsyncClient`. See `Message`."""

    async def ack(self) -> None:
        """Reports that the message has been processed.

        For a message from `pop`, this waits for the commit. It raises `TrunklineError` with the reason
        "DELIVERY_EXPIRED" if the message has gone to another client. A consumer sends the ack in the background.
        """
        await self._delivery.settle("Ack")

    async def nack(self, delay: Seconds | None = None, *, error: str | BaseException = "") -> None:
        """Reports that processing has failed. The message is delivered again, or becomes a dead letter.

        Args:
            delay: Replaces the subscription's retry delay. At most one hour.
            error: The cause, which the dead letter and the console show. It is cut off after 1,024 bytes.
        """
        seconds = None if delay is None else to_seconds("delay", delay, NACK_DELAY_MAX)
        await self._delivery.settle("Nack", delay=seconds, error=_error_text(error))

    async def release(self) -> None:
        """Returns the message unprocessed. It is available again at once, and the attempt does not count."""
        await self._delivery.settle("Release")

    async def extend(self, seconds: Seconds) -> None:
        """Moves the ack deadline to `seconds` (1 to 600) from now. A consumer does this by itself."""
        await self._delivery.send("ExtendDeadline", deadline=to_seconds("seconds", seconds, ACK_DEADLINE_MAX, 1))

    async def __aenter__(self: M) -> M:
        self._begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._block.__exit__(kind, error, traceback)
        if error is None:
            await AsyncMessage.ack(self)
            return
        try:
            if isinstance(error, KeyboardInterrupt):
                await AsyncMessage.release(self)
            else:
                await AsyncMessage.nack(self, error=error)
        except TrunklineError as failure:
            # Raising it would replace the block's exception, which may be a cancellation.
            log.warning("cannot return message %d of %s: %s", self.id, self._delivery.topic, failure)


class Message(Delivered):
    """A message from a subscription. It has the fields of `StoredMessage`, and `attempt`, which starts at 1.

    It is delivered again unless `ack` is called. Only the first call of `ack`, `nack` or `release` has an effect.

    `with message:` runs a block in a span that belongs to the message's trace, and then acknowledges the message. If
    the block raises an exception, the message is nacked with it instead, and the exception propagates. After Ctrl-C,
    it is released.
    """

    ack = blocking(AsyncMessage.ack)
    nack = blocking(AsyncMessage.nack)
    release = blocking(AsyncMessage.release)
    extend = blocking(AsyncMessage.extend)
    __exit__ = blocking(AsyncMessage.__aexit__)

    def __enter__(self: M) -> M:
        self._begin()
        return self


def _error_text(error: object) -> str:
    if isinstance(error, BaseException):
        error = f"{type(error).__name__}: {error}".removesuffix(": ")
    if not isinstance(error, str):
        raise TypeError(f"error must be a str or an exception, not {type(error).__name__}")
    return error.encode(errors="replace")[:NACK_ERROR_BYTES_MAX].decode(errors="ignore")
