"""Fixed sequences of well-formed requests. `pair` compares each response, so only the allowed differences need assertions."""

import os
import re
import time

import pytest
from allowed import ALLOWED
from harness.client import wait_until
from harness.cluster import ROOT
from harness.kafka.wire import APPEND, CODECS, DELETE, EARLIEST, LATEST, MAX_TIMESTAMP, MESSAGES, SUBTRACT, VERSIONS, Record, batch, values, versions
from members import Members

TEXT = b"compressible " * 50


def minutes_ago(*minutes):
    now_ms = int(time.time() * 1000)
    return [now_ms - 60_000 * one for one in minutes]


def test_reference_lists_each_allowed_difference():
    page = (ROOT / "docs/reference/kafka.md").read_text()
    section = re.search(r"^(#+) Differences from Kafka\n(.*?)(?=^\1 |\Z)", page, re.DOTALL | re.MULTILINE)[2]
    rows = [line.split("|", 2)[1:] for line in section.splitlines() if line.startswith("|")]

    def is_listed(one):
        return any(re.search(rf"\b{one.api}\b", apis) and one.words in text for apis, text in rows)

    assert [name for name, one in ALLOWED.items() if not is_listed(one)] == []


def test_kafka_has_each_version_that_we_serve(pair):
    expected = {MESSAGES[f"{api}Request"].API_KEY: (0 if api == "Produce" else low, high) for api, (low, high) in VERSIONS.items()}
    for version in versions("ApiVersions"):
        pair.send("ApiVersions", version=version, client_software_name="test", client_software_version="1")
        kafka, ours = ({one.api_key: (one.min_version, one.max_version) for one in response.api_keys} for response in pair.responses("test"))
        assert ours == expected
        assert [key for key, (low, high) in ours.items() if low < kafka[key][0] or high > kafka[key][1]] == []


def test_topics(pair, topic):
    for version in versions("CreateTopics"):
        pair.create(topic, 2, replicas=1, version=version, validate_only=version == 2)
    for name in (".", "..", "", f"{topic} space", f"{topic}-é", topic.ljust(250, "x"), topic.ljust(249, "x"), f"{topic}.A-b"):
        pair.create(name)
        pair.describe(name)
    for partitions, replicas in [(0, 1), (-2, 1), (1, 0), (1, -2), (-1, -1)]:
        pair.create(f"{topic}-counts", partitions, replicas=replicas)
    for version in versions("CreatePartitions"):
        pair.CreatePartitions(version=version, topics=[{"name": topic, "count": 3, "assignments": [{"broker_ids": [0]}]}], timeout_ms=9000)
    for count in (1, 2, 4):
        pair.grow(topic, count, validate_only=True)
        pair.grow(topic, count)
    pair.grow(f"{topic}-missing", 2)
    for version in versions("Metadata"):
        pair.describe(topic, version=version)
        pair.Metadata(version=version, topics=None)
    pair.Metadata(topics=[])
    pair.write(topic, b"x")
    for version in versions("DescribeLogDirs"):
        pair.DescribeLogDirs(version=version, topics=[{"topic": topic, "partitions": [0, 3, 9]}])
    for version in versions("DeleteTopics"):
        pair.delete(topic, version=version)
        pair.describe(topic)
    pair.create(topic)
    pair.offset(topic)


def test_topic_ids(pair, topic):
    pair.create(topic)
    old = pair.describe(topic).topic_id
    pair.delete(topic)
    pair.create(topic)
    ids = [old, pair.describe(topic).topic_id]
    pair.Metadata(topics=[{"name": None, "topic_id": one} for one in ids])
    pair.Fetch(version=18, topics=[{"topic_id": one, "partitions": [{"partition": 0, "partition_max_bytes": 1000}]} for one in ids])
    for topic_id in ids:
        for partition in (0, 1):
            pair.produce(topic, batch([b"x"]), partition, version=13, topic_id=topic_id)
            pair.fetch(topic, 0, partition, version=13, topic_id=topic_id)
            pair.commit(topic, topic, 1, partition, version=10, topic_id=topic_id)
        pair.fetch_offsets(topic, {topic: [0, 1]}, version=10, topic_id=topic_id)
        pair.OffsetFetch(version=10, groups=[{"group_id": group, "topics": None} for group in (topic, f"{topic}-missing")])
        for name in (topic, None):
            pair.DeleteTopics(topics=[{"name": name, "topic_id": topic_id}], timeout_ms=9000)


def test_topics_that_only_one_system_creates(pair, topic):
    assert pair.create(f"{topic}-replicas", replicas=5, differs="replication factor") == "NONE"
    assert pair.create(f"{topic}-wide", 1025, validate_only=True, differs="partition limit") == "INVALID_PARTITIONS"
    pair.create(f"{topic}.a")
    assert pair.create(f"{topic}_a", differs="similar names") == "NONE"
    pair.create(f"{topic}-compacted", settings={"cleanup.policy": "compact"})
    assert pair.grow(f"{topic}-compacted", 2, differs="growing a compacted topic") == "POLICY_VIOLATION"
    assert len(pair.describe(f"{topic}-automatic", create=True, differs="automatic creation").partitions) == 1
    pair.describe(f"{topic}-automatic")


def test_every_setting_takes_the_same_values(pair, topic):
    pair.create(topic)
    defaults = pair.settings(topic)
    assert len(defaults) == 37
    for name, default in defaults.items():
        for value in (default, "text", "", "-3", "-1", "0", "1", "9223372036854775808"):
            pair.alter(topic, {name: value}, validate_only=True)
    pair.replace_settings(topic, defaults)
    pair.settings(topic)
    pair.alter(topic, dict.fromkeys(defaults), DELETE)
    pair.settings(topic)


def test_changes_of_settings(pair, topic):
    pair.create(topic, settings={"no.such.setting": "1"})
    pair.create(topic, settings={"min.cleanable.dirty.ratio": "0.010", "preallocate": "TRUE", "segment.ms": " 60000 ", "retention.ms": -1})
    for version in versions("DescribeConfigs"):
        pair.settings(topic, version=version)
    pair.settings(topic, ["segment.ms", "no.such.setting"])
    pair.settings(f"{topic}-missing")
    pair.alter(f"{topic}-missing", {"segment.ms": "60000"})
    pair.settings(topic, ["segment.bytes"], include_synonyms=True, differs="synonyms")
    for value, operation in [("compact", APPEND), ("compact", APPEND), ("delete", SUBTRACT), ("compact", SUBTRACT), (None, DELETE)]:
        pair.alter(topic, {"cleanup.policy": value}, operation)
        pair.settings(topic)
    pair.alter(topic, {"segment.ms": "1"}, APPEND)
    pair.alter(topic, {"min.compaction.lag.ms": "2000", "max.compaction.lag.ms": "1000"})
    for version in versions("AlterConfigs"):
        pair.replace_settings(topic, {"retention.bytes": str((2 + version) << 20), "cleanup.policy": ""}, version=version)
        pair.settings(topic)


@pytest.mark.parametrize("codec", CODECS)
def test_records(pair, topic, codec):
    pair.create(topic)
    records = [Record(TEXT, b"\xff" * 2000, [("h", b"\xfe"), ("", None), ("h", b"")]), Record(None, b""), Record(b"")]
    for version in versions("Produce"):
        pair.produce(topic, batch(records, codec), acks=(1, -1)[version % 2], version=version)
    end = pair.offset(topic).offset
    for version in versions("Fetch")[-2 if codec == "zstd" else 0 :]:
        for offset in (-1, 0, 1, 3, end, end + 1):
            pair.fetch(topic, offset, version=version, isolation_level=version % 2)
    pair.fetch(topic, limit=1)
    pair.fetch(topic, max_bytes=1)


@pytest.mark.parametrize("compression", ["uncompressed", *CODECS[1:]])
def test_topic_compresses_and_stamps_records(pair, topic, compression):
    pair.create(topic, settings={"compression.type": compression, "message.timestamp.type": "LogAppendTime"})
    for codec in CODECS:
        assert pair.produce(topic, batch([Record(TEXT, timestamp=1)] * 2, codec)).log_append_time_ms == "recent"
    pair.fetch(topic)


def test_rejected_batches(pair, topic):
    limits = {"max.message.bytes": 2000, "max.decompressed.message.bytes": 10_000, "message.timestamp.before.max.ms": 3_600_000}
    pair.create(topic, settings=limits | {"cleanup.policy": "compact"})
    good, (past, future) = Record(b"x", b"k"), minutes_ago(120, -120)
    for bad in (good._replace(value=os.urandom(3000)), good._replace(key=None), good._replace(timestamp=past), good._replace(timestamp=future)):
        pair.produce(topic, batch([good, bad]))
    for size in (5_000, 20_000):
        pair.produce(topic, batch([good._replace(value=bytes(size))], "gzip"))
    pair.produce(topic, batch([good])[:-1] + b"\x01")
    pair.produce(topic, batch([good]), acks=2)
    for name, partition in [(topic, 1), (topic, -1), (f"{topic}-missing", 0)]:
        pair.produce(name, batch([good]), partition)
        pair.fetch(name, partition=partition)
        pair.offset(name, partition=partition)
        pair.trim(name, 0, partition)
    for _ in range(2):
        pair.produce(topic, batch([good], producer_id=7, epoch=0, sequence=0), 1)
    pair.trim(topic, 0)
    pair.fetch(topic)


def test_large_records(pair, topic):
    pair.create(topic)
    large = bytes(5_000_000)
    pair.produce(topic, batch([large], "zstd"))
    assert pair.produce(topic, batch([large, b"x"], "zstd"), differs="large record").error_code == "MESSAGE_TOO_LARGE"


def test_fetch_sessions(pair, topic):
    pair.create(topic)
    request = {"replica_id": -1, "topics": [{"topic": topic, "partitions": [{"partition": 0, "partition_max_bytes": 1000}]}]}
    assert pair.Fetch(session_epoch=0, **request).session_id != 0
    pair.Fetch(session_id=12345, session_epoch=1, **request)


def test_idempotent_producer(pair, topic):
    pair.create(topic)
    # Kafka fetches its first producer IDs on demand.
    kafka = pair.sides[0].connection("marker")
    wait_until(lambda: kafka.InitProducerId(transactional_id=None, transaction_timeout_ms=60_000).error_code == "NONE")
    for version in versions("InitProducerId"):
        pair.InitProducerId(version=version, transactional_id=None, transaction_timeout_ms=60_000)

    def send(sequence, count=2, epoch=1, **options):
        records = [Record(b"%d" % number, timestamp=timestamp) for number in range(sequence, sequence + count)]
        return pair.produce(topic, batch(records, producer_id=7, epoch=epoch, sequence=sequence), **options)

    [timestamp] = minutes_ago(1)
    for sequence in (0, 2, 2, 0, 4):
        send(sequence)
    send(0, epoch=2)
    assert values(pair.fetch(topic).records) == [b"0", b"1", b"2", b"3", b"4", b"5", b"0", b"1"]
    assert send(0, 3, epoch=2, differs="regrouped retry").base_offset == 6
    assert send(10, epoch=2, differs="sequence gap").error_code == "NOT_ENOUGH_REPLICAS"
    pair.reconnect()
    assert send(10, epoch=2, differs="sequence gap").base_offset == 9
    assert send(6, epoch=1, differs="old epoch").base_offset == 11


def test_offsets_by_time_and_deleted_records(pair, topic):
    pair.create(topic)
    times = minutes_ago(50, 10, 40, 40, 30, 20)

    def look_up(*special):
        for timestamp in (*special, EARLIEST, LATEST, 0, *times, *(one + 1 for one in times)):
            pair.offset(topic, timestamp)

    look_up(MAX_TIMESTAMP)
    for part in (times[:3], times[3:]):
        pair.write(topic, *(Record(b"x", timestamp=one) for one in part))
    look_up(MAX_TIMESTAMP)
    for version in versions("ListOffsets"):
        for timestamp in (times[2], *range(-7, 0)):
            pair.offset(topic, timestamp, version=version)
    for offset in (7, -2, 2, 1):
        pair.trim(topic, offset)
    look_up()
    assert pair.offset(topic, MAX_TIMESTAMP, differs="deleted record by time").offset == 5
    for offset in (1, 2):
        pair.fetch(topic, offset)
    pair.trim(topic, LATEST, version=0)
    look_up()
    pair.write(topic, b"after")
    pair.fetch(topic, 6)


def test_commits_without_members(pair, topic):
    pair.create(topic, 2)
    members, group = Members(pair, topic, topic), topic
    named = {topic: [0, 1, 2], f"{topic}-missing": [0]}
    pair.fetch_offsets(group, named)
    pair.commit(group, topic, 1, generation=1, member_id="unknown")
    members.delete_offset(topic)
    for version in versions("FindCoordinator"):
        pair.FindCoordinator(version=version, key=group, coordinator_keys=[group, f"{group}-other"])
    for version in versions("OffsetCommit"):
        pair.commit(group, topic, 100 - version, metadata=f"é{version}", epoch=0, version=version)
        pair.committed(group)
    for metadata in (None, "x" * 4096, "x" * 4097):
        pair.commit(group, topic, -1, 1, metadata=metadata)
    pair.commit(group, topic, 1, 2)
    pair.commit(group, f"{topic}-missing", 1)
    for version in versions("OffsetFetch"):
        pair.fetch_offsets(group, named, version=version)
    pair.group(group)
    for name, partition in [(topic, 1), (topic, 2), (f"{topic}-missing", 0)]:
        members.delete_offset(name, partition)
    pair.committed(group)
    assert pair.commit("", topic, 1, differs="empty group ID") == "INVALID_GROUP_ID"
    pair.delete(topic)
    pair.committed(group)
    for version in versions("DeleteGroups"):
        pair.DeleteGroups(version=version, groups_names=[group])
        pair.group(group)


def test_members_in_each_phase(pair, topic):
    def probe():
        for version in versions("DescribeGroups"):
            pair.group(topic, version=version)
        for states in ([], ["stable"], ["Empty", "PreparingRebalance"]):
            pair.ListGroups(states_filter=states)
        for types in (["Classic"], ["consumer", "share"]):
            pair.ListGroups(types_filter=types)
        for name in members.ids:
            for generation in (members.generation, members.generation - 1):
                members.heartbeat(name, generation_id=generation)
                members.commit(name, generation, generation=generation)
            members.sync(name, generation_id=members.generation + 1)
        members.heartbeat("stranger", member_id="unknown")
        members.commit("stranger", 1, member_id="unknown")
        pair.commit(topic, topic, 7)
        pair.committed(topic)

    pair.create(topic)
    members = Members(pair, topic, topic, probe)
    for name, protocols in [("a", ["range", "sticky"]), ("b", ["range", "sticky"]), ("static", ["sticky"])]:
        members.add(name, protocols)
        assert all(one.member_assignment for one in pair.group(topic).members)
        probe()
    members.restart("static")
    members.delete_offset(topic)
    pair.DeleteGroups(groups_names=[topic])
    for name in ("static", "a", "b"):
        members.leave(name)
        probe()


def test_rejected_members(pair, topic):
    members = Members(pair, topic, topic)
    pair.JoinGroup(**members.join_request("b", ["range"], member_id="unknown"))
    members.sync("b", member_id="unknown")
    members.add("a")
    pair.JoinGroup(**members.join_request("b", ["other"]))
    timeouts = [{"session_timeout_ms": one} for one in (5_999, 1_800_001)]
    for changes in [*timeouts, {"protocol_type": "connect"}, {"member_id": "unknown"}, {"group_id": ""}]:
        pair.JoinGroup(**members.join_request("b", ["range"], **changes))
    for version in versions("LeaveGroup"):
        for group in (topic, f"{topic}-missing"):
            pair.LeaveGroup(version=version, group_id=group, member_id="unknown", members=[{"member_id": "unknown"}])
    members.heartbeat("a")
