"""Topics with several partitions, as docs/concepts/partitions.md describes them."""

import os
import time

import pytest
from client import MIB, fails, messages, payloads, seconds, tokens, wait_until
from record_batch import encode, key_in, partition_of
from trunkline.v1.message_pb2 import ACK_LEVEL_ORDERED

WRONG = "FAILED_PRECONDITION", "WRONG_PARTITION"


@pytest.fixture
def three(nyc):
    """A client of a topic with three partitions, and a subscription."""
    nyc.CreateTopic(options={"partitions": 3})
    nyc.subscribe()
    return nyc


def into(*partitions, **fields):
    return [{"partition": partition, **fields} for partition in partitions]


def places(items):
    """The partition and the ID of each delivery, received message or push result."""
    items = [item.message if hasattr(item, "token") else item for item in items]
    return [(item.partition, item.message_id) for item in items]


def positions(client):
    return [one.position for one in client.GetSubscription().status.partitions]


def test_keys_choose_partitions_as_in_kafka(three, sea):
    keys = [f"customer-{number}" for number in range(20)] * 2
    contents = [{"key": key} for key in keys] + [{"binary_key": key_in(2, 3).encode()}, {"key": key_in(2, 3), "partition": 1}]
    results = three.Push(messages=contents, ack_level=ACK_LEVEL_ORDERED).results
    expected = [partition_of(key, 3) for key in keys] + [2, 1]
    assert places(results) == [(partition, expected[: index + 1].count(partition)) for index, partition in enumerate(expected)]
    assert {result.partitions for result in results} == {3}
    assert places([wait_until(lambda: (found := sea.GetReceipt(receipt=results[-1].receipt)).message_id and found)]) == places(results[-1:])
    # One key is in two partitions, and a later Pop returns it only after an ack.
    received = []
    while len(received) < len(contents):
        received += places(deliveries := wait_until(three.poll))
        three.Ack(tokens=tokens(deliveries))
    assert sorted(received, key=lambda place: place[0]) == sorted(places(results))
    wait_until(lambda: [one.watermark for one in sea.GetTopic().partitions] == [expected.count(number) for number in range(3)])


def test_calls_that_need_a_partition_name_it(three):
    batch, numbered = {"records": encode([b"a", b"b"])}, {"producer_id": b"p" * 16, "producer_sequence": 1}
    for call in (
        three.Read,
        lambda: three.Read(partition=3),
        lambda: three.Fetch(message_id=1),
        lambda: three.Push(batch=batch),
        lambda: three.Push(messages=[numbered]),
        lambda: three.Push(messages=into(3)),
        lambda: three.Seek(to={"message_id": 1}),
    ):
        with fails(*WRONG) as raised:
            call()
        assert raised.value.metadata["partitions"] == "3"
    assert places(three.Push(batch=batch | {"partition": 2}, ack_level=ACK_LEVEL_ORDERED).results) == [(2, 1)]
    assert payloads(wait_until(lambda: three.Read(partition=2, wait=seconds(5)).messages)) == [b"a", b"b"]
    results = [three.Push(messages=into(partition, **numbered), ack_level=ACK_LEVEL_ORDERED).results[0] for partition in (0, 1, 1)]
    assert [result.duplicate for result in results] == [False, False, True]


def test_growth_reaches_an_open_stream_and_cannot_be_undone(nyc, sea):
    nyc.subscribe()
    nyc.push(b"before")
    with sea.consume() as stream:
        stream.send(acks=tokens(stream.take(1)))
        stream.take(1, "acked")
        for count in (2, 4):
            nyc.update_topic(partitions=count)
            sea.push(*into(count - 1))
            assert places(deliveries := stream.take(1)) == [(count - 1, 1)]
            stream.send(acks=tokens(deliveries))
            stream.take(1, "acked")
    wait_until(lambda: positions(nyc) == [1, 1, 0, 1])
    with fails("INVALID_ARGUMENT", field="options.partitions"):
        nyc.update_topic(partitions=3)
    assert nyc.UpdateTopic(options={"labels": {"a": "b"}}).topic.options.partitions == 4


def test_key_goes_to_one_client_whatever_its_partitions(three):
    three.push(*into(0, 1, key="k"))
    first = three.pop(client_id="a")
    assert three.poll(client_id="b") == []
    three.Ack(tokens=tokens(first))
    assert sorted(places(first + three.pop(client_id="b"))) == [(0, 1), (1, 1)]


def test_lag_is_summed_and_a_seek_moves_one_partition_or_all(three):
    three.push(*into(0, 1, 1, 2))
    status = wait_until(lambda: (now := three.GetSubscription().status).lag_messages == 4 and now)
    assert (status.partition_count, [one.lag_messages for one in status.partitions]) == (3, [1, 2, 1])
    three.Ack(tokens=tokens(three.pop(4)))
    three.Seek(to={"message_id": 2}, partition=1)
    assert places(three.pop()) == [(1, 2)] and three.poll() == []
    three.Seek(to={"earliest": {}})
    assert sorted(places(three.pop(4))) == [(0, 1), (1, 1), (1, 2), (2, 1)]
    three.Seek(to={"time": seconds(time.time() + 3600)})
    wait_until(lambda: positions(three) == [1, 2, 1])


def test_size_retention_applies_to_each_partition(three):
    three.update_topic(retention_bytes=MIB)
    three.push(*into(0), *into(*[1] * 12, payload=os.urandom(MIB // 4)), batch=1)
    wait_until(lambda: three.GetTopic().partitions[1].earliest > 1)
    assert three.GetTopic().earliest == 1
    assert {gap.partition for gap in wait_until(lambda: three.Pop(max_messages=100).expired)} == {1}


def test_delayed_messages_stay_in_their_partitions(three):
    three.push(*into(0, 2, delay=seconds(3600)), *into(1, delay=seconds(0)))
    assert places(three.pop()) == [(1, 1)]
    first, second = wait_until(lambda: len(listed := three.ListDelayedMessages().messages) == 2 and listed)
    assert three.CancelDelayedMessages(delay_ids=[second.delay_id]).cancelled == 1
    assert [one.delay_id for one in three.ListDelayedMessages().messages] == [first.delay_id]


def test_dead_letter_returns_to_its_partition(nyc):
    nyc.CreateTopic(options={"partitions": 3})
    nyc.subscribe(dead_letter={"topic": f"{nyc.topic}.dead", "attempts": 1})
    nyc.push(*into(2, payload=b"job"))
    nyc.Nack(tokens=tokens(nyc.pop()))
    [letter] = wait_until(lambda: nyc.poll() == [] and nyc.ListDeadLetters().dead_letters)
    assert (letter.original_partition, letter.original_id) == (2, 1)
    assert nyc.using(topic=f"{nyc.topic}.dead").read(1)[0].message.attributes["trunkline-dead-letter-message-id"] == "2:1"
    nyc.RedriveDeadLetters(ids=[letter.message.message_id])
    assert places(again := nyc.pop()) == [(2, 2)] and payloads(again) == [b"job"]


def test_deletion_removes_all_partitions(three):
    three.push(*into(0, 2))
    three.DeleteTopic()
    three.CreateTopic()
    assert places(three.Push(messages=messages(b"new"), ack_level=ACK_LEVEL_ORDERED).results) == [(0, 1)]
    with fails(*WRONG):
        three.Push(messages=into(2))
