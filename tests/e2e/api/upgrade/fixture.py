"""The content of a fixture: how each feature is put to use, and what a later release must find. See tests/README.md.

Each function `use_*` has a `check_*`, which must keep passing on all fixtures. If older fixtures lack a feature, its check must allow for that.
"""


import kafka_features as kafka
from harness.client import MIB, RECORD, ids, outcome, payloads, seconds, tokens, wait_until
from harness.cluster import DATACENTERS, ROOT, Processes
from harness.credentials import DAY, Credential, TokenKey
from google.protobuf.json_format import MessageToDict
from harness.kafka.wire import Record, batch, connect
from operability.test_redrive import fail, subscribe
from harness.receiver import Receiver
from trunkline.v1.message_pb2 import ACK_LEVEL_LOCAL, COMPRESSION_ZSTD

FIXTURES = ROOT / "tests/e2e/upgrade/fixtures"
# The cluster map has the nodes' addresses. No other test uses this block of ports.
BASE_PORT = 32_250
# Stands for the cluster's directory in the saved configuration files.
DIRECTORY = "@DIRECTORY@"
# Every feature is used twice: the first use is in the Raft snapshots, and the second only in the logs.
PREFIXES = ("snapshot-", "log-")
LONGEST = seconds(3_650 * DAY)
LARGE = b"large" * (MIB // 4)
# The topics of which a fixture has an export.
EXPORTED = [PREFIXES[0] + name for name in ("messages", "partitions", "compaction", "kafka", "transactions")]


class FixtureCluster(Processes):
    """A secured cluster with webhooks and Kafka. It always gets new keys, because a fixture has none."""

    def __init__(self, directory, content, base_port=None):
        """`content` is the directory with the fixture's backups and exports."""
        super().__init__(directory, base_port)
        self.backups, self.exports = content / "backups", content / "exports"

    def launch(self, datacenters=DATACENTERS, settings=""):
        webhooks = f'[pop]\nwebhook-allow = ["loopback"]\nwebhook-key = "{self.directory}/certs/pop/webhook.key"\n'
        return super().launch(datacenters, settings + webhooks, secure=True, buckets=4, kafka=True)

    def configure_tls(self):
        is_new = not self.certs
        super().configure_tls()
        if is_new:
            self.token_key = TokenKey(key_id="fixture")
            self.certs.trust(self.token_key)

    def fixed_token(self, subject, **claims):
        """A credential whose ID is the same in every cluster, because only its signature differs."""
        return Credential(self.ca, self.certs.token(subject, self.token_key, exp=7_000_000_000, **claims))

    def restart_with_snapshots(self):
        """Makes each Raft group take a snapshot, and starts all processes from those."""
        for env in {"TRUNKLINE_CONSENSUS__SNAPSHOT_ENTRIES": "1"}, None:
            self.restart(*self.listen, env=env)
            # Each group commits an entry.
            client = self.client(topic="restarts")
            client.push(b"message")
            client.subscribe()
            client.DeleteTopic()
            self.change_policy()

    def leader(self):
        """The datacenter that leads the ordering group, or None."""
        for datacenter in self.endpoints:
            for series, value in self.metrics(self.listen[f"{datacenter}-id"]["admin"]).items():
                if value and series.startswith("trunkline_raft_is_leader{") and 'group="ordering-0"' in series:
                    return datacenter


def wait_for_commit(client, position):
    wait_until(lambda: client.committed_position() == position)


def use_messages(cluster, client):
    client.CreateTopic(options={"labels": {"team": "a"}, "retain_forever": True})
    client.subscribe(labels={"team": "b"}, delete_after_idle=seconds(365 * DAY))
    client.push(b"", RECORD, {"payload": b"\xff", "key": "k", "ttl": LONGEST})
    client.push_large(LARGE)
    first, _, third, _ = sorted(client.pop(4), key=lambda one: one.message.message_id)
    client.Ack(tokens=tokens([first, third]))
    wait_for_commit(client, 1)


def check_messages(cluster, client):
    assert ids(client.pop(2)) == [2, 4]
    assert b"".join(chunk.data for chunk in wait_until(lambda: client.Fetch(message_id=4))) == LARGE
    assert client.push(b"new") == [5]


def places(deliveries):
    return sorted((one.message.partition, one.message.message_id) for one in deliveries)


def use_partitions(cluster, client):
    client.CreateTopic(options={"partitions": 2, "compression": COMPRESSION_ZSTD})
    client.update_topic(partitions=3)
    for partition in range(3):
        client.push(*[{"partition": partition, "payload": b"compressible" * 100}] * 2)
    cluster.cli("topics", "trim", client.topic, "--below", "1:2", "--yes")
    wait_until(lambda: ids(client.Read(partition=1).messages) == [2])
    client.subscribe()
    client.Ack(tokens=tokens(one for one in client.pop(5) if places([one])[0] in [(0, 1), (2, 1), (2, 2)]))
    wait_for_commit(client, 1)


def check_partitions(cluster, client):
    assert places(client.pop(2)) == [(0, 2), (1, 2)]


def use_compaction(cluster, client):
    client.CreateTopic(options={"cleanup_policy": "CLEANUP_POLICY_COMPACT", "compaction_lag_max": seconds(1), "tombstone_retention": LONGEST})
    client.push({"key": "kept", "payload": b"v1"}, {"key": "gone"}, {"key": "kept", "payload": b"v2"}, {"key": "gone", "null_payload": True})
    wait_until(lambda: ids(client.Read().messages) == [3, 4])


def check_compaction(cluster, client):
    assert wait_until(lambda: client.GetKey(key=b"kept", consistent=True)).message.message.payload == b"v2"
    assert not wait_until(lambda: client.GetKey(key=b"gone", consistent=True)).HasField("message")


def use_delays(cluster, client):
    client.CreateTopic(options={"retention_age": LONGEST})
    delays = {b"released": seconds(0), b"due": seconds(30 * DAY), b"cancelled": seconds(20 * DAY), b"waiting": seconds(3_600 * DAY)}
    client.push(*({"payload": payload, "delay": delay} for payload, delay in delays.items()))
    client.read(1)
    assert client.CancelDelayedMessages(delay_ids=[3]).cancelled == 1


def check_delays(cluster, client):
    assert payloads(client.read(2)) == [b"released", b"due"]

    # After nine years, the last message is released too.
    def rest():
        return payloads([*client.Read(from_=3).messages, *(one.message for one in client.ListDelayedMessages().messages)])

    wait_until(lambda: rest() == [b"waiting"])


def use_dead_letters(cluster, client):
    subscribe(client).push(b"redriven", b"dead")
    fail(client, 2)
    assert client.RedriveDeadLetters(ids=[1]).redriven == [1]
    client.read(3, include_redriven=True)
    wait_for_commit(client, 2)


def check_dead_letters(cluster, client):
    assert payloads(client.pop()) == [b"redriven"]
    result = wait_until(lambda: client.RedriveDeadLetters(ids=[1, 2], force=True))
    assert (result.already_redriven, result.redriven) == ([1], [2])


def use_filters(cluster, client):
    client.subscribe(filter="attributes:old")
    client.push(*[{"attributes": {name: ""}} for name in ("old", "new", "old", "new")])
    client.UpdateSubscription(options={"filter": "attributes:new"}, filter_from={"message_id": 3})


def check_filters(cluster, client):
    assert ids(client.pop(2)) == [1, 4]


def use_webhooks(cluster, client):
    with Receiver() as receiver:
        client.subscribe(webhook={"url": receiver.url}, retry={"min": seconds(0.25)})
        client.push(b"sent")
        wait_for_commit(client, 1)
        # Nothing listens on this port.
        client.UpdateSubscription(options={"webhook": {"url": "http://127.0.0.1:1/"}})
    client.push(b"pending")


def check_webhooks(cluster, client):
    with Receiver() as receiver:
        wait_until(lambda: client.UpdateSubscription(options={"webhook": {"url": receiver.url}}))
        assert receiver.next().body == b"pending"


def use_kafka(cluster, client):
    name = client.topic
    with connect(cluster) as broker:
        assert broker.create(name, 2, {"retention.ms": "-1", "segment.ms": "60000"}) == "NONE"
        records = [Record(b"text " * 100, b"\xff", [("h", None)], 1_000), Record(None, b"k", (), 2_000)]
        assert broker.produce(name, batch(records, "gzip"), 1).error_code == broker.commit(name, name, 1, 1) == "NONE"
        member = {"session_timeout_ms": 1_800_000, "rebalance_timeout_ms": 60_000, "member_id": "", "protocol_type": "consumer"}
        joined = broker.JoinGroup(version=3, group_id=f"{name}-joined", protocols=[{"name": "range", "metadata": b""}], **member)
        identity = {"group_id": f"{name}-joined", "generation_id": joined.generation_id, "member_id": joined.member_id}
        assert broker.SyncGroup(**identity, assignments=[{"member_id": joined.member_id, "assignment": b"all"}]).error_code == "NONE"


def check_kafka(cluster, client):
    with connect(cluster) as broker:
        wait_until(lambda: broker.committed(client.topic) == {(client.topic, 1): 1})
        assert [record.key for record in broker.read(client.topic, 2, 1)] == [b"\xff", b"k"]
        # A backup has no members.
        if not kafka.is_restored(client):
            wait_until(lambda: [one.member_assignment for one in broker.group(f"{client.topic}-joined").members] == [b"all"])


def push_numbered(cluster, name):
    """Pushes with the principal's own producer ID, and returns whether that is a duplicate."""
    return kafka.is_duplicate(cluster.client(topic=name, credential=cluster.fixed_token(name)))


def use_access(cluster, client):
    """The topic's name is also that of a principal."""
    name, token_file = client.topic, cluster.directory / "revoked.token"
    client.CreateTopic()
    token_file.write_text(cluster.fixed_token(name, jti="revoked").token)
    cluster.change_policy(
        f"acl grant {name} push,consume --topic {name}",
        f"acl grant {name}-gone consume --prefix {name}",
        f"acl grant group:corp:{name} monitor",
        f"acl grant {name}-job backup",
        f"quota set --principal {name} --streams 7",
        f"quota set --prefix {name}. --topics 3 --retention-age 1h",
        f"token revoke --token-file {token_file}",
        f"token revoke --principal {name}-gone",
    )
    assert not push_numbered(cluster, name)


def check_access(cluster, client):
    name = client.topic

    def result(credential, topic=name):
        return outcome(cluster.client(topic=topic, credential=credential).Read)

    wait_until(lambda: result(cluster.fixed_token(name)) == "OK")
    assert result(cluster.fixed_token(name), f"{name}-other") == "PERMISSION_DENIED"
    assert result(cluster.fixed_token(name, jti="revoked")) == result(cluster.fixed_token(f"{name}-gone", iat=1)) == "UNAUTHENTICATED"
    assert push_numbered(cluster, name)


def use_seeks(cluster, client):
    client.CreateTopic(options={"retention_bytes": 100 * MIB, "default_ttl": LONGEST, "retain_until_acknowledged": LONGEST})
    client.subscribe(key_delivery="KEY_DELIVERY_UNORDERED", processing_time_max=seconds(3_600))
    client.push(b"skipped", b"skipped", b"next")
    client.Seek(to={"message_id": 3}, seek_id="once")


def check_seeks(cluster, client):
    assert payloads(client.pop()) == [b"next"]


def use_deletions(cluster, client):
    """The topic is created twice, and each of its subscriptions is deleted in another way."""
    client.push(b"old")
    client.using(consumer="with-topic").subscribe()
    client.DeleteTopic()
    client.CreateTopic()
    client.subscribe()
    client.DeleteSubscription()
    client.using(consumer="idle").subscribe(delete_after_idle=seconds(1))
    # The server waits 30 s longer than the option says.
    wait_until(lambda: not client.ListSubscriptions(consumer="").subscriptions, 120)


def check_deletions(cluster, client):
    assert client.push(b"new") == [1]
    assert not client.ListSubscriptions(consumer="").subscriptions


def use_owners(cluster, client):
    """Needs feature version 2. The topic's name is also that of a principal."""
    name = client.topic
    client.subscribe(principals=[name])
    client.push(b"owned")
    cluster.change_policy(f"acl grant {name} consume,create --topic {name}", f"acl grant {name}-other consume --topic {name}")


def check_owners(cluster, client):
    name = client.topic
    owner, other = (cluster.client(topic=name, credential=cluster.fixed_token(principal)) for principal in (name, f"{name}-other"))
    wait_until(lambda: outcome(other.Read) == "OK")
    assert outcome(other.poll) == "PERMISSION_DENIED"
    assert payloads(owner.pop()) == [b"owned"]


def use_mixed_sizes(cluster, client):
    """With feature version 2, each batch names the one before it, which is in another origin log."""
    client.push(b"before", level=ACK_LEVEL_LOCAL)
    client.push_large(LARGE, ACK_LEVEL_LOCAL)
    client.push(b"after", level=ACK_LEVEL_LOCAL)
    client.read(3)


def check_mixed_sizes(cluster, client):
    assert client.push(b"new") == [4]
    assert payloads(client.read(2, first=3)) == [b"after", b"new"]


def use_restores(cluster, client):
    cluster.cli("backup", "restore", "--from", cluster.backups, "--topic", f"{PREFIXES[0]}offsets", "--as", client.topic)


def check_restores(cluster, client):
    assert sorted(payloads(client.pop(3))) == [b"a", b"b", b"once"]
    assert kafka.is_duplicate(client, partition=1)
    with connect(cluster) as broker:
        assert broker.committed(f"{PREFIXES[0]}offsets")[client.topic, 0] == 1


def use_imports(cluster, client):
    """The import lacks its last message, so it stays unfinished."""
    lines = (cluster.exports / f"{PREFIXES[0]}partitions.jsonl").read_text().splitlines(keepends=True)
    assert cluster.cli("import", client.topic, input="".join(lines[:-1]), check=False).returncode
    assert kafka.is_restored(client)


def check_imports(cluster, client):
    cluster.cli("import", client.topic, "--from", cluster.exports / f"{PREFIXES[0]}partitions.jsonl")
    wait_until(lambda: [ids(read_all(client, partition)) for partition in range(3)] == [[1, 2], [2], [1, 2]])


# By the name of the feature's topic, without its prefix.
FEATURES = {
    "messages": (use_messages, check_messages),
    "partitions": (use_partitions, check_partitions),
    "compaction": (use_compaction, check_compaction),
    "delays": (use_delays, check_delays),
    "dead-letters": (use_dead_letters, check_dead_letters),
    "filters": (use_filters, check_filters),
    "webhooks": (use_webhooks, check_webhooks),
    "kafka": (use_kafka, check_kafka),
    "access": (use_access, check_access),
    "seeks": (use_seeks, check_seeks),
    "deletions": (use_deletions, check_deletions),
    "owners": (use_owners, check_owners),
    "mixed-sizes": (use_mixed_sizes, check_mixed_sizes),
    "offsets": (kafka.use_offsets, kafka.check_offsets),
    "transactions": (kafka.use_transactions, kafka.check_transactions),
    "share-groups": (kafka.use_share_groups, kafka.check_share_groups),
}
# These are used after the backup, because they need it, would block it, or have state that it does not save.
LATE_FEATURES = {
    "restores": (use_restores, check_restores),
    "imports": (use_imports, check_imports),
    "open-transactions": (kafka.use_open_transactions, kafka.check_open_transactions),
    "members": (kafka.use_members, kafka.check_members),
}


def read_all(client, partition):
    """Reads every page. A page ends where the compacted messages end."""
    response = client.Read(partition=partition, include_redriven=True)
    messages = list(response.messages)
    while response.messages and response.next <= response.watermark:
        response = client.Read(partition=partition, from_=response.next, include_redriven=True)
        messages += response.messages
    return messages


def describe_topic(client):
    """The options, messages and subscriptions of a topic, without the fields that a restore may change."""
    options = client.GetTopic().topic.options
    partitions = [read_all(client, partition) for partition in range(options.partitions or 1)]
    for message in (message for messages in partitions for message in messages if message.HasField("provenance")):
        for field in ("origin", "topic_id", "subscription_instance"):
            message.provenance.ClearField(field)
    subscriptions = client.ListSubscriptions(consumer="").subscriptions
    for subscription in subscriptions:
        subscription.ClearField("generation")
        subscription.options.ClearField("start")
    return {
        "options": MessageToDict(options),
        "partitions": [list(map(MessageToDict, messages)) for messages in partitions],
        "subscriptions": list(map(MessageToDict, subscriptions)),
    }


def describe_policy(cluster):
    return {noun: cluster.json(noun, "list") for noun in ("acl", "quota", "revocations")}
