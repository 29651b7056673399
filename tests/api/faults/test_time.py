"""Retention and seeks by time are prompt and exact, and wrong clocks destroy nothing."""

import re
import time
import urllib.request

import pytest
from client import TIMEOUT, ids, payloads, seconds, stays, tokens, wait_until
from cluster import faketime_env
from trunkline.v1.message_pb2 import ACK_LEVEL_EVERYWHERE, ACK_LEVEL_LOCAL


def clock_offset(processes, name):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{processes.listen[name]['admin']}/metrics", timeout=TIMEOUT) as page:
        return int(re.search(r"^trunkline_message_id_clock_offset_seconds\S* (\S+)", page.read().decode(), re.M)[1])


def test_outvoted_clock_shows_in_a_metric(processes):
    processes.launch()
    processes.restart("sea-id", env=faketime_env(FAKETIME="+1h"))
    wait_until(lambda: abs(clock_offset(processes, "sea-id") - 3600) <= 2)
    wait_until(lambda: clock_offset(processes, "nyc-id") == 0)


def test_seek_skips_nothing_while_voters_are_behind(processes):
    client = processes.launch(["nyc"]).client()
    client.subscribe()
    client.push(b"x")
    # Commit time continues from its last committed value, so it is behind by at least this downtime.
    processes.kill("nyc-id")
    time.sleep(3)
    processes.restart("nyc-id", env=faketime_env(FAKETIME="-1h"))
    for _ in range(5):
        client.push(b"x")
    for message in client.read(5, first=2):
        assert client.Read(from_time=message.push_time, max_messages=1).messages[0].message_id <= message.message_id
        assert 1 <= client.Seek(to={"time": message.push_time}).subscription.position < message.message_id


def test_clock_jump_expires_nothing(processes):
    processes.launch()
    kept, brief = processes.client("mci", "kept"), processes.client("mci", "brief")
    kept.push(b"x", level=ACK_LEVEL_EVERYWHERE)
    brief.CreateTopic(options={"retention_age": seconds(1)})
    processes.restart("nyc-id", "sea-id", env=faketime_env(FAKETIME="+365d"))
    stays(lambda: brief.push(b"x") and kept.GetTopic().earliest == 1, 5)

    processes.restart("nyc-id", "sea-id")
    (last,) = brief.push(b"x", level=ACK_LEVEL_EVERYWHERE)
    wait_until(lambda: brief.GetTopic().earliest > last)
    assert ids(kept.read(1)) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("offset", ["+1h", "-1h"])
def test_datacenter_that_restarts_with_wrong_clocks_makes_nothing_early(processes, offset):
    processes.launch()
    nyc, mci = processes.client("nyc"), processes.client("mci")
    waiting = {"payload": b"waiting", "delay": seconds(1800)}
    mci.subscribe()
    mci.push(waiting, level=ACK_LEVEL_EVERYWHERE)
    processes.kill("sea-id")
    for _ in range(3):
        processes.restart("nyc-id", "nyc-front", env=faketime_env(FAKETIME=offset))
        nyc.push(waiting, {"payload": b"fresh", "ttl": seconds(600)}, level=ACK_LEVEL_LOCAL)
    processes.start("sea-id")
    mci.push({"payload": b"due", "delay": seconds(2)})
    assert sorted(payloads(nyc.pop(4))) == [b"due", b"fresh", b"fresh", b"fresh"]
    stays(lambda: mci.GetTopic().watermark <= 4, 2)


def test_failing_message_expires(nyc):
    nyc.subscribe(retry={"min": seconds(1), "max": seconds(1)})
    nyc.push(*[b"old"] * 2_100, batch=1000)

    def work():
        """Fails message 1 and acknowledges everything else. Returns the delivered IDs."""
        response = nyc.Pop(max_messages=1000, wait=seconds(0.2))
        failed = [one for one in response.deliveries if one.message.message_id == 1]
        done = [one for one in response.deliveries if one.message.message_id != 1]
        for call, items in ((nyc.Nack, failed), (nyc.Ack, done), (nyc.Ack, response.expired)):
            if items:
                call(tokens=tokens(items))
        return ids(response.deliveries)

    wait_until(lambda: 2_100 in work())
    nyc.update_topic(retention_age=seconds(1))
    wait_until(lambda: nyc.GetTopic().earliest == 2_101)
    nyc.update_topic(retention_age=seconds(3600))
    nyc.push(b"new")
    wait_until(lambda: 2_101 in work())
    wait_until(lambda: work() is not None and nyc.position() == 2_101)


def test_lowered_retention_applies_to_old_messages(nyc):
    nyc.subscribe()
    # Two old messages, because a topic always records the age of its first one. Both are older than the new retention.
    for age_gap in (1, 16):
        nyc.push(b"old")
        time.sleep(age_gap)
    nyc.push(b"new")
    nyc.update_topic(retention_age=seconds(14))
    # No waiting: the calls that follow the update must reflect it.
    assert nyc.GetTopic().earliest == 3
    assert ids(nyc.Read(from_=1).messages) == [3]
    assert nyc.GetSubscription().status.lag_messages == 1
    assert nyc.Seek(to={"earliest": {}}).subscription.position == 2


def test_expired_messages_are_not_delivered_or_counted(nyc):
    def first_pop_after_expiry(client):
        client.subscribe()
        client.push(b"a", b"b", b"c")
        client.Nack(tokens=tokens(client.pop()))
        client.update_topic(retention_age=seconds(1))
        wait_until(lambda: client.GetTopic().earliest == 4)
        wait_until(lambda: client.GetSubscription().status.lag_messages == 0)
        # A dispatcher checks for expiry at most twice per second.
        time.sleep(1)
        response = client.Pop(max_messages=10, wait=seconds(60))
        return ids(response.deliveries), [gap.to for gap in response.expired][-1:]

    # Pop does not wait for a slow check, so the best of five counts.
    assert any(first_pop_after_expiry(nyc.using(topic=f"{nyc.topic}-{n}")) == ([], [4]) for n in range(5))


def test_seek_by_time_skips_no_later_push(nyc):
    nyc.subscribe()
    times = []
    for _ in range(40):
        times.append(time.time())
        nyc.push(b"x")
    for message_id, before_push in enumerate(times, 1):
        assert nyc.Read(from_time=seconds(before_push), max_messages=1).next <= message_id + 1
        assert nyc.Seek(to={"time": seconds(before_push)}).subscription.position < message_id


def test_purge_right_after_a_push_leaves_nothing(wan, topic):
    nyc, _, sea = wan.clients(topic)
    nyc.subscribe()
    for pusher, purger in [(nyc, nyc), (nyc, sea), (sea, nyc)]:
        [last] = pusher.push(b"x")
        now = seconds(time.time())
        assert purger.Seek(to={"time": now}).subscription.position == last
        assert not purger.Read(from_time=now).messages
        assert purger.using(consumer=f"from-{last}").subscribe(start={"time": now}).position == last
        [last] = pusher.push(b"x")
        assert purger.Seek(to={"latest": {}}).subscription.position == last
    [last] = sea.push(b"x")
    assert f"from message {last + 1}" in wan.cli("seek", topic, "c", "--to", "0s", "--yes").stdout
