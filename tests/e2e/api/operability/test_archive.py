"""Archiving in the directory that `trunkline dev` sets up by itself. test_archive_on_s3.py has the object store's faults."""

import os
import shutil
import time

import pytest
from harness.archive import SHORT_LOCAL_RETENTION, archive_flags, archive_status, first_local_id, wait_archived
from harness.client import MIB, RECORD, TIMEOUT, ids, payloads, seconds, wait_until
from harness.cluster import Dev
from harness.kafka.libraries import Consumer
from harness.kafka.wire import EARLIEST, Record, batch, connect, values
from harness.web import Web, take
from kafka_api.test_transaction_readers import Writer
from test_backup import fetch

EARLIEST_LOCAL = -4


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("archive")) as cluster:
        yield cluster.launch("none", "--secure", *archive_flags())
        cluster.assert_no_panic()


def object_files(cluster, topic_id):
    return sorted(cluster.directory.glob(f"data/archive/*/*/{topic_id:016x}/*"))


def archive(cluster, topic, last_id):
    """Archives a topic that has been local so far, and returns a client in another datacenter."""
    cluster.client(topic=topic).update_topic(**SHORT_LOCAL_RETENTION)
    client = cluster.client("sea", topic)
    wait_archived(client, last_id)
    return client


def test_readers_get_the_same_messages(cluster, topic):
    client, large = cluster.client(topic=topic), os.urandom(3 * MIB)
    client.push(b"secret text", RECORD, *[os.urandom(5_000) for _ in range(197)], batch=20)
    assert client.push_large(large) == 200
    local = client.read(200)
    with connect(cluster) as broker:
        records = broker.read(topic, 199)[:199]

    client = archive(cluster, topic, 200)
    assert client.read(200) == local and fetch(client, 200) == large
    assert client.GetTopic().earliest == 1
    with connect(cluster, "mci") as broker:
        assert broker.read(topic, 199)[:199] == records
        assert (broker.offset(topic, EARLIEST).offset, broker.offset(topic, EARLIEST_LOCAL).offset) == (0, 200)
    with Web(cluster.endpoints["nyc"], topic, cluster.admin()).events(**{"from": 1}) as events:
        assert take(events, 3)[1:] == [("message", "1"), ("message", "2")]
    client.subscribe()
    assert ids(client.pop(200)) == list(range(1, 201))

    files = object_files(cluster, client.GetTopic().topic.topic_id)
    assert len(files) > 1 and not any(b"secret text" in file.read_bytes() for file in files)
    wait_until(lambda: int(archive_status(cluster)["archivedBytes"]) > 3 * MIB)


def test_seeks_find_the_same_messages(cluster, topic):
    with connect(cluster) as broker:
        assert broker.create(topic) == "NONE"
        for timestamp in (5_000, 1_000, 9_000, 7_000):
            broker.write(topic, Record(os.urandom(200_000), timestamp=timestamp))
        client = cluster.client(topic=topic)
        times = [message.push_time for message in client.read(4)]

        def search():
            offsets = [broker.offset(topic, timestamp).offset for timestamp in (1, 5_001, 9_001, -3)]
            return offsets, [client.Seek(to={"time": at}).subscription.position for at in times]

        client.subscribe()
        local = search()
        archive(cluster, topic, 4)
        wait_archived(client, 4)
        assert search() == local and local[0] == [0, 2, -1, 2]


def test_kafka_retry_gets_the_offset_of_its_archived_original(cluster, topic):
    with connect(cluster) as broker:
        assert broker.create(topic) == "NONE"
        for producer, sequence, records in [(7, 0, [b"a"]), (8, 0, [b"b"]), (7, 1, [b"c", b"d"])]:
            assert broker.produce(topic, batch(records, "none", producer, 0, sequence)).error_code == "NONE"
    archive(cluster, topic, 4)
    with connect(cluster, "sea") as broker:
        retried = broker.produce(topic, batch([b"c", b"d"], "none", 7, 0, 1))
        assert (retried.error_code, retried.base_offset) == ("NONE", 2)
        assert broker.produce(topic, batch([b"new"], "none", 8, 0, 0)).error_code == "OUT_OF_ORDER_SEQUENCE_NUMBER"
        assert broker.offset(topic).offset == 4


def test_aborted_records_stay_hidden(cluster, topic):
    cluster.client(topic=topic).CreateTopic()
    writer = Writer(cluster, topic)
    writer.open(b"a").commit()
    writer.open(b"b", b"c").abort()
    writer.open(b"d").commit()
    writer.open(b"e")
    client = archive(cluster, topic, 4)
    assert first_local_id(client) == 5, "an open transaction stays local"
    client.subscribe()
    assert payloads(client.pop(2)) == [b"a", b"d"]
    for level, expected in [("read_committed", b"ad"), ("read_uncommitted", b"abcde")]:
        with Consumer("librdkafka", cluster.kafka(), topic, cluster.admin(), group_id=topic + level, isolation_level=level) as consumer:
            assert b"".join(values(consumer.read(len(expected)))) == expected
    writer.abort()


def test_ttl_ends_in_the_archive(cluster, topic):
    client = cluster.client(topic=topic)
    client.push({"payload": b"short", "ttl": seconds(1)}, {"payload": b"long", "ttl": seconds(3_600)})
    pushed = time.monotonic()
    client = archive(cluster, topic, 2)
    wait_until(lambda: time.monotonic() > pushed + 3)
    client.subscribe()
    assert payloads(client.pop(1)) == [b"long"]


def test_trim_and_deletion_remove_the_objects(cluster, topic):
    cluster.client(topic=topic).push(*[os.urandom(100_000) for _ in range(12)], batch=1)
    client = archive(cluster, topic, 12)
    topic_id = client.GetTopic().topic.topic_id
    before = object_files(cluster, topic_id)
    client.TrimPartition(below=12)
    wait_until(lambda: object_files(cluster, topic_id) == before[-1:], 2 * TIMEOUT)
    page = client.Read(from_=1)
    assert (ids(page.messages), len(page.expired)) == ([12], 1)
    client.DeleteTopic()
    wait_until(lambda: not object_files(cluster, topic_id), 2 * TIMEOUT)


def test_archived_topic_can_be_compacted(cluster, topic):
    cluster.client(topic=topic).push(*[{"key": str(number % 2), "payload": b"%d" % number} for number in range(10)])
    client = archive(cluster, topic, 10)
    client.update_topic(cleanup_policy="CLEANUP_POLICY_COMPACT", compaction_lag_max=seconds(1))
    wait_until(lambda: payloads(client.Read(from_=1).messages) == [b"8", b"9"], 2 * TIMEOUT)
    wait_until(lambda: not object_files(cluster, client.GetTopic().topic.topic_id), 2 * TIMEOUT)


def test_backup_has_the_archived_messages(cluster, topic, tmp_path):
    client = cluster.client(topic=topic)
    client.push(*[os.urandom(50_000) for _ in range(20)], batch=3)
    originals = client.read(20)
    client = archive(cluster, topic, 20)
    cluster.cli("backup", "create", "--no-encryption", "--to", tmp_path)
    client.DeleteTopic()
    cluster.cli("backup", "restore", "--from", tmp_path, "--topic", topic, "--yes")
    wait_archived(client, 20)
    assert client.read(20) == originals


@pytest.mark.nightly
def test_moved_data_directory_is_complete(tmp_path):
    for name in ("first", "moved"):
        (tmp_path / name).mkdir()
    with Dev(tmp_path / "first") as first:
        first.launch("none", *archive_flags()).client().push(b"old")
        archive(first, "t", 1)
        first.stop()
    shutil.move(tmp_path / "first/data", tmp_path / "moved/data")
    with Dev(tmp_path / "moved", first.base_port) as moved:
        assert payloads(moved.launch("none").client().read(1)) == [b"old"]
