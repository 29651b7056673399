"""A stock gRPC client with default settings, and the assertions that all tests share."""

import contextlib
import copy
import os
import queue
import threading
import time

import grpc
import pytest
from harness.credentials import PLAINTEXT
from google.rpc import code_pb2, error_details_pb2, status_pb2
from trunkline.v1 import log_pb2, log_pb2_grpc, pop_pb2, pop_pb2_grpc, push_pb2, push_pb2_grpc, topic_pb2, topic_pb2_grpc
from trunkline.v1.message_pb2 import ACK_LEVEL_ORDERED
from trunkline.v1.pop_pb2 import ACK_MODE_EXPLICIT

# Seconds that a test waits for something that must happen.
TIMEOUT = float(os.environ.get("TRUNKLINE_TEST_TIMEOUT", 30))
# Seconds that a metadata change may take to reach other datacenters: the documented second, and one for a slow machine.
PROPAGATION = 2
MIB = 1 << 20
# A message with the fields that only a record has, in the form in which consumers receive it.
RECORD = {
    "null_payload": True,
    "binary_key": b"\xff",
    "headers": [{"name": "h", "value": b"\xfe"}, {"name": "n"}, {"name": "h", "value": b"last"}],
    "attributes": {"h": "last"},
    "timestamp": {"seconds": 86_400},
}
SERVICES = [
    (pop_pb2, pop_pb2_grpc.PopServiceStub),
    (push_pb2, push_pb2_grpc.PushServiceStub),
    (topic_pb2, topic_pb2_grpc.TopicServiceStub),
    (log_pb2, log_pb2_grpc.LogServiceStub),
]


class ApiError(Exception):
    """A google.rpc.Status with its details unpacked."""

    def __init__(self, status):
        info, bad, retry = error_details_pb2.ErrorInfo(), error_details_pb2.BadRequest(), error_details_pb2.RetryInfo()
        for detail in status.details:
            any(detail.Unpack(kind) for kind in (info, bad, retry))
        self.code, self.message = code_pb2.Code.Name(status.code), status.message
        self.reason, self.domain, self.metadata = info.reason, info.domain, dict(info.metadata)
        self.field = bad.field_violations[0].field if bad.field_violations else None
        self.retry_delay = retry.retry_delay.ToNanoseconds() / 1e9 if retry.HasField("retry_delay") else None
        self.not_stored = self.metadata.get("stored") == "no"
        super().__init__(f"{self.code} {self.reason}: {self.message[:300]}")

    @classmethod
    def from_rpc(cls, error):
        details = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
        status = status_pb2.Status.FromString(details)
        status.code, status.message = error.code().value[0], error.details() or ""
        return cls(status)


@contextlib.contextmanager
def api_errors():
    try:
        yield
    except grpc.RpcError as error:
        raise ApiError.from_rpc(error) from None


@contextlib.contextmanager
def fails(code, reason=None, **expected):
    """Asserts that the block raises an ApiError with this code, reason and other attributes."""
    with pytest.raises(ApiError) as raised:
        yield raised
    expected.update(code=code, **({"reason": reason, "domain": "trunkline"} if reason else {}))
    assert {name: getattr(raised.value, name) for name in expected} == expected, raised.value


def wait_until(condition, timeout=TIMEOUT):
    """Polls until `condition` returns a true value, and returns it. UNAVAILABLE counts as false."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if last := condition():
                return last
        except ApiError as error:
            if error.code not in ("UNAVAILABLE", "DEADLINE_EXCEEDED"):
                raise
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"the condition was not met within {timeout} s; last result: {last!r}")
        time.sleep(0.05)


def outcome(call):
    """The status code of a call, such as "OK". UNAVAILABLE is returned too."""
    try:
        call()
        return "OK"
    except ApiError as error:
        return error.code


def stays(condition, duration):
    """Asserts that `condition` is true for `duration` seconds. A slow machine cannot make this fail."""
    deadline = time.monotonic() + duration
    while time.monotonic() < deadline:
        assert condition()
        time.sleep(0.05)


def seconds(amount):
    """A Duration, or a Timestamp counted from 1970."""
    return {"seconds": int(amount), "nanos": int(amount % 1 * 1e9)}


def ids(items):
    """The message IDs of deliveries, received messages or push results."""
    return [(item.message if isinstance(item, pop_pb2.Delivery) else item).message_id for item in items]


def payloads(items):
    """The payloads of deliveries or received messages."""
    return [(item.message if isinstance(item, pop_pb2.Delivery) else item).message.payload for item in items]


def tokens(items):
    return [item.token for item in items]


def messages(*contents):
    return [content if isinstance(content, dict) else {"payload": content} for content in contents]


class Client:
    """`client.Pop(max_messages=3)` makes the unary call of that name with these request fields.

    `topic`, `consumer` and `client_id` have defaults, and `from_` stands for the field `from`.
    """

    def __init__(self, address, topic="t", credential=PLAINTEXT, **channel_options):
        self.address, self.credential = address, credential
        self.channel = credential.channel(address, **channel_options)
        self.defaults = {"topic": topic, "consumer": "c", "client_id": "worker"}
        self.stubs = [(module, stub(self.channel)) for module, stub in SERVICES]

    @property
    def topic(self):
        return self.defaults["topic"]

    def using(self, **defaults):
        """A client on the same connection with other defaults."""
        other = copy.copy(self)
        other.defaults = self.defaults | defaults
        return other

    def method(self, name):
        """The generated method and its request type."""
        for module, stub in self.stubs:
            if hasattr(stub, name):
                return getattr(stub, name), getattr(module, f"{name}Request")
        raise AttributeError(name)

    def request(self, name, **fields):
        kind = self.method(name)[1]
        defaults = {key: value for key, value in self.defaults.items() if key in kind.DESCRIPTOR.fields_by_name}
        return kind(**defaults | {key.rstrip("_"): value for key, value in fields.items()})

    def __getattr__(self, name):
        if not name[0].isupper():
            raise AttributeError(name)

        def call(timeout=TIMEOUT, **fields):
            with api_errors():
                response = self.method(name)[0](self.request(name, **fields), timeout=timeout)
                return list(response) if name == "Fetch" else response

        return call

    def begin(self, name, timeout=TIMEOUT, **fields):
        """Starts a unary call and returns its future."""
        return self.method(name)[0].future(self.request(name, **fields), timeout=timeout)

    def push(self, *contents, level=ACK_LEVEL_ORDERED, batch=500):
        """Pushes payloads or message dicts exactly once, retrying while the cluster is unavailable. Returns the IDs."""
        producer, results = os.urandom(16), []
        numbered = [dict(one, producer_id=producer, producer_sequence=n) for n, one in enumerate(messages(*contents), 1)]

        def attempt(part):
            answered = self.Push(messages=part, ack_level=level).results
            for result in answered:
                if result.HasField("error"):
                    raise ApiError(result.error)
            return answered

        for first in range(0, len(numbered), batch):
            results += wait_until(lambda: attempt(numbered[first : first + batch]))
        return ids(results)

    def subscribe(self, **options):
        """Subscribes from the earliest message, by default with explicit acks and a deadline that no test reaches."""
        defaults = {"start": {"earliest": {}}, "ack_mode": ACK_MODE_EXPLICIT, "ack_deadline": seconds(600)}
        return wait_until(lambda: self.Subscribe(options=defaults | options)).subscription

    def pop(self, count=1, **fields):
        """Pops until `count` deliveries have arrived. More than one needs explicit or immediate acks."""
        received = []

        def attempt():
            received.extend(self.Pop(max_messages=min(count - len(received), 1000), wait=seconds(5), **fields).deliveries)
            return len(received) >= count

        wait_until(attempt)
        return received

    def poll(self, **fields):
        """The deliveries of one short Pop, for asserting that there are none."""
        return list(self.Pop(max_messages=1000, wait=seconds(0.2), **fields).deliveries)

    def read(self, count, first=1, **fields):
        """Reads until `count` messages have arrived."""
        received = []

        def attempt():
            wanted = min(count - len(received), 1000)
            received.extend(self.Read(from_=first + len(received), max_messages=wanted, wait=seconds(5), **fields).messages)
            return len(received) >= count

        wait_until(attempt)
        return received

    def push_large(self, payload, level=ACK_LEVEL_ORDERED, **fields):
        """Pushes a payload of more than 1 MiB in chunks, and returns its ID."""
        return self.upload(payload, level, **fields).message_id

    def upload(self, payload, level, timeout=TIMEOUT, **fields):
        """Like `push_large`, but returns the whole result."""
        with self.push_stream() as stream:
            stream.send(topic=self.topic, ack_level=level, large={"message": fields, "payload_bytes": len(payload)})
            for offset in range(0, len(payload), MIB // 4):
                stream.send(chunk={"data": payload[offset : offset + MIB // 4]})
            stream.next(timeout)
            [result] = stream.results(1)
        assert not result.HasField("error"), result.error
        return result

    def update_topic(self, **options):
        return self.UpdateTopic(options=options, update_mask={"paths": list(options)}).topic

    def position(self):
        """The position in the dispatcher, which includes acknowledgements that are not committed yet."""
        return self.GetSubscription().subscription.position

    def committed_position(self):
        """The committed position, as this datacenter knows it. A backup saves it, and it survives a crash."""
        return self.GetSubscription(without_status=True).subscription.position

    def consume(self, credit=100, credit_bytes=64 * MIB, **start):
        stream = Stream(self, "Consume")
        stream.send(start=self.defaults | start, credit_messages=credit, credit_bytes=credit_bytes)
        return stream

    def push_stream(self):
        return Stream(self, "PushStream")


class BaseStream:
    """A bidirectional call. Use it in a `with` block, which cancels it at the end.

    `responses` ends with None after a final status of OK, and otherwise with an ApiError."""

    def __init__(self, method, request_type):
        self.requests, self.responses, self.request_type = queue.SimpleQueue(), queue.SimpleQueue(), request_type
        self.call = method(iter(self.requests.get, None))
        threading.Thread(target=self._receive, daemon=True).start()

    def _receive(self):
        try:
            for response in self.call:
                self.responses.put(response)
            self.responses.put(None)
        except grpc.RpcError as error:
            self.responses.put(ApiError.from_rpc(error))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.call.cancel()
        self.requests.put(None)

    def send(self, **fields):
        self.requests.put(self.request_type(**fields))


class Stream(BaseStream):
    """A stream of the native API."""

    def __init__(self, client, name):
        super().__init__(*client.method(name))
        self.unread = {}

    def next(self, timeout=TIMEOUT):
        """The next response, or None after a final status of OK. Raises any other final status."""
        response = self.responses.get(timeout=timeout)
        if isinstance(response, ApiError):
            raise response
        for field, value in response.ListFields() if response else ():
            if field.is_repeated:
                self.unread.setdefault(field.name, []).extend(value)
        return response

    def take(self, count, field="deliveries"):
        """The next `count` elements of a repeated field of the responses."""
        items = self.unread.setdefault(field, [])
        while len(items) < count:
            assert self.next() is not None, f"the stream ended after {len(items)} of {count} {field}"
        taken, items[:] = items[:count], items[count:]
        return taken

    def results(self, count):
        """The next `count` results of a PushStream, ordered by index."""
        return [one.result for one in sorted(self.take(count, "results"), key=lambda one: one.index)]

    def is_idle(self):
        """Whether no further delivery arrives within a short time."""
        with contextlib.suppress(queue.Empty):
            while self.next(timeout=0.2):
                pass
        return not self.unread.get("deliveries")

    def wait_for_end(self):
        while self.next() is not None:
            pass

    def finish(self):
        """Closes the sending half and waits for the final status."""
        self.requests.put(None)
        self.wait_for_end()
