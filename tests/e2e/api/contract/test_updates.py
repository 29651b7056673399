"""For every option and API, an update leaves all other options as they were."""

import pytest
import trunkline
from google.protobuf.json_format import MessageToDict, ParseDict
from harness.kafka.wire import connect
from trunkline.v1.pop_pb2 import SubscriptionOptions
from trunkline.v1.topic_pb2 import TopicOptions
from harness.web import Web

URL = "http://127.0.0.1:1/"
# For each path: an old and a new value in protobuf's JSON, and the flags that set the new one.
TOPIC = {
    "default_ack_level": ("ACK_LEVEL_ORDERED", "ACK_LEVEL_EVERYWHERE", "--ack everywhere"),
    "message_bytes_max": ("1000", "2000", "--message-bytes-max 2000"),
    "labels.a": ("1", "2", "--label a=2"),
    "labels.B_.c": ("1", "2", "--label B_.c=2"),
    "retention_age": ("3600s", "7200s", "--retention-age 2h"),
    "retention_bytes": ("2000000", "3000000", "--retention-bytes 3000000"),
    "retain_until_acknowledged": ("9000s", "10800s", "--retain-until-acknowledged 3h"),
    "retain_within_limits": (True, False, None),
    "declared_lost_below": ("1", "2", "--declare-lost-below 2"),
    "partitions_lost_below.1": ("1", "2", "--declare-lost-below 1:2"),
    "default_ttl": ("60s", "120s", "--default-ttl 2m"),
    "compression": ("COMPRESSION_LZ4", "COMPRESSION_ZSTD", "--compression zstd"),
    "partitions": (2, 2, "--partitions 2"),
    "retain_forever": (False, False, None),
    "kafka_local_acks": (True, False, "--kafka-local-acks=false"),
    "kafka_settings.segment.ms": ("1000", "2000", None),
    "cleanup_policy": ("CLEANUP_POLICY_DELETE", "CLEANUP_POLICY_DELETE", "--cleanup-policy delete"),
    "tombstone_retention": ("60s", "120s", "--tombstone-retention 2m"),
    "compaction_lag_min": ("60s", "120s", "--compaction-lag-min 2m"),
    "compaction_lag_max": ("600s", "1200s", "--compaction-lag-max 20m"),
    "local_retention_age": ("60s", "120s", "--local-retention-age 2m"),
    "local_retention_bytes": ("1000", "2000", "--local-retention-bytes 2000"),
    "keep_local": (True, False, "--keep-local=false"),
}
SUBSCRIPTION = {
    "start": ({"earliest": {}}, {"earliest": {}}, None),
    "key_delivery": ("KEY_DELIVERY_UNORDERED", "KEY_DELIVERY_UNORDERED", None),
    "ack_deadline": ("20.500s", "40s", "--ack-deadline 40s"),
    "ack_mode": ("ACK_MODE_EXPLICIT", "ACK_MODE_ON_NEXT_POP", "--ack-mode on-next-pop"),
    "retry.min": ("1s", "2s", None),
    "retry.max": ("10s", "20s", None),
    "dead_letter.topic": ("updates-dead", "updates-other", "--dead-letter updates-other"),
    "dead_letter.attempts": (7, 8, "--attempts 8"),
    "dead_letter.ttl_expired": (True, False, "--dead-letter-ttl-expired=false"),
    "dead_letter.discard": (False, False, None),
    "filter": ("attributes:a", "attributes:b", "--filter attributes:b"),
    "processing_time_max": ("600s", "1200s", "--processing-time-max 20m"),
    "delete_after_idle": ("600s", "1200s", "--delete-after-idle 20m"),
    "labels.a": ("1", "2", "--label a=2"),
    "labels.pubsub/retain-acked-messages": ("true", "true", None),
    "webhook.url": (URL, f"{URL}new", f"--webhook {URL}new"),
    "webhook.concurrency_max": (2, 3, "--webhook-concurrency 3"),
    "webhook.format": ("WEBHOOK_FORMAT_PUBSUB", "WEBHOOK_FORMAT_RAW", "--webhook-format raw"),
    "webhook.audience": ("a", "b", "--webhook-audience b"),
    "principals": (["a"], ["b", "c"], "--principal c --principal b"),
}
SET_BY_SERVER = {"restore", "restored_partitions", "partitions_added"}
PYTHON_NAMES = {"dead_letter.topic": "dead_letter_topic", "dead_letter.attempts": "max_attempts", "dead_letter.ttl_expired": "dead_letter_ttl_expired"}


def nested(values):
    result = {}
    for path, value in values.items():
        name, _, part = path.partition(".")
        result[name] = result.get(name, {}) | {part: value} if part else value
    return result


class Resource:
    """A topic or a subscription in which every option is set."""

    def __init__(self, cluster, topic, kind):
        self.cluster, self.kind, self.is_topic = cluster, kind, kind is TopicOptions
        self.client, self.web = cluster.client(topic=topic).using(consumer=f"@{topic}"), Web(cluster.endpoints["nyc"], topic)
        self.table, self.names = (TOPIC, [topic]) if self.is_topic else (SUBSCRIPTION, [topic, f"@{topic}"])
        self.noun, self.path = ("topic", "") if self.is_topic else ("subscription", f"subscriptions/@{topic}")
        self.old = {path: row[0] for path, row in self.table.items()}
        self.update = self.client.UpdateTopic if self.is_topic else self.client.UpdateSubscription
        (self.client.CreateTopic if self.is_topic else self.client.Subscribe)(options=self.options(self.old))

    def options(self, values):
        return ParseDict(nested(values), self.kind())

    def set(self, values):
        self.update(options=self.options(values), update_mask={"paths": list(values)})

    def assert_changed(self, changes):
        """Also restores the old values."""
        found = self.client.GetTopic().topic if self.is_topic else self.client.GetSubscription(without_status=True).subscription
        assert MessageToDict(found.options) == MessageToDict(self.options(self.old | changes))
        self.update(options=self.options(self.old), update_mask={"paths": [*self.old, *changes]})

    def json(self):
        return self.web.ok("GET", self.path)[self.noun]["options"]


@pytest.fixture(params=[TopicOptions, SubscriptionOptions], ids=["topic", "subscription"])
def resource(request, shared, topic):
    created = Resource(shared, topic, request.param)
    yield created
    created.client.DeleteTopic()


@pytest.mark.slow
def test_native_apis_change_one_option(resource):
    fields, known = resource.kind.DESCRIPTOR.fields_by_name, nested(resource.old)
    assert set(known) == set(fields) - SET_BY_SERVER, "add the new option to the table"
    with trunkline.connect(resource.cluster.endpoints["nyc"]) as package:
        for path, (_, new, flags) in resource.table.items():
            name, _, part = path.partition(".")
            json_name, inner, json_part = fields[name].json_name, fields[name].message_type, part
            if part and not inner.GetOptions().map_entry:
                assert set(known[name]) == set(inner.fields_by_name), "add the new field to the table"
                json_part = inner.fields_by_name[part].json_name
            resource.set({path: new})
            if path == "dead_letter.discard":
                # It excludes the topic, so only its default can be set here.
                resource.assert_changed({})
                continue
            # Each API gets the new value in the form in which it has returned it.
            as_json, as_python = resource.json(), getattr(package, f"describe_{resource.noun}")(*resource.names).options
            resource.assert_changed({path: new})

            for body in (as_json, {json_name: {json_part: as_json[json_name][json_part]} if part else as_json[json_name]}):
                resource.web.ok("PATCH", resource.path, body)
                resource.assert_changed({path: new})
            keyword = PYTHON_NAMES.get(path, name.replace("retry", "retry_delay"))
            value = as_python[keyword]
            if isinstance(value, dict):
                value = {key: entry for key, entry in value.items() if str(key) == part}
            getattr(package, f"update_{resource.noun}")(*resource.names, **{keyword: value})
            resource.assert_changed({path: new})
            if new:
                resource.update(options=resource.options({path: new}))
                resource.assert_changed({path: new})
            if flags:
                resource.cluster.cli(f"{resource.noun}s", "update", *resource.names, *flags.split(), *["--yes"] * resource.is_topic)
                resource.assert_changed({path: new})


def test_google_keeps_what_it_cannot_express(resource):
    def patch(mask, body):
        resource.web.ok("PATCH", url, {resource.noun: body, "updateMask": mask})

    url = f"/v1/projects/trunkline/{resource.noun}s/{resource.client.topic}"
    if resource.is_topic:
        resource.old["retain_within_limits"] = False
        whole = "labels,messageStoragePolicy,messageRetentionDuration"
        cases = [("messageRetentionDuration", "7200s", "retention_age")]
    else:
        resource.old["webhook.format"] = "WEBHOOK_FORMAT_RAW"
        whole = "labels,ackDeadlineSeconds,retryPolicy,deadLetterPolicy,pushConfig,expirationPolicy,filter"
        cases = [
            ("labels", {"a": "2"}, "labels.a"),
            ("ackDeadlineSeconds", 40, "ack_deadline"),
            ("retryPolicy.minimumBackoff", "2s", "retry.min"),
            ("retryPolicy.maximumBackoff", "20s", "retry.max"),
            ("deadLetterPolicy.deadLetterTopic", "projects/trunkline/topics/updates-other", "dead_letter.topic"),
            ("deadLetterPolicy.maxDeliveryAttempts", 8, "dead_letter.attempts"),
            ("expirationPolicy.ttl", "1200s", "delete_after_idle"),
            ("pushConfig.pushEndpoint", f"{URL}new", "webhook.url"),
            ("pushConfig.oidcToken", {"audience": "b"}, "webhook.audience"),
        ]
    resource.set(resource.old)
    patch(whole, resource.web.ok("GET", url))
    resource.assert_changed({})
    for mask, value, path in cases:
        patch(mask, nested({mask: value}))
        resource.assert_changed({path: resource.table[path][1]})


def test_kafka_keeps_what_other_apis_have_set(shared, topic):
    resource = Resource(shared, topic, TopicOptions)
    with connect(shared) as broker:
        for setting, value, path in [
            ("retention.ms", "7200000", "retention_age"),
            ("retention.bytes", "3000000", "retention_bytes"),
            ("max.decompressed.message.bytes", "2000", "message_bytes_max"),
            ("compression.type", "zstd", "compression"),
            ("delete.retention.ms", "120000", "tombstone_retention"),
            ("min.compaction.lag.ms", "120000", "compaction_lag_min"),
            ("max.compaction.lag.ms", "1200000", "compaction_lag_max"),
            ("local.retention.ms", "120000", "local_retention_age"),
            ("local.retention.bytes", "2000", "local_retention_bytes"),
            ("remote.storage.enable", "true", "keep_local"),
            ("trunkline.local.acks", "false", "kafka_local_acks"),
        ]:
            for alter, others in ((broker.alter, {}), (broker.replace_settings, {"segment.ms": "1000"})):
                assert alter(topic, {setting: value} | others) == "NONE"
                resource.assert_changed({path: TOPIC[path][1], f"kafka_settings.{setting}": value})
