"""Kafka's clients write and read in any datacenter, and share their records with the native API."""

import itertools
import time

import pytest
from harness.client import TIMEOUT, payloads, tokens, wait_until
from harness.cluster import DATACENTERS

from harness.kafka.libraries import Consumer, Producer
from harness.kafka.wire import CODECS, Connection, Record, batch, connect, port_for, values


@pytest.mark.parametrize(
    "writer, reader",
    [("librdkafka", "kafka-python"), ("kafka-python", "librdkafka"), pytest.param("aiokafka", "aiokafka", marks=pytest.mark.slow)],
)
def test_each_codec_is_read_in_another_datacenter(shared, broker, topic, writer, reader):
    assert broker.create(topic) == "NONE"
    headers = (("h", b"\xfe"), ("empty", b""), ("h", b"last"))
    records = [Record(b"text " * 200, b"\xff", headers, 86_400_000), Record(None, b"deleted", (), 1), Record(b"", None, (), 2)]
    with Consumer(reader, shared.kafka("sea"), topic) as consumer:
        for index, codec in enumerate(CODECS):
            with Producer(writer, shared.kafka(), **{"compression_type": codec} if index else {}) as producer:
                assert producer.write(topic, *records) == [3 * index, 3 * index + 1, 3 * index + 2]
        expected = [record._replace(offset=offset, partition=0) for offset, record in enumerate(records * len(CODECS))]
        assert consumer.read(len(expected)) == expected
    assert [record.codec for record in broker.read(topic, len(expected))[::3]] == list(CODECS)
    wait_until(lambda: broker.committed(topic) == {(topic, 0): len(expected)})


def test_records_are_a_work_queue_with_dead_letters(broker, sea, topic):
    dead = f"{topic}-dead"
    assert broker.create(topic, 2) == "NONE"
    sea.subscribe(dead_letter={"topic": dead, "attempts": 2})
    broker.write(topic, b"good")
    sea.Ack(tokens=tokens(delivered := sea.pop()))
    assert payloads(delivered) == [b"good"]

    broker.write(topic, Record(b"poison", b"\xff", [("h", b"\xfe")], 86_400_000), partition=1)
    for _ in range(2):
        sea.Nack(tokens=tokens(sea.pop()))
    wait_until(lambda: not sea.poll() and broker.offset(dead).offset == 1)
    [letter] = broker.read(dead, 1)
    assert (letter.value, letter.key) == (b"poison", b"\xff")
    assert {("h", b"\xfe"), ("trunkline-dead-letter-reason", b"nack")} <= set(letter.headers)


def test_native_messages_are_records(broker, sea, topic):
    assert sea.push({"payload": b"native", "key": "k", "attributes": {"a": "b"}}) == [1]
    [record] = broker.read(topic, 1)
    assert (record.offset, record.value, record.key, record.headers) == (0, b"native", b"k", (("a", b"b"),))
    assert abs(record.timestamp / 1000 - time.time()) < 2 * TIMEOUT
    assert broker.write(topic, b"kafka") == 1
    assert payloads(sea.read(2)) == values(broker.read(topic, 2)) == [b"native", b"kafka"]


def test_client_that_stays_at_the_wrong_broker_once_gets_no_leader(shared, broker, topic):
    assert broker.create(topic) == "NONE"
    with Connection(port_for(shared, "mci", "nyc")) as mci:
        wait_until(lambda: mci.leader() == "nyc" and mci.describe(topic).partitions)

        def leader_after_a_write():
            assert mci.produce(topic, batch([b"x"])).error_code == "NOT_LEADER_OR_FOLLOWER"
            return mci.describe(topic).partitions[0].leader_id

        wait_until(lambda: leader_after_a_write() == -1)
        assert leader_after_a_write() == DATACENTERS.index("nyc")


def test_every_broker_sends_a_client_to_its_home(shared, broker, topic):
    assert broker.create(topic) == "NONE"
    cluster_ids = set()
    for asked, home in itertools.product(DATACENTERS, repeat=2):
        with Connection(port_for(shared, asked, home)) as connection:
            wait_until(lambda: connection.leader() == home and connection.describe(topic).partitions)
            response = connection.Metadata(topics=[{"name": topic}])
            addresses = {one.node_id: f"{one.host}:{one.port}" for one in response.brokers}
            assert addresses == {index: port_for(shared, name, home) for index, name in enumerate(DATACENTERS)}
            [partition], coordinator = response.topics[0].partitions, connection.FindCoordinator(key=topic)
            assert (partition.leader_id, partition.leader_epoch) == (DATACENTERS.index(home), -1)
            assert f"{coordinator.host}:{coordinator.port}" == addresses[coordinator.node_id] == shared.kafka(home)
            assert connection.offset(topic).error_code == ("NONE" if asked == home else "NOT_LEADER_OR_FOLLOWER")
            cluster_ids.add(response.cluster_id)
    assert len(cluster_ids) == 1


def test_topic_that_is_created_again_has_another_id(shared, broker, nyc, topic):
    def errors(connection, topic_id):
        return {
            connection.produce(topic, batch([b"x"]), version=13, topic_id=topic_id).error_code,
            connection.fetch(topic, version=18, topic_id=topic_id).error_code,
            connection.commit(topic, topic, 1, version=10, topic_id=topic_id),
            connection.fetch_offsets(topic, {topic: [0]}, version=10, topic_id=topic_id).topics[0].partitions[0].error_code,
            connection.Metadata(topics=[{"name": None, "topic_id": topic_id}]).topics[0].error_code,
        }

    old = broker.describe(topic, create=True).topic_id
    # After a failover, a broker gets IDs that it has never sent.
    with connect(shared, "sea") as other:
        assert errors(other, old) == errors(broker, old) == {"NONE"}
    nyc.DeleteTopic()
    nyc.CreateTopic()
    assert errors(broker, old) == {"UNKNOWN_TOPIC_ID"}
    new = broker.describe(topic).topic_id
    assert errors(broker, new) == {"NONE"}
    deletions = [broker.DeleteTopics(topics=[{"topic_id": one}]).responses[0] for one in (old, new)]
    assert [(one.name, one.error_code) for one in deletions] == [(None, "UNKNOWN_TOPIC_ID"), (topic, "NONE")]


@pytest.mark.parametrize("version", [12, 13])
def test_idle_fetch_session_gets_only_the_partition_with_a_new_record(broker, topic, version):
    assert broker.create(topic, 40) == "NONE"
    fields = {"version": version, "replica_id": -1, "max_wait_ms": 50, "min_bytes": 1}
    entries = [{"partition": index, "fetch_offset": 0, "partition_max_bytes": 1000} for index in range(40)]
    topics = [{"topic": topic, "partitions": entries, **broker.identify(topic, "Fetch", fields)}]
    full = broker.Fetch(session_epoch=0, topics=topics, **fields)
    assert full.session_id != 0 and len(full.responses[0].partitions) == 40
    epochs = itertools.count(1)

    def changes():
        response = broker.Fetch(session_id=full.session_id, session_epoch=next(epochs), topics=[], **fields)
        assert (response.error_code, response.session_id) == ("NONE", full.session_id)
        return [partition for one in response.responses for partition in one.partitions]

    wait_until(lambda: not changes())
    broker.write(topic, Record(b"new"), partition=33)
    [changed] = wait_until(lambda: [partition for partition in changes() if partition.records])
    assert (changed.partition_index, values(changed.records)) == (33, [b"new"])
