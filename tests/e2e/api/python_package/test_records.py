"""The fields of a record, and compression, in the Python package."""

import sys
from datetime import datetime, timedelta, timezone

import pytest
import trunkline
from harness.client import seconds, wait_until
from harness.record_batch import LZ4, ZSTD, decode
from trunkline import NewMessage
from trunkline._batch import Compressor
from trunkline._proto import message_class

TEXT = b"a line of a log, which compresses well\n" * 25
TIME = datetime(2027, 1, 15, 8, 0, 0, 250_000, timezone.utc)
HEADERS = [("b", b"1"), ("a", b"\xff"), ("b", b"2"), ("c", None)]
FIELDS = ("payload", "key", "attributes", "headers", "timestamp")
# Each message, and the `FIELDS` with which it arrives.
MESSAGES = [
    (NewMessage(TEXT, key=""), (TEXT, None, {}, [], None)),
    (NewMessage(b"", key=b"", timestamp=TIME), (b"", b"", {}, [], TIME)),
    (NewMessage(None, key=b"\xff", headers=HEADERS), (None, b"\xff", {"b": "2"}, HEADERS, None)),
    (NewMessage("x", key=b"text", attributes={"z": "", "a": "é"}), (b"x", "text", {"a": "é", "z": ""}, [("a", "é".encode()), ("z", b"")], None)),
    (
        NewMessage("y", headers=[("b", "1"), ("a", "1")], attributes={"a": "2", "b": "1"}, timestamp=TIME - timedelta(days=1)),
        (b"y", None, {"a": "2", "b": "1"}, [("b", b"1"), ("a", b"1"), ("a", b"2")], TIME - timedelta(days=1)),
    ),
]


def fields(message):
    return tuple(getattr(message, name) for name in FIELDS)


@pytest.mark.parametrize("compression", [None, "lz4", "zstd"])
def test_fields_arrive_and_can_be_pushed_again(package, nyc, topic, compression):
    results = package.push_batch(topic, [new for new, _ in MESSAGES], ack_level="everywhere", compression=compression)
    assert [(result.message_id, package.get_receipt(result.receipt).message_id) for result in results] == [(n, n) for n in range(1, 6)]
    for message in package.read(topic).messages:
        package.push(topic, **dict(zip(FIELDS, fields(message))), ack_level="everywhere", compression=compression)
    assert [fields(message) for message in package.read(topic).messages] == [expected for _, expected in MESSAGES] * 2
    package.subscribe(topic, "c", start="earliest")
    with package.consume(topic, "c") as messages:
        for read in package.read(topic).messages:
            with next(messages) as consumed:
                assert {name: getattr(consumed, name) for name in vars(read)} == vars(read)
    stored = nyc.Read(from_=1, max_messages=1000, accept_batches=True).messages[0].records
    assert decode(stored)[0] == {None: 0, "lz4": LZ4, "zstd": ZSTD}[compression]


NUMBERED = {"payload": TEXT, "producer_id": b"p" * 16, "producer_sequence": 2}
SECOND_MESSAGES = [
    ({}, True),
    ({"key": "k" * 1024}, True),
    ({"producer_sequence": 3}, False),
    ({"producer_id": b"q" * 16}, False),
    ({"ttl": {}}, False),
    ({"delay": {}}, False),
    # The server rejects these only if they are not in a batch.
    ({"key": "k" * 1025}, False),
    ({"headers": [{}] * 65}, False),
    ({"attributes": {"a": "v" * 16_384}}, False),
    ({"timestamp": {"seconds": -1}}, False),
]


@pytest.mark.parametrize("change, is_compressed", SECOND_MESSAGES)
def test_only_valid_messages_with_shared_properties_are_compressed(change, is_compressed):
    both = [message_class("Message")(**NUMBERED | one) for one in ({"producer_sequence": 1}, change)]
    assert (Compressor.load("zstd").encode(both) is not None) == is_compressed


def test_compressed_batch_keeps_its_producer_and_ttl(package, topic):
    def push(*sequences):
        batch = [NewMessage(TEXT, producer_id="p", sequence=sequence, ttl=600) for sequence in sequences]
        return [(one.message_id, one.duplicate) for one in package.push_batch(topic, batch, ack_level="everywhere", compression="lz4")]

    push(2, 3)
    assert push(1, 2, 3, 4, 5) == [(3, False), (1, True), (2, True), (4, False), (5, False)]
    assert [message.expire_time is not None for message in package.read(topic).messages] == [True] * 5


def test_only_compression_needs_the_extra(package, topic, monkeypatch):
    for name in ("google_crc32c", "lz4.frame", "zstandard"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(ImportError, match=r"trunkline\[compression\]"):
        package.push(topic, TEXT, compression="zstd")
    assert package.push(topic, TEXT, ack_level="ordered").message_id == 1


def test_timestamp_beyond_datetime_is_none(package, nyc, topic):
    nyc.push({"timestamp": seconds(1 << 38)})
    assert package.read(topic, wait=5).messages[0].timestamp is None


def test_delayed_message_shows_its_fields(package, topic):
    package.push(topic, None, key=b"\xff", headers=HEADERS, timestamp=TIME, delay=600, ack_level="everywhere")
    [delayed] = wait_until(lambda: package.list_delayed(topic))
    assert fields(delayed) == (None, b"\xff", {"b": "2"}, HEADERS, TIME)
