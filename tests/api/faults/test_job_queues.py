"""Stuck messages, nack delays across a failover, the limit on extensions, and idle subscriptions."""

import json
import re
import time

import pytest
from client import TIMEOUT, ApiError, fails, ids, outcome, seconds, tokens, wait_until


def test_stuck_message_does_not_stop_the_others(nyc):
    count = 55_000
    nyc.subscribe()
    nyc.push(*[b"a"] * count, batch=1000)
    held, nacked = nyc.pop(2)
    nyc.Nack(tokens=[nacked.token], delay=seconds(3600))
    for first in range(3, count + 1, 1000):
        delivered = nyc.pop(min(1000, count + 1 - first))
        assert ids(delivered)[0] == first
        nyc.Ack(tokens=tokens(delivered))
    found = nyc.GetSubscription()
    assert (found.subscription.position, found.status.lag_messages, found.status.oldest_unacknowledged) == (0, 2, 1)
    nyc.Ack(tokens=[held.token, nacked.token])
    assert nyc.position() == count


def test_explicit_delay_wins_over_the_retry_policy(nyc):
    nyc.subscribe(retry={"min": seconds(600), "max": seconds(3600)})
    nyc.push(b"a")
    [delivery] = nyc.pop()
    for attempt in (2, 3, 4):
        nacked_at = time.monotonic()
        nyc.Nack(tokens=[delivery.token], delay=seconds(0.5))
        [delivery] = nyc.pop()
        assert (delivery.attempt, time.monotonic() - nacked_at >= 0.49) == (attempt, True)


def test_delayed_message_uses_no_credit(nyc):
    nyc.subscribe()
    nyc.push(b"a", b"b")
    with nyc.consume(credit=1) as stream:
        stream.send(nacks=[{"token": stream.take(1)[0].token, "delay": seconds(600)}], credit_messages=1)
        assert ids(stream.take(1)) == [2]


@pytest.mark.parametrize("how", ["kill", "stop"])
def test_nack_delay_survives_a_failover(processes, how):
    processes.launch(["nyc", "sea"])
    nyc, sea = processes.client("nyc"), processes.client("sea")
    nyc.subscribe()
    nyc.push(b"soon", b"late", b"held")
    soon, late, _ = nyc.pop(3)
    nacked_at = time.monotonic()
    nyc.Nack(tokens=[soon.token], delay=seconds(10))
    nyc.Nack(tokens=[late.token], delay=seconds(3600))
    getattr(processes, how)("nyc-front")
    returned = {}
    while 1 not in returned:
        [message_id] = ids(sea.pop())
        returned[message_id] = time.monotonic() - nacked_at
    assert returned[1] > 9.5
    assert {*returned, *ids(sea.poll())} == {1, 3}


def test_extensions_end_at_the_processing_time_limit(nyc):
    assert nyc.subscribe(ack_deadline=seconds(2)).options.processing_time_max.seconds == 3600
    nyc.UpdateSubscription(options={"processing_time_max": seconds(5)})
    nyc.push(b"a")
    popped_at = time.monotonic()
    [first] = nyc.pop()
    with fails("FAILED_PRECONDITION", "PROCESSING_TIME_EXCEEDED", metadata={"exceeded": "0"}):
        nyc.ExtendDeadline(tokens=[first.token], deadline=seconds(600))
    with nyc.consume() as stream:
        [second] = stream.take(1)
        assert (second.attempt, time.monotonic() - popped_at >= 4.99) == (2, True)
        stream.send(extensions=[{"token": second.token, "deadline": seconds(600)}])
        assert ApiError(stream.take(1, "errors")[0].status).reason == "PROCESSING_TIME_EXCEEDED"
        stream.send(acks=[second.token])
        assert stream.take(1, "acked") == [second.token]


@pytest.mark.slow
def test_only_an_idle_subscription_is_deleted(shared, nyc):
    streamed, kept, idle = (nyc.using(consumer=name) for name in ("streamed", "kept", "idle"))
    streamed.subscribe(delete_after_idle=seconds(3))
    with streamed.consume(credit=0, credit_bytes=0):
        wait_until(lambda: streamed.GetSubscription().status.client_count == 1)
        kept.subscribe(delete_after_idle=seconds(3))
        shared.cli("subscriptions", "update", nyc.topic, "kept", "--keep-when-idle")
        shared.cli("subscribe", nyc.topic, "idle", "--delete-after-idle", "8s")
        described = json.loads(shared.cli("subscriptions", "describe", nyc.topic, "idle", "--json").stdout)
        assert described["delete_after_idle_seconds"] == 8
        used_at = time.monotonic()
        assert not idle.poll()
        wait_until(lambda: outcome(idle.GetSubscription) == "NOT_FOUND", 45 + TIMEOUT)
        assert time.monotonic() - used_at > 8
        assert [outcome(client.GetSubscription) for client in (streamed, kept)] == ["OK", "OK"]
    with fails("FAILED_PRECONDITION", "NOT_SUBSCRIBED"):
        idle.Pop()
    # The audit log also has the changes that no client has requested, even without authentication.
    wait_until(lambda: re.search(rf"DeleteSubscription \(idle\).*{nyc.topic} consumer=idle", shared.log("dev")))
    assert re.search(rf"CreateTopic \(automatic\).*{nyc.topic}", shared.log("dev"))
