"""The options of topics and subscriptions, as keyword arguments.

An option has the name and the meaning of its field in the protos, unless `_PATHS` says otherwise.
"""

from collections.abc import Mapping
from typing import Any, Literal, TypedDict

from ._producer import AckLevel
from ._proto import Position, Seconds, get_field, message_class, set_field


class TopicOptions(TypedDict, total=False):
    """The options of a topic. docs/reference/api.md has their limits.

    partitions: The number of partitions. Defaults to 1. It can be raised, which moves most keys, but not lowered.
    default_ack_level: The level of pushes that state none. Defaults to "local", or "ordered" if compacted.
    message_bytes_max: The size limit of a message. Defaults to 100,000,000.
    labels: Metadata for the application.
    retention_age: The age at which messages expire. Defaults to 100 days.
    retain_forever: Messages never expire by age. Setting `retention_age` turns it off.
    retention_bytes: Older messages expire when a partition exceeds this size. Defaults to no limit.
    retain_until_acknowledged: Keeps unacknowledged messages up to this age.
    retain_within_limits: Makes `retain_until_acknowledged` yield to `retention_bytes` and to quotas.
    local_retention_age: The age at which messages move to the object store, if the cluster has one. Defaults to 1 day.
    local_retention_bytes: Older messages move there when a partition has more on disk. Defaults to no limit.
    keep_local: No further messages move to the object store.
    declared_lost_below: Lets readers skip the messages below this ID that are corrupt on every replica.
    partitions_lost_below: The same for the partitions from 1 on, by partition.
    default_ttl: The TTL of messages that are pushed without one.
    compression: Compresses the messages that their producer has not compressed. Defaults to none.
    kafka_local_acks: Acknowledges Kafka's producers in their own datacenter, without offsets.
    kafka_settings: The settings that were made through Kafka's protocol. Only the Kafka gateway reads them.
    cleanup_policy: "compact" keeps the newest message of each key forever, and "compact-and-delete" until it expires.
    tombstone_retention: The time for which a compacted topic keeps a tombstone. Defaults to 1 day.
        It also stays while another partition has a value of its key.
    compaction_lag_min: Messages below this age are not compacted. Defaults to 0.
    compaction_lag_max: A compaction starts when a message of this age replaces another.
        Defaults to 7 days more than the minimum lag.
    """

    partitions: int | None
    default_ack_level: AckLevel | None
    message_bytes_max: int | None
    labels: Mapping[str, str | None] | None
    retention_age: Seconds | None
    retain_forever: bool | None
    retention_bytes: int | None
    retain_until_acknowledged: Seconds | None
    retain_within_limits: bool | None
    local_retention_age: Seconds | None
    local_retention_bytes: int | None
    keep_local: bool | None
    declared_lost_below: int | None
    partitions_lost_below: Mapping[int, int] | None
    default_ttl: Seconds | None
    compression: Literal["lz4", "zstd", "gzip", "snappy"] | None
    kafka_local_acks: bool | None
    kafka_settings: Mapping[str, str] | None
    cleanup_policy: Literal["delete", "compact", "compact-and-delete"] | None
    tombstone_retention: Seconds | None
    compaction_lag_min: Seconds | None
    compaction_lag_max: Seconds | None


class Webhook(TypedDict, total=False):
    """An HTTP endpoint to which the server sends the messages of a subscription.

    url: The destination, which the operator must have allowed.
    concurrency_max: The limit on requests in flight. Defaults to 16.
    format: The form of the requests. Defaults to "raw".
    audience: The `aud` claim of each request's token. Defaults to `url`.
    """

    url: str
    concurrency_max: int
    format: Literal["raw", "pubsub", "pubsub-unwrapped", "pubsub-unwrapped-with-metadata"] | None
    audience: str


class SubscriptionOptions(TypedDict, total=False):
    """The options of a subscription. docs/reference/api.md has their limits.

    start: The first message of a new subscription. Defaults to "latest".
    ack_mode: With "explicit", the default, a message stays reserved until its ack deadline. With "on-next-pop", `pop`
        repeats the last message of a thread or task unless it was acknowledged. "immediate" delivers at most once.
    ack_deadline: The time after which an unacknowledged message is delivered again. Defaults to 30 s.
    processing_time_max: The time for which a consumer can extend the ack deadline. Defaults to one hour.
    filter: Selects messages by their attributes, for example `attributes.region = "eu"`.
    retry_delay: The first and the longest delay before a redelivery. It doubles with each attempt.
    dead_letter_topic: Receives the messages that have failed `max_attempts` times.
    dead_letter_discard: Gives up such messages instead. An update to `dead_letter_topic=None` alone ends that too.
    max_attempts: Defaults to 5.
    dead_letter_ttl_expired: Also makes dead letters of the messages whose TTL has passed.
    key_delivery: "unordered" lets messages with the same key be processed concurrently. It cannot be changed.
    delete_after_idle: Deletes the subscription when no client has used it for this long.
    labels: Metadata for the application.
    webhook: A URL or a `Webhook`. The server then sends the messages there, and `pop` and `consume` fail.
    principals: The principals and identity groups that may receive the messages. Defaults to the creator, unless that
        is an administrator. If empty, anyone with the consume permission may.
    """

    start: Position | None
    ack_mode: Literal["explicit", "on-next-pop", "immediate"] | None
    ack_deadline: Seconds | None
    processing_time_max: Seconds | None
    filter: str | None
    retry_delay: tuple[Seconds, Seconds] | None
    dead_letter_topic: str | None
    max_attempts: int | None
    dead_letter_ttl_expired: bool | None
    dead_letter_discard: bool | None
    key_delivery: Literal["in-order", "one-at-a-time", "unordered"] | None
    delete_after_idle: Seconds | None
    labels: Mapping[str, str | None] | None
    webhook: str | Webhook | None
    principals: list[str] | None


_PATHS = {
    "retry_delay": "retry",
    "dead_letter_topic": "dead_letter.topic",
    "max_attempts": "dead_letter.attempts",
    "dead_letter_ttl_expired": "dead_letter.ttl_expired",
    "dead_letter_discard": "dead_letter.discard",
}


def path_of(name: str) -> str:
    return _PATHS.get(name, name)


def encode_options(kind: type, options: Mapping[str, Any], is_update: bool = False) -> Any:
    """Returns the protobuf message for `TopicOptions` or `SubscriptionOptions`."""
    message = message_class(kind.__name__)()
    for name, value in options.items():
        if name not in kind.__annotations__:
            raise TypeError(f"{name} is not an option; the options are {', '.join(kind.__annotations__)}")
        match name, value:
            case "retry_delay", (first, longest):
                value = {"min": first, "max": longest}
            case "retry_delay", _ if value is not None:
                raise TypeError(f"retry_delay must be a pair of durations, (first, longest), not {value!r}")
            case "max_attempts", 0:
                # The server would take it for the default.
                raise ValueError("max_attempts must be at least 1; for no limit, set no dead_letter_topic")
            case "dead_letter_discard", False if not is_update:
                continue
            case "principals", str():
                raise TypeError(f"principals must be a list of names, such as [{value!r}]")
            case "webhook", str():
                value = {"url": value}
            case _, Mapping() if is_update:
                value = {key: entry for key, entry in value.items() if entry is not None}
        policy, _, field = path_of(name).rpartition(".")
        set_field(getattr(message, policy) if policy else message, field, value, name)
    needs_topic = kind is SubscriptionOptions and (not is_update or "dead_letter_topic" in options)
    discards = options.get("dead_letter_discard")
    if needs_topic and message.HasField("dead_letter") and not (message.dead_letter.topic or discards):
        raise ValueError("dead_letter_topic must name a topic, also to use max_attempts or dead_letter_ttl_expired")
    return message


def decode_options(kind: type, message: Any) -> Any:
    """Reverses `encode_options`."""
    options = {}
    for name in kind.__annotations__:
        policy, _, field = path_of(name).rpartition(".")
        value = (get_field(message, policy) or {}).get(field) if policy else get_field(message, field)
        options[name] = (value["min"], value["max"]) if name == "retry_delay" and value else value
    if "partitions" in options:
        options["partitions"] = message.partitions or 1
    return options


def update_paths(changes: Mapping[str, Any]) -> list[str]:
    """Returns the update mask for `changes`."""
    if not changes:
        raise ValueError("options must name at least one option to change")
    paths = []
    for name, value in changes.items():
        match name, value:
            case "dead_letter_topic", None if not changes.get("dead_letter_discard"):
                paths.append("dead_letter")
            case "webhook", str():
                paths.append("webhook.url")
            case _, Mapping():
                paths += [f"{name}.{key}" for key in value]
            case _:
                paths.append(path_of(name))
    return paths
