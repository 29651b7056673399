"""The public calls."""

import contextlib
import os
import re
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import grpc

from ._connection import Attempt, Connection
from ._consumer import Consumer
from ._errors import TrunklineError
from ._message import Message, Subscription
from ._producer import Producer, PushResult
from ._proto import duration, message_class

DEV_ENDPOINTS = "127.0.0.1:7101,127.0.0.1:7201,127.0.0.1:7301"
# Seconds that one Pop call waits at most. A longer wait takes several calls, each of which selects an endpoint.
POP_WAIT_MAX = 5.0
# Three Base64 parts, of which the first encodes a JSON object.
JWT = re.compile(rb"e[wy][\w=-]+\.[\w=-]+\.[\w=-]*")

FilePath = str | os.PathLike[str]


def connect(
    endpoints: str | Sequence[str] | None = None,
    *,
    ca: FilePath | None = None,
    token: FilePath | Callable[[], str] | None = None,
    cert: FilePath | None = None,
    cert_key: FilePath | None = None,
    timeout: float = 30,
) -> "Client":
    """Returns a client. Connections are opened by the first call.

    Each argument except `timeout` defaults to an environment variable, such as TRUNKLINE_CERT_KEY for `cert_key`. Any
    of `ca`, `token` and `cert` turns TLS on.

    Args:
        endpoints: One `[NAME=]HOST:PORT` per datacenter, nearest first, as a list or separated by commas. Defaults to
            the addresses of `trunkline dev`.
        ca: A PEM file with the CAs to trust. Defaults to the public CAs that grpcio trusts.
        token: A bearer token, a file that contains it, or a function that returns it. The file is read, and the
            function is called, for every attempt of a call.
        cert: A PEM file with a client certificate. With a certificate, TRUNKLINE_TOKEN is ignored.
        cert_key: A PEM file with the private key of `cert`.
        timeout: The seconds that a call may take, including its retries. Each MB of payload adds one second.
            Waiting for the principal's quota on a rate or on open streams does not count.
    """
    _check_seconds("timeout", timeout)
    if endpoints is None:
        endpoints = os.environ.get("TRUNKLINE_ENDPOINTS") or DEV_ENDPOINTS
    ca = ca or os.environ.get("TRUNKLINE_CA")
    cert = cert or os.environ.get("TRUNKLINE_CERT")
    cert_key = cert_key or os.environ.get("TRUNKLINE_CERT_KEY")
    token = token or (None if cert else os.environ.get("TRUNKLINE_TOKEN"))
    if bool(cert) != bool(cert_key):
        raise ValueError("cert and cert_key must be given together")
    files = [Path(file).read_bytes() if file else None for file in (ca, cert_key, cert)]
    tls = grpc.ssl_channel_credentials(*files) if ca or token or cert else None
    return Client(Connection(_addresses(endpoints), tls, _token_source(token), timeout))


def _check_seconds(name: str, value: object) -> None:
    if not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {value!r}")


def _addresses(endpoints: str | Sequence[str]) -> list[str]:
    addresses = []
    for entry in filter(str.strip, endpoints.split(",") if isinstance(endpoints, str) else endpoints):
        match = re.fullmatch(r"(?:[^=]+=)?([^/=\s]+:\d+)", entry.strip())
        if not match:
            raise ValueError(f"endpoint {entry!r} is not HOST:PORT or NAME=HOST:PORT")
        addresses.append(match[1])
    if not addresses:
        raise ValueError("endpoints is empty; pass at least one HOST:PORT")
    return addresses


def _token_source(token: FilePath | Callable[[], str] | None) -> Callable[[], str | None]:
    if not token:
        return lambda: None
    if callable(token):
        return lambda: token().strip()
    if isinstance(token, str) and JWT.fullmatch(token.strip().encode()):
        return token.strip
    if not os.path.exists(token):
        # The error does not quote the value, because it may be secret.
        raise ValueError("token (TRUNKLINE_TOKEN) is neither a JSON Web Token nor the name of an existing file")
    path = Path(token).absolute()
    if path.is_dir() or not JWT.fullmatch(path.read_bytes().strip()):
        raise ValueError(f"token (TRUNKLINE_TOKEN) names {path}, which must contain only a JSON Web Token")
    return lambda: path.read_text().strip()


class Client:
    """A client of all datacenters. Create it with `connect`, and share it between threads.

    Calls retry and fail over until the client's timeout, and then raise `TrunklineError`. Durations are in seconds.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection, self._producer, self._id = connection, Producer(connection), uuid.uuid4().hex
        self._lock = threading.Lock()
        # The background thread of a consumer keeps it alive until it is closed.
        self._consumers: weakref.WeakSet[Consumer] = weakref.WeakSet()

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the client's consumers, which commits their acks, and then its connections."""
        with contextlib.ExitStack() as stack, self._lock:
            stack.callback(self._connection.close)
            for consumer in self._consumers:
                stack.callback(consumer.close)

    def push(
        self,
        topic: str,
        payload: bytes | str,
        *,
        key: str = "",
        attributes: Mapping[str, str] | None = None,
        ack_level: Literal["none", "local", "ordered", "everywhere"] | None = None,
        ttl: float | None = None,
        delay: float | None = None,
        producer_id: bytes = b"",
        sequence: int = 0,
    ) -> PushResult:
        """Pushes a message, and waits until it has reached `ack_level`. Retries do not create duplicates.

        Args:
            payload: Up to 100,000,000 bytes. Text is encoded as UTF-8.
            key: Messages with the same key are delivered in ID order, to one client at a time.
            ack_level: Defaults to the level of the topic, which is "local" unless configured otherwise.
            ttl: The time after which subscriptions skip the message.
            delay: The time before the message is delivered.
            producer_id: 16 bytes. Set it and `sequence` (from 1) to also deduplicate repeated calls of `push`.

        Raises:
            NotStoredError: The message will never be delivered.
            MaybeStoredError: The message may still be delivered.
        """
        attributes = dict(attributes or {})
        for name, value in attributes.items():
            if not (isinstance(name, str) and isinstance(value, str)):
                raise TypeError(f"attributes must map str to str, but {name!r} maps to {type(value).__name__}")
        message = {
            "key": key,
            "attributes": attributes,
            "ttl": duration(ttl),
            "delay": duration(delay),
            "producer_id": producer_id,
            "producer_sequence": sequence,
        }
        level = ack_level and f"ACK_LEVEL_{ack_level.upper()}"
        request = message_class("PushRequest")(topic=topic, messages=[message], ack_level=level)
        data = payload.encode() if isinstance(payload, str) else payload
        return self._producer.push(request, data if isinstance(data, bytes) else bytes(memoryview(data)))

    def subscribe(
        self,
        topic: str,
        consumer: str,
        *,
        start: Literal["latest", "earliest"] | int = "latest",
        ack_mode: Literal["on_next_pop", "explicit", "immediate"] = "on_next_pop",
        ack_deadline: float | None = None,
        filter: str = "",
        retry_delay: tuple[float, float] | None = None,
        dead_letter_topic: str | None = None,
        max_attempts: int | None = None,
    ) -> None:
        """Creates a subscription, unless it exists. Fails with the reason "OPTIONS_DIFFER" if it has other options.

        Args:
            consumer: The name of the subscription. Clients that use the same name share its messages.
            start: The first message of a new subscription. A number is a message ID.
            ack_mode: With "on_next_pop", `pop` returns a thread's last message again unless it was acknowledged. With
                "explicit", the message stays reserved until its ack deadline. "immediate" delivers at most once.
            ack_deadline: The time after which an unacknowledged message is delivered again. Defaults to 30 s.
            filter: Selects messages by their attributes, for example `attributes.region = "eu"`.
            retry_delay: The first and the longest delay before a redelivery. It doubles with each attempt.
            dead_letter_topic: Receives the messages that have failed `max_attempts` times, by default 5.
        """
        if not isinstance(start, int) and start not in ("latest", "earliest"):
            raise ValueError(f'start must be "latest", "earliest" or a message ID, not {start!r}')
        options: dict[str, Any] = {
            "start": {"message_id": start} if isinstance(start, int) else {start: {}},
            "ack_mode": f"ACK_MODE_{ack_mode.upper()}",
            "ack_deadline": duration(ack_deadline),
            "filter": filter,
        }
        match retry_delay:
            case None:
                pass
            case (int() | float() as first, int() | float() as longest):
                options["retry"] = {"min": duration(first), "max": duration(longest)}
            case _:
                raise TypeError(f"retry_delay must be a pair of seconds, (first, longest), not {retry_delay!r}")
        if dead_letter_topic or max_attempts:
            options["dead_letter"] = {"topic": dead_letter_topic, "attempts": max_attempts}
        self._connection.call("Subscribe", topic=topic, consumer=consumer, options=options)

    def pop(
        self,
        topic: str,
        consumer: str,
        *,
        wait: float = 10,
        ack: bool = False,
        on_expired: Callable[[range], None] | None = None,
    ) -> Message | None:
        """Returns the next message, or None if there is none within `wait`. Its ack deadline is not extended.

        Args:
            ack: Acknowledges the message before returning it. A crash while processing it then loses it.
            on_expired: Called with the IDs of messages that expired before delivery. By default, they are logged.
        """
        _check_seconds("wait", wait)
        subscription = Subscription(self._connection, topic, consumer, on_expired)
        # The server allows one Pop in flight per client ID.
        client_id = f"{self._id}-{threading.get_ident()}"
        deadline = time.monotonic() + wait

        def remaining() -> float:
            return min(max(deadline - time.monotonic(), 0), POP_WAIT_MAX)

        def run(attempt: Attempt) -> Any:
            # Only a pop that waits learns that its datacenter is cut off.
            wait_min = 0.001 if wait or self._connection.has_healthy_endpoint(other_than=attempt.endpoint) else 0
            seconds = max(remaining(), wait_min)
            fields = {"topic": topic, "consumer": consumer, "client_id": client_id, "wait": duration(seconds)}
            return attempt.invoke("Pop", message_class("PopRequest")(**fields))

        def may_retry(error: TrunklineError) -> bool:
            return error.reason != "CUT_OFF" or not wait or remaining() > 0 or self._connection.has_healthy_endpoint()

        while True:
            response = self._connection.retry(run, remaining(), may_retry)
            for expired in response.expired:
                subscription.report_expired(expired)
                subscription.settle(expired, "Ack")
            if response.deliveries:
                message = subscription.message(response.deliveries[0], subscription.settle)
                if ack:
                    message.ack()
                return message
            if not response.expired and not remaining():
                return None

    def consume(
        self,
        topic: str,
        consumer: str,
        *,
        max_messages: int = 100,
        max_bytes: int = 16 << 20,
        on_expired: Callable[[range], None] | None = None,
    ) -> Consumer:
        """Streams the messages of a subscription, and extends their ack deadlines until they are acked or nacked.

        Args:
            max_messages: The limit on unacknowledged messages, including buffered ones. At most 100,000.
            max_bytes: The limit on their size, at most 1 GiB. One message can exceed it. Payloads above 1 MiB do not
                count, because the iterator downloads each only when it reaches the message.
            on_expired: Called with the IDs of messages that expired before delivery. By default, they are logged.
        """
        if not consumer:
            raise ValueError("consumer must not be empty")
        if not (1 <= max_messages <= 100_000 and 1 <= max_bytes <= 1 << 30):
            raise ValueError("max_messages must be from 1 to 100,000, and max_bytes from 1 to 1 GiB")
        with self._lock:
            stream = Consumer(Subscription(self._connection, topic, consumer, on_expired), max_messages, max_bytes)
            self._consumers.add(stream)
        return stream

    def list_topics(self, prefix: str = "") -> list[str]:
        """Returns the sorted names of the topics that start with `prefix`."""
        names: list[str] = []
        page_token = ""
        while True:
            page = self._connection.call("ListTopics", prefix=prefix, page_token=page_token)
            names += [topic.name for topic in page.topics]
            if not (page_token := page.next_page_token):
                return names
