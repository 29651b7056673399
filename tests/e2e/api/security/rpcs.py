"""Every RPC of the proto descriptors, a well-formed request for it, and a way to call it on any listener."""

import contextlib
import hashlib
import importlib
import json
import os
import pkgutil
import struct
import subprocess
import sys
import tempfile
import time
import uuid

import grpc
from harness import record_batch
import trunkline.admin.v1
import trunkline.gateway.v1
import trunkline.internal.v1
import trunkline.v1
from harness.client import MIB, TIMEOUT, ApiError, messages, seconds, tokens, wait_until
from harness.cluster import ORDERING_GROUP, ROOT
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from trunkline.internal.v1.envelope_pb2 import BatchProperties
from trunkline.v1.message_pb2 import ACK_LEVEL_ORDERED
from xxhash import xxh3_64_intdigest

# A Raft term that no election reaches.
FORGED_TERM = 1 << 20
# These calls report a denial in the result of each partition.
PER_PARTITION = ("LogService/ReadBatches", "LogService/FindIds")


class Method:
    def __init__(self, descriptor, service=None):
        service = service or descriptor.containing_service.full_name
        self.path = f"/{service}/{descriptor.name}"
        self.name = f"{service.rsplit('.', 1)[1]}/{descriptor.name}"
        self.request_type, self.response_type = map(GetMessageClass, (descriptor.input_type, descriptor.output_type))
        self.has_request_stream = descriptor.client_streaming

    def call(self, channel, fields, timeout=TIMEOUT):
        """Sends one request and returns the first response, or None if the call succeeds without one.

        On the wire, every kind of RPC can be called like this. Raises the error of the call, or that of its first message.
        """
        invoke = channel.unary_stream(self.path, self.request_type.SerializeToString, self.response_type.FromString)
        responses = invoke(self.request_type(**fields), timeout=timeout)
        try:
            response = next(responses, None)
        except grpc.RpcError as error:
            raise ApiError.from_rpc(error) from None
        finally:
            responses.cancel()
        if response and self.name in ("PushService/Push", "PushService/PushStream", *PER_PARTITION):
            for result in (getattr(one, "result", one) for one in response.results):
                if result.HasField("error"):
                    raise ApiError(result.error)
        return response


def methods_of(*modules):
    services = [service for module in modules for service in module.DESCRIPTOR.services_by_name.values()]
    return [Method(method) for service in services for method in service.methods]


def modules_of(package):
    names = [module.name for module in pkgutil.iter_modules(package.__path__) if module.name.endswith("_pb2")]
    return [importlib.import_module(f"{package.__name__}.{name}") for name in names]


def google_methods():
    """The served methods of Google's API. They need a descriptor pool of their own, because Google's client defines the same names."""
    sources, pool = ["google/pubsub/v1/pubsub.proto", "google/iam/v1/iam_policy.proto"], DescriptorPool()
    with tempfile.NamedTemporaryFile() as output:
        flags = ["-I.", "--include_imports", f"--descriptor_set_out={output.name}"]
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *flags, *sources], cwd=ROOT / "proto", check=True)
        for file in FileDescriptorSet.FromString(output.read()).file:
            pool.Add(file)
    services = [service for source in sources for service in pool.FindFileByName(source).services_by_name.values()]
    return [Method(method) for service in services for method in service.methods]


PUBLIC_METHODS = methods_of(*modules_of(trunkline.v1))
# No listener serves these.
GATEWAY_METHODS = methods_of(*modules_of(trunkline.gateway.v1))
METHODS = [
    *PUBLIC_METHODS,
    *GATEWAY_METHODS,
    *methods_of(*modules_of(trunkline.admin.v1), *modules_of(trunkline.internal.v1), health_pb2, reflection_pb2),
    # grpcio has no descriptor for version 1 of reflection, which has the same messages.
    Method(reflection_pb2.DESCRIPTOR.services_by_name["ServerReflection"].methods[0], "grpc.reflection.v1.ServerReflection"),
]
BY_NAME = {method.name: method for method in METHODS}

BACKUP_CALLS = [
    f"BackupService/{name}"
    for name in (
        *"ListSavedSubscriptions ListSavedOffsets ListSavedProducers GetTransactionBoundary GetTopicRange ReadSavedMessages".split(),
        *"BeginRestore RestoreSubscription RestoreOffsets RestoreProducers RestoreMessages RestoreLargeMessage FinishRestore".split(),
    )
]


def consumer_group_requests(name, topic):
    """A request for each method of ConsumerGroupService, by name."""
    group = {"consumer_group": name}
    requests = {
        "UpdateConsumerGroup": group | {"settings": {"share.delivery.count.limit": "3"}},
        "CommitOffsets": group | {"offsets": [{"topic": topic, "offset": 2}]},
        "ResetOffsets": group | {"topic": topic, "to": {"earliest": {}}},
        "DeleteOffsets": group | {"topics": [{"topic": topic, "partitions": [0]}]},
        **dict.fromkeys(["GetOffsets", "GetConsumerGroup", "DeleteConsumerGroup"], group),
        "ListConsumerGroups": {},
    }
    return {f"ConsumerGroupService/{method}": request for method, request in requests.items()}


def transaction_requests(name, topic):
    """A request for each method of TransactionService, by name."""
    named = {"transactional_id": name}
    requests = {
        **dict.fromkeys(["AbortTransaction", "ListTransactions"], named),
        "ListHeldPartitions": {"topic": topic},
    }
    return {f"TransactionService/{method}": request for method, request in requests.items()}


def log_requests(topic):
    """A request for each method of LogService, by name."""
    return {
        "LogService/ReadBatches": {"partitions": [{"topic": topic, "from": 1, "max_bytes": MIB}], "max_bytes": MIB},
        "LogService/FindIds": {"queries": [{"topic": topic, "kind": "ID_QUERY_KIND_NEXT"}]},
        "LogService/ListSlowProducers": {"topic": topic},
    }


def commit_offset(client, name, topic):
    """Creates a consumer group with the offset 1."""
    request = {"consumer_group": name, "offsets": [{"topic": topic, "offset": 1}]}
    response = wait_until(lambda: BY_NAME["ConsumerGroupService/CommitOffsets"].call(client.channel, request))
    assert response.errors == [0]


# test_matrix.py has the further calls that monitor, backup and operate allow.
# The permissions of which a caller needs one on the topic or the consumer group. A list shows only the topics that pass this test.
PERMISSIONS = {
    **dict.fromkeys(["PushService/Push", "PushService/PushStream", "PushService/GetReceipt"], {"push"}),
    **{f"PopService/{name}": {"consume"} for name in "Subscribe Pop Ack Nack Release ExtendDeadline Consume Read GetKey Fetch".split()},
    **{f"PopService/{name}": {"manage"} for name in ("Seek", "UpdateSubscription", "DeleteSubscription", "RedriveDeadLetters")},
    **{f"PopService/{name}": {"manage"} for name in ("ListDelayedMessages", "CancelDelayedMessages")},
    **{f"PopService/{name}": {"consume", "manage"} for name in ("GetSubscription", "ListSubscriptions", "ListDeadLetters")},
    "TopicService/CreateTopic": {"create", "manage"},
    **{f"TopicService/{name}": {"manage"} for name in ("UpdateTopic", "DeleteTopic", "TrimPartition")},
    **{f"TopicService/{name}": {"push", "consume", "manage"} for name in ("GetTopic", "ListTopics")},
    "PopService/GetHistory": {"push", "consume", "manage"},
    "LogService/ReadBatches": {"consume"},
    **{f"LogService/{name}": {"push", "consume", "manage"} for name in ("FindIds", "ListSlowProducers")},
    **dict.fromkeys(consumer_group_requests("any", "any"), {"group"}),
    **{f"ConsumerGroupService/{name}": {"delete-group"} for name in ("DeleteOffsets", "DeleteConsumerGroup")},
    **dict.fromkeys(transaction_requests("any", "any"), {"transaction"}),
    "TransactionService/ListHeldPartitions": {"push", "consume", "manage"},
    **dict.fromkeys(BACKUP_CALLS[:6], {"backup"}),
    **dict.fromkeys(BACKUP_CALLS[6:], {"admin"}),
}
LISTS = ("TopicService/ListTopics", "PopService/ListSubscriptions")
# The calls on dead letters also need the consume permission on this topic. A redrive also needs push on its own topic.
DEAD_LETTER_TOPIC = "matrix-dead-letters"


def call(credential, address, name, /, **fields):
    """Calls a method on a new connection."""
    with credential.channel(address) as channel:
        return BY_NAME[name].call(channel, fields)


def stored_batch(topic_id, payload):
    """A valid StoredBatch with one message."""
    records = record_batch.encode([payload])
    properties = BatchProperties(runs=[{"count": 1, "properties": {"push_time_ms": int(time.time() * 1000)}}]).SerializeToString()
    # The checksum covers the header of the records, which has 61 bytes.
    checksum = xxh3_64_intdigest(struct.pack(">II", 1, len(records)) + records[:61] + properties)
    return dict(topic_id=topic_id, checksum=checksum, count=1, records=records, uncompressed_bytes=len(records), properties=properties)


class Target:
    """A topic with messages, a subscription and a consumer group of the same name, and requests that read or change them.

    One message is delivered to `owner` and not acknowledged. The others wait.
    """

    def __init__(self, cluster, prefix="", owner=None, with_large_message=True):
        self.cluster, self.topic = cluster, f"{prefix}{uuid.uuid4().hex[:12]}"
        self.client = cluster.client(topic=self.topic)
        self.client.subscribe()
        self.topic_id = self.client.GetTopic().topic.topic_id
        self.receipt = self.client.Push(messages=messages(b"a", b"b"), ack_level=ACK_LEVEL_ORDERED).results[0].receipt
        self.large_id = self.client.push_large(os.urandom(MIB + 1)) if with_large_message else 1
        commit_offset(self.client, self.topic, self.topic)
        self.tokens = tokens((owner or self.client).using(topic=self.topic).pop())

    def public_requests(self):
        topic = {"topic": self.topic}
        subscription = topic | {"consumer": "c"}
        deliveries = subscription | {"tokens": self.tokens}
        push = topic | {"messages": messages(b"intruder"), "ack_level": ACK_LEVEL_ORDERED}
        reference = {"topic": {"name": self.topic, "topic_id": self.topic_id}}
        saved = {"received": {"message_id": 1}, "commit_time": {"seconds": 1}}
        large = saved | {"received": {"message_id": 1, "large": {"bytes": 1, "checksum": xxh3_64_intdigest(b"x")}}}
        restore = {"restore_id": 1, "source_cluster_id": 1, "source_topic_id": self.topic_id, "first_id": 1, "last_id": 1}
        return {
            **dict.fromkeys(BACKUP_CALLS, reference),
            "BackupService/GetTransactionBoundary": {},
            "BackupService/ReadSavedMessages": reference | {"from": 1, "last_id": 1},
            "BackupService/BeginRestore": {"topic": f"{self.topic}.new", "restore": restore},
            "BackupService/RestoreSubscription": reference | {"subscription": {"consumer": "new"}},
            "BackupService/RestoreOffsets": reference | {"offsets": {"consumer_group": self.topic, "offsets": [{"offset": 2}]}},
            "BackupService/RestoreMessages": reference | {"messages": [saved]},
            "BackupService/RestoreLargeMessage": reference
            | {"message": large, "chunk_checksums": [xxh3_64_intdigest(b"x")], "chunk": b"x"},
            "PushService/Push": push,
            "PushService/PushStream": push,
            "PushService/GetReceipt": {"receipt": self.receipt},
            "PopService/Subscribe": topic | {"consumer": "new"},
            "PopService/Pop": subscription | {"client_id": "new", "wait": seconds(5)},
            "PopService/Ack": deliveries,
            "PopService/Nack": deliveries,
            "PopService/Release": deliveries,
            "PopService/ExtendDeadline": deliveries | {"deadline": seconds(600)},
            "PopService/Consume": {"start": subscription | {"client_id": "new"}, "credit_messages": 1, "credit_bytes": MIB},
            "PopService/Read": topic | {"from": 1, "max_messages": 1},
            "PopService/GetKey": topic | {"key": b"k"},
            "PopService/Fetch": topic | {"message_id": self.large_id},
            "PopService/GetSubscription": subscription,
            "PopService/ListSubscriptions": topic,
            "PopService/GetHistory": topic,
            "PopService/Seek": subscription | {"to": {"latest": {}}},
            "PopService/UpdateSubscription": subscription
            | {"options": {"ack_deadline": seconds(599)}, "update_mask": {"paths": ["ack_deadline"]}},
            "PopService/DeleteSubscription": subscription,
            "PopService/ListDeadLetters": subscription | {"dead_letter_topic": DEAD_LETTER_TOPIC},
            "PopService/RedriveDeadLetters": subscription | {"dead_letter_topic": DEAD_LETTER_TOPIC, "ids": [1]},
            "PopService/ListDelayedMessages": topic,
            "PopService/CancelDelayedMessages": topic | {"all": True},
            "TopicService/CreateTopic": {"topic": f"{self.topic}.new"},
            "TopicService/GetTopic": topic,
            "TopicService/ListTopics": {"prefix": self.topic},
            "TopicService/UpdateTopic": topic | {"options": {"labels": {"a": "b"}}, "update_mask": {"paths": ["labels"]}},
            "TopicService/DeleteTopic": topic,
            "TopicService/TrimPartition": topic | {"below": 1},
            **log_requests(self.topic),
            **consumer_group_requests(self.topic, self.topic),
            **transaction_requests(self.topic, self.topic),
        }

    def requests(self, position_address):
        """The requests for all methods, by name. Each has the cluster's envelope, if it has a field for one."""
        cluster_map = self.cluster_map()
        cluster_id = int(cluster_map["cluster"], 16)
        envelope = {"cluster": cluster_id, "map_version": cluster_map["version"], "node": 1}
        envelope["feature_version_max"] = cluster_map["features"]["required"]
        key = {"topic_id": self.topic_id, "consumer": "c"}
        find = {"envelope": envelope, "confirmed": True, **key}
        stored = call(self.cluster.certs.node("pop"), position_address, "PositionService/FindSubscription", **find).subscription
        instance = key | {"instance": stored.instance}
        changed_options = type(stored.options)()
        changed_options.CopyFrom(stored.options)
        changed_options.ack_deadline.seconds -= 1
        commit = instance | {"generation": stored.generation, "fencing_token": stored.fencing_token}
        dispatcher = key | {"node": stored.dispatcher.node, "fencing_token": stored.fencing_token}
        batch = stored_batch(self.topic_id, b"intruder")
        change = {"remove_datacenter": {"datacenter": "sea"}, "allow_lower_redundancy": True}
        vote = {"vote": {"leader": {"term": FORGED_TERM, "node": 1}}, "leadership_transfer": True}
        public = self.public_requests()
        properties = {"session_timeout_ms": 6_000, "protocols": [{"name": "range"}]}
        join = {"consumer_group": self.topic, "protocol_type": "consumer", "properties": properties, "require_member_id": True}
        requests = public | {
            "GroupMemberService/JoinConsumerGroup": join,
            "ProducerService/InitProducer": {"transactional_id": self.topic, "timeout_ms": 60_000},
            "AdminService/Cut": {"datacenter": "sea"},
            "AdminService/StopNode": {"node": "sea-store-2"},
            "AdminService/DeclareDatacenter": {"datacenter": "sea", "lost": True},
            "AdminService/ChangeCluster": change,
            **dict.fromkeys(["AdminService/CancelChange", "MapService/CancelChange"], {"change_id": 1}),
            **dict.fromkeys(["AdminService/SetChangeRate", "MapService/SetChangeRate"], {"change_id": 1, "rate_limit": 1}),
            **dict.fromkeys(["AdminService/FinalizeUpgrade", "MapService/FinalizeUpgrade"], {"feature_version": 1}),
            "AdminService/RecoverCluster": {"datacenters": ["unknown"], "dry_run": True},
            "AdminService/SetArchiveLocations": {"urls": {"unknown": ""}},
            "AccessService/Grant": {"principal": self.topic, "permissions": ["PERMISSION_ADMIN"]},
            "AccessService/Revoke": {"principal": "marker", "all": True},
            "AccessService/SetPrincipalQuota": {"principal": self.topic, "streams": {"value": 1}},
            "AccessService/SetPrefixQuota": {"prefix": self.topic, "topics": {"value": 1}},
            **dict.fromkeys(["AccessService/AddRevocation", "AccessService/DeleteRevocation"], {"revocation": {"principal": self.topic}}),
            "MapService/ChangePolicy": {"change": json.dumps({"grant": [self.topic, [{"permission": "admin", "prefix": ""}]]}).encode()},
            "MapService/ChangeCluster": {"request": change},
            "MapService/GetFence": {"group": ORDERING_GROUP},
            "NodeService/Bootstrap": {"map": json.dumps(cluster_map).encode()},
            "OrderService/CreateTopic": {"name": f"{self.topic}.new"},
            "OrderService/UpdateTopic": {"name": self.topic, "options": {"labels": {"a": "b"}}, "update_mask": ["labels"]},
            "OrderService/DeleteTopic": {"name": self.topic},
            "OrderService/BeginRestore": {"name": f"{self.topic}.new", "options": {"restore": {"first_id": 1}}},
            "OrderService/RestoreProducers": {"topic_id": self.topic_id},
            "OrderService/FinishRestore": {"topic_id": self.topic_id},
            "OrderService/ListProducers": {"topic_id": self.topic_id},
            **dict.fromkeys(["OrderService/GetReleases", "OrderService/Release"], {"topic_id": self.topic_id | 1 << 63}),
            "OrderService/CancelDelayed": {"topic_id": self.topic_id | 1 << 63, "all": True},
            "OrderService/Compact": {"topic_id": self.topic_id, "plan": {}},
            "OrderService/Archive": {"topic_id": self.topic_id},
            "OrderService/AdvanceTransaction": {"group": ORDERING_GROUP, "advance": {"key": 1, "number": 1}},
            "OrderService/ListOpenTransactions": {"group": ORDERING_GROUP},
            "OrderService/FindTopic": {"name": self.topic},
            "OrderService/ListTopics": {"group": ORDERING_GROUP, "limit": 10},
            "OrderService/DeclareDatacenter": {"datacenter": "sea", "lost": True},
            "OrderService/TrimPartition": {"topic_id": self.topic_id, "below": 1},
            "OffsetService/ChangeConsumerGroup": {"consumer_group": self.topic, "index_seen": 1 << 40, "delete": {}},
            "OffsetService/FindConsumerGroup": {"consumer_group": self.topic, "with_offsets": True},
            "TransactionCoordinatorService/ChangeTransaction": {"transactional_id": self.topic, "stamp": 0, "init": {"transactional_ids_max": 1000}},
            "MembershipService/ForwardMemberCall": {"join": join, "timeout_ms": 9000},
            "PositionService/CreateSubscription": key
            | {"topic": self.topic, "consumer": "new", "options": stored.options, "partitions": [{"start_id": 1}]},
            "PositionService/FindSubscription": key,
            "PositionService/CommitAll": {"commits": [commit | {"acknowledged": [{"from": 1, "to": 2}]}]},
            "PositionService/SeekSubscription": instance
            | {"generation_seen": stored.generation, "seek_id": 1, "partitions": [{"start_id": 2}]},
            "PositionService/UpdateSubscription": instance
            | {"seen": stored.options, "revision_seen": stored.revision, "options": changed_options},
            "PositionService/DeleteSubscription": instance,
            "PopPeerService/ForwardPop": {"target": dispatcher, "pop": public["PopService/Pop"], "datacenter": "nyc", "timeout_ms": 9000},
            "PopPeerService/ForwardAck": {"target": dispatcher, "ack": public["PopService/Ack"], "timeout_ms": 9000},
            "StoreService/Append": {"batches": [{"tag": 1, "batch": batch, "level": ACK_LEVEL_ORDERED, "timeout_ms": 9000}]},
            "StoreService/Read": {"topic_id": self.topic_id, "from": 1, "max_messages": 1, "max_bytes": MIB},
            "StoreService/FindTimestamp": {"topic_id": self.topic_id, "from": 1, "to": 2},
            "StoreService/FindKey": {"key": b"k", "partitions": [{"topic_id": self.topic_id}]},
            "StoreService/FindTopic": {"name": self.topic},
            "RaftService/Exchange": {"frames": [{"id": 1, "group": ORDERING_GROUP, "vote": vote}]},
            "ServerReflection/ServerReflectionInfo": {"list_services": "*"},
        }
        common = {"envelope": envelope, "hello": envelope, "cluster": cluster_id}
        # The ack tokens belong to the superuser.
        common["principal_tag"] = int.from_bytes(hashlib.sha256(b"admin").digest()[:8], "big")
        return {
            method.name: {name: value for name, value in common.items() if name in method.request_type.DESCRIPTOR.fields_by_name}
            | requests.get(method.name, {})
            for method in METHODS
        }

    def status(self):
        return call(self.cluster.admin(), self.cluster.admins["nyc"], "AdminService/Status")

    def cluster_map(self):
        return json.loads(self.status().map)

    def group_settings(self):
        with contextlib.suppress(ApiError):
            return dict(BY_NAME["ConsumerGroupService/GetConsumerGroup"].call(self.client.channel, {"consumer_group": self.topic}).membership.settings)

    def topic_state(self):
        """The topics, the number of messages, the subscriptions with their deliveries, the consumer group and the transactions."""
        topics = list(self.client.ListTopics(prefix=self.topic).topics)
        if self.topic not in [topic.name for topic in topics]:
            return {"topics": topics}
        listed = self.client.ListSubscriptions(consumer="", with_status=True)
        return {
            "topics": topics,
            "messages": self.client.GetTopic().watermark,
            "subscriptions": list(listed.subscriptions),
            "offsets": list(BY_NAME["ConsumerGroupService/GetOffsets"].call(self.client.channel, {"consumer_group": self.topic}).offsets),
            "settings": self.group_settings(),
            "transactions": BY_NAME["TransactionService/ListTransactions"].call(self.client.channel, {"transactional_id": self.topic}),
            "outstanding": [status.outstanding for status in listed.statuses],
        }

    def state(self):
        """The state of the topic and of the cluster. The map includes its version."""
        status, admin = self.status(), (self.cluster.admin(), self.cluster.admins["nyc"])
        return self.topic_state() | {
            "grants": list(call(*admin, "AccessService/ListGrants").grants),
            "policy version": call(*admin, "AccessService/ListQuotas").policy_version,
            "map": json.loads(status.map),
            "cut off": list(status.cut_off),
            "stopped": [node.name for node in status.nodes if node.error],
            "forged vote": any(group.term >= FORGED_TERM for node in status.nodes for group in node.status.groups),
        }

    def assert_unchanged(self, before, state):
        """Compares `state()` with its earlier result. A further message is ordered after any that is still on its way."""
        count = before["messages"] + 1
        assert self.client.push(b"barrier") == [count]
        self.client.read(1, first=count)
        after, expected = state(), before | {"messages": count}
        assert after == expected, {key: (value, after.get(key)) for key, value in expected.items() if after.get(key) != value}
