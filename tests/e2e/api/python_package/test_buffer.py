"""The rules for handing out buffered messages, without a server or a clock."""

import pytest
from harness.client import seconds
from trunkline._buffer import Buffer
from trunkline._proto import message_class

# The cluster's time, which is unrelated to the client's.
CLUSTER_TIME = 1_000_000


def key_field(key):
    return {"binary_key" if isinstance(key, bytes) else "key": key}


def receive(buffer, *messages, now=0, round_="a", **terms):
    """Delivers messages, each as (ID, key) or (ID, key, TTL). The token of message 1 in round "a" is b"1a"."""
    deliveries = [
        {
            "token": f"{id_}{round_}".encode(),
            "message": {"message_id": id_, "message": key_field(key), "expire_time": seconds(CLUSTER_TIME + ttl[0]) if ttl else None},
        }
        for id_, key, *ttl in messages
    ]
    defaults = {"time": seconds(CLUSTER_TIME), "processing_time_max": seconds(3600), "keys_ordered": True}
    buffer.receive(message_class("ConsumeResponse")(deliveries=deliveries, ack_deadline=seconds(30), terms=defaults | terms), now)


def take_all(buffer, now=0):
    return list(iter(lambda: buffer.take(now), None))


def ids(messages):
    return [held.id for held in messages]


@pytest.fixture
def buffer():
    return Buffer(100, 1 << 20, one_per_key=True)


def test_same_id_in_two_partitions_is_two_jobs_in_the_order_of_the_server(buffer):
    deliveries = [
        {"token": bytes([order]), "order": order, "message": {"partition": partition, "message_id": id_, "message": {"key": key}}}
        for order, (partition, id_, key) in enumerate([(1, 7, "k"), (0, 7, "other"), (0, 3, "k")], 2)
    ]
    buffer.receive(message_class("ConsumeResponse")(deliveries=deliveries, terms={"keys_ordered": True}), 0)
    first, second = take_all(buffer)
    assert (first.job, second.job) == ((1, 7), (0, 7))
    buffer.give_back(first)
    assert list(buffer.releases) == [bytes([4])]


@pytest.mark.parametrize("key, empty", [("k", ""), (b"\xff", b"")])
def test_key_waits_for_its_ack_and_others_do_not(buffer, key, empty):
    receive(buffer, (1, key), (2, key), (3, "other"), (4, empty), (5, empty))
    taken = take_all(buffer)
    assert ids(taken) == [1, 3, 4, 5]
    buffer.ack(taken[0])
    assert ids(take_all(buffer)) == [2]


def test_unordered_keys_do_not_wait(buffer):
    receive(buffer, (1, "k"), (2, "k"), keys_ordered=False)
    assert ids(take_all(buffer)) == [1, 2]


@pytest.mark.parametrize("one_per_key", [True, False])
def test_nack_releases_the_rest_of_its_key(one_per_key):
    buffer = Buffer(100, 1 << 20, one_per_key)
    receive(buffer, (1, "k"), (2, "k"), (3, "other"), (4, "k"))
    buffer.give_back(buffer.take(0))
    assert (ids(take_all(buffer)), list(buffer.releases)) == ([3], [b"2a", b"4a"])


def test_ttl_counts_from_the_cluster_time(buffer):
    receive(buffer, (1, "k", 5), (2, "k"), (3, "", 5), (4, "", 7), now=100)
    assert (ids(take_all(buffer, 106)), list(buffer.releases)) == ([4], [b"1a", b"2a", b"3a"])


@pytest.mark.parametrize(("has_succeeded", "expected"), [(True, [1]), (False, [])])
def test_only_a_confirmed_extension_keeps_a_message(buffer, has_succeeded, expected):
    receive(buffer, (1, ""))
    assert buffer.extend(10, only_first_waiting=False) == [b"1a"]
    buffer.record_extension(b"1a", has_succeeded)
    assert ids(take_all(buffer, 25)) == expected


def test_stale_messages_are_released_and_not_requested_until_the_application_waits(buffer):
    receive(buffer, (1, ""), (2, ""), processing_time_max=seconds(40))
    buffer.sweep(3.9)
    assert not buffer.releases
    buffer.sweep(4)
    assert (list(buffer.releases), buffer.room()[0]) == ([b"1a", b"2a"], 0)
    assert (buffer.take(5), buffer.room()[0]) == (None, 1)


@pytest.mark.parametrize(
    "end",
    [
        lambda buffer: buffer.orphan_all(),
        lambda buffer: buffer.record_rejection(b"1a"),
        lambda buffer: receive(buffer, (9, ""), generation_id=2),
        lambda buffer: receive(buffer, (9, ""), dispatcher_id=2),
    ],
    ids=["stream", "token", "generation", "dispatcher"],
)
def test_ended_deliveries_are_not_handed_out(buffer, end):
    receive(buffer, (1, ""), (2, ""))
    downloading = buffer.take(0)
    end(buffer)
    assert 2 not in ids(take_all(buffer)) and not buffer.is_still_valid(downloading, 0)


def test_rejected_extension_does_not_count_as_a_rejected_ack(buffer):
    receive(buffer, (1, ""), (2, ""))
    running = buffer.take(0)
    buffer.extend(10, only_first_waiting=False)
    buffer.ack(running)
    assert not buffer.record_rejection(b"1a")
    assert (list(buffer.unconfirmed), list(buffer.acks), ids(take_all(buffer))) == ([b"1a"], [b"1a", b"1a"], [2])


def test_immediate_messages_are_kept_until_their_ttl(buffer):
    receive(buffer, (1, "", 5), (2, ""), acknowledged=True, keys_ordered=False)
    buffer.orphan_all()
    assert (ids(take_all(buffer, 10_000)), buffer.room()[0]) == ([2], 100)


def test_failover_repeats_neither_a_running_nor_a_finished_job(buffer):
    receive(buffer, (1, ""), (2, ""))
    running, finished = take_all(buffer)
    buffer.ack(finished)
    for token in (b"1a", b"2a"):
        buffer.record_rejection(token)
    receive(buffer, (1, ""), (2, ""), round_="b", dispatcher_id=2)
    assert not take_all(buffer)
    buffer.ack(running)
    assert (list(buffer.unconfirmed), buffer.room()[0]) == ([b"2b", b"1b"], 100)


def test_dropped_job_is_repeated_after_its_delivery_has_ended(buffer):
    receive(buffer, (1, ""))
    buffer.take(0).is_dropped = True
    buffer.record_rejection(b"1a")
    receive(buffer, (1, ""), round_="b", dispatcher_id=2)
    assert ids(take_all(buffer)) == [1]


def acks_until_urgent(buffer, messages):
    unused_credit = buffer.room()[0]
    for held in messages:
        buffer.ack(held)
        if buffer.is_urgent(unused_credit):
            return len(buffer.acks)


@pytest.mark.parametrize("count, in_loop, in_pool", [(1, 1, 1), (10, 10, 1), (100, 50, 6)])
def test_acks_wait_for_more_only_while_there_is_other_work(count, in_loop, in_pool):
    loop, pool = (Buffer(100, 1 << 20, one_per_key=True) for _ in range(2))
    for buffer in (loop, pool):
        receive(buffer, *[(id_, "") for id_ in range(count)])
    assert acks_until_urgent(loop, iter(lambda: loop.take(0), None)) == in_loop
    assert acks_until_urgent(pool, take_all(pool)) == in_pool


def test_credit_for_immediate_messages_is_urgent_when_half_are_taken(buffer):
    receive(buffer, *[(id_, "") for id_ in range(100)], acknowledged=True)
    assert [buffer.take(0) and buffer.is_urgent(0) for _ in range(50)] == [False] * 49 + [True]


def test_seek_repeats_running_and_finished_jobs(buffer):
    receive(buffer, (1, "k"), (2, ""))
    running, finished = take_all(buffer)
    buffer.ack(finished)
    receive(buffer, (1, "k"), (2, ""), round_="b", generation_id=2)
    buffer.ack(running)
    assert ids(take_all(buffer)) == [1, 2]


def test_job_that_exceeds_its_time_is_repeated_unless_it_finishes_first(buffer):
    receive(buffer, (1, "k"), (2, ""))
    _, late = taken = take_all(buffer)
    receive(buffer, (1, "k"), (2, ""), round_="b")
    buffer.ack(late)
    assert (ids(taken), ids(take_all(buffer))) == ([1, 2], [1])
