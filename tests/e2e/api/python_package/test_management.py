"""Batches, reads without a subscription, and the management of topics and subscriptions in the Python package."""

import os
import typing
from datetime import datetime, timedelta, timezone

import pytest
import trunkline
from harness.client import MIB, seconds, wait_until
from trunkline._options import decode_options, encode_options, path_of
from trunkline._proto import _spellings, message_class

TOPIC_OPTIONS = {
    "partitions": 1,
    "default_ack_level": "ordered",
    "message_bytes_max": 1000,
    "labels": {"team": "shop"},
    "retention_age": 3600,
    "retention_bytes": 2 * MIB,
    "retain_until_acknowledged": 7200,
    "retain_within_limits": True,
    "local_retention_age": 600,
    "local_retention_bytes": MIB,
    "keep_local": True,
    "declared_lost_below": 0,
    "partitions_lost_below": {},
    "default_ttl": 60,
    "compression": "zstd",
    "retain_forever": False,
    "kafka_local_acks": True,
    "kafka_settings": {"segment.ms": "1"},
    "cleanup_policy": None,
    "tombstone_retention": None,
    "compaction_lag_min": None,
    "compaction_lag_max": None,
}
SUBSCRIPTION_OPTIONS = {
    "start": "earliest",
    "ack_mode": "on-next-pop",
    "ack_deadline": 1.5,
    "processing_time_max": 60,
    "filter": "attributes:a",
    "retry_delay": (1, 8),
    "dead_letter_topic": "dead",
    "max_attempts": 3,
    "dead_letter_ttl_expired": True,
    "dead_letter_discard": False,
    "key_delivery": "one-at-a-time",
    "delete_after_idle": 3600,
    "labels": {"team": "shop"},
    "webhook": None,
    "principals": ["billing", "group:corp:ops"],
}


@pytest.mark.parametrize("kind", [trunkline.TopicOptions, trunkline.SubscriptionOptions, trunkline.Webhook])
def test_type_hints_have_every_option_of_the_protos(kind):
    set_by_server = ("restore", "restored_partitions", "partitions_added")
    fields = {field.name: field for field in message_class(kind.__name__).DESCRIPTOR.fields if field.name not in set_by_server}
    assert {path_of(name).split(".")[0] for name in kind.__annotations__} == fields.keys()
    for name, field in fields.items():
        if field.enum_type:
            assert set(typing.get_args(typing.get_args(kind.__annotations__[name])[0])) == _spellings(field.enum_type).keys()


def test_webhook_is_a_url_or_a_dict():
    whole = {"url": "https://host/jobs", "concurrency_max": 2, "format": "pubsub-unwrapped", "audience": "jobs"}
    encoded = [encode_options(trunkline.SubscriptionOptions, {"webhook": webhook}) for webhook in (whole["url"], whole)]
    assert encoded[0].webhook.url == whole["url"]
    assert decode_options(trunkline.SubscriptionOptions, encoded[1])["webhook"] == whole


def test_topic_options_are_set_compared_and_changed(package, topic):
    assert package.create_topic(topic, **TOPIC_OPTIONS).options == TOPIC_OPTIONS
    changed = TOPIC_OPTIONS | {"retain_until_acknowledged": 86_400, "default_ttl": None}
    assert package.update_topic(topic, retain_until_acknowledged=timedelta(days=1), default_ttl=None).options == changed
    assert package.create_topic(topic, retention_age=3600).options == changed
    with pytest.raises(trunkline.TrunklineError, match="^OPTIONS_DIFFER: .*retention_age.*topics update"):
        package.create_topic(topic, retention_age=60)
    package.push(topic, b"x")
    wait_until(lambda: package.describe_topic(topic).newest_id == 1)
    package.delete_topic(topic)
    assert package.list_topics(topic, consistent=True) == []


def test_subscription_options_are_set_and_changed(package, nyc, topic):
    options = SUBSCRIPTION_OPTIONS | {"dead_letter_topic": f"{topic}-dead"}
    assert package.subscribe(topic, "c", **options).options == options
    assert package.update_subscription(topic, "c", max_attempts=9, labels=None).options == options | {"max_attempts": 9, "labels": {}}
    assert package.update_subscription(topic, "c", dead_letter_topic=None, dead_letter_discard=True).options["max_attempts"] == 9
    assert package.update_subscription(topic, "c", dead_letter_topic=None).options["max_attempts"] is None
    nyc.push({"attributes": {"a": ""}})
    wait_until(lambda: package.describe_subscription(topic, "c").status["lag_messages"] == 1)
    assert [one.consumer for one in package.list_subscriptions(topic)] == ["c"]
    package.delete_subscription(topic, "c")
    wait_until(lambda: not package.list_subscriptions(topic))


def test_subscribe_ignores_the_unstated_parts_of_a_policy(package, topic):
    package.subscribe(topic, "c", dead_letter_topic=f"{topic}-dead")
    package.update_subscription(topic, "c", max_attempts=9, ack_mode="on-next-pop", labels={"team": "shop"})
    assert package.subscribe(topic, "c", dead_letter_topic=f"{topic}-dead", ack_deadline=None).options["max_attempts"] == 9


def test_batch_of_any_size_keeps_its_order(package, topic):
    sent = [*[b"%d" % n for n in range(1500)], os.urandom(MIB + 1), *[bytes(MIB)] * 5, b"last"]
    results = package.push_batch(topic, iter(sent), ack_level="everywhere")
    assert [result.message_id for result in results] == list(range(1, len(sent) + 1))
    assert [message.payload for message in package.tail(topic, "earliest", follow=False)] == sent
    assert package.get_receipt(results[-1].receipt).message_id == len(sent)
    assert package.push_batch(topic, []) == []


def test_failed_batch_reports_each_message(package, topic):
    invalid = trunkline.NewMessage(b"", key="k" * 2000)
    with pytest.raises(trunkline.MaybeStoredError, match="^INVALID") as raised:
        package.push_batch(topic, [b"x"] * 1000 + [invalid] + [b"x"] * 1000)
    assert [type(result) for result in raised.value.results] == [trunkline.PushResult] * 1000 + [trunkline.NotStoredError] * 1001


def test_read_continues_from_its_page_and_notices_a_new_topic(package, nyc, topic, monkeypatch):
    monkeypatch.setattr("trunkline._reading.LARGE_BYTES_MAX", MIB)
    nyc.push(b"a")
    nyc.push_large(bytes(MIB + 1))
    wait_until(lambda: package.newest_id(topic) == 2)
    first = package.read(topic, datetime(2020, 1, 1, tzinfo=timezone.utc))
    second = package.read(topic, first.next_id, topic_id=first.topic_id)
    assert [([len(message.payload) for message in page.messages], page.next_id) for page in (first, second)] == [([1], 2), ([MIB + 1], 3)]
    assert package.read(topic, "latest").next_id == 3
    package.delete_topic(topic)
    package.create_topic(topic)
    assert list(package.tail(topic, "earliest", follow=False)) == []
    with pytest.raises(trunkline.TrunklineError, match="^NOT_FOUND"):
        package.read(topic, 1, topic_id=first.topic_id)


def test_tail_reports_expired_messages_and_ends(package, nyc, topic):
    nyc.push(b"a", b"b")
    nyc.update_topic(retention_age=seconds(1))
    wait_until(lambda: nyc.GetTopic().earliest == 3)
    expired = []
    for start in ("earliest", 1):
        assert list(package.tail(topic, start, follow=False, on_expired=expired.append)) == []
    assert expired == [range(1, 3)]


def test_many_delayed_messages_are_listed_and_cancelled(package, topic):
    due = datetime.now(timezone.utc).replace(microsecond=0) + timedelta(hours=1)
    package.push_batch(topic, [trunkline.NewMessage(b"x", deliver_at=due)] * 150, ack_level="everywhere")
    wait_until(lambda: len(package.list_delayed(topic)) == 150)
    first = package.list_delayed(topic, limit=120)
    assert {(one.payload, one.due_time) for one in first} == {(b"x", due)}
    assert package.cancel_delayed(topic, [one.delay_id for one in first]).cancelled == 120
    assert package.cancel_delayed(topic, "all").cancelled == 30
