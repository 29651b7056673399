"""The results of the calls that manage topics and subscriptions."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal

from ._message import Header, StoredMessage
from ._options import SubscriptionOptions, TopicOptions, decode_options


@dataclass(frozen=True)
class Topic:
    """A topic. One that is deleted and created again has another `id`."""

    name: str
    id: int
    options: TopicOptions


@dataclass(frozen=True)
class PartitionDescription:
    """The range of message IDs and the size of one partition. See `TopicDescription`."""

    earliest_id: int
    newest_id: int
    stats: dict[str, Any] | None


@dataclass(frozen=True)
class TopicDescription(Topic):
    """A topic with the range of message IDs that partition 0 has in the datacenter that has responded.

    `newest_id` is 0 if there has been no message. `stats` has the fields of `TopicStats` in docs/reference/api.md, such
    as "retained_bytes", and is None if no store has reported them. It covers all `partitions`.
    """

    earliest_id: int
    newest_id: int
    stats: dict[str, Any] | None
    partitions: list[PartitionDescription]


@dataclass(frozen=True)
class Subscription:
    """A subscription. All messages of partition 0 up to the ID `position` are acknowledged or skipped.

    `owners` has those of "webhook_owner", "webhook_editor", "dead_letter_owner" and "dead_letter_editor" that are set.
    """

    topic: str
    consumer: str
    options: SubscriptionOptions
    position: int
    owners: dict[str, str]


@dataclass(frozen=True)
class SubscriptionDescription(Subscription):
    """A subscription with the fields of `SubscriptionStatus` in docs/reference/api.md, such as "lag_messages"."""

    status: dict[str, Any]


@dataclass(frozen=True, eq=False)
class DeadLetter(StoredMessage):
    """A message that has used up its attempts. Its `id` is its position in the dead-letter topic.

    `reason` is "nack", "deadline", "next-pop" or "ttl", and `error` is the text of its latest nack. An `unverified`
    dead letter is redriven only with `force`.
    """

    attempts: int
    reason: str
    error: str
    redriven: bool
    unverified: bool


@dataclass(frozen=True)
class RedriveResult:
    """The IDs of the requested dead letters, by outcome. After a retry, some can count as `already_redriven`."""

    redriven: list[int]
    already_redriven: list[int]
    unverified: list[int]
    not_found: list[int]


@dataclass(frozen=True)
class DelayedMessage:
    """A message that is not due yet. `delay_id` is unrelated to the ID that it will get.

    The other fields are those of `StoredMessage`, but `payload` is also None if it is larger than 1 MiB. Without the
    consume permission, they are all None or empty.
    """

    delay_id: int
    due_time: datetime
    payload: bytes | None
    key: str | bytes | None
    attributes: dict[str, str]
    headers: list[Header]
    timestamp: datetime | None


@dataclass(frozen=True)
class CancelResult:
    """The number of cancelled messages, and the requested delay IDs that were already due or do not exist."""

    cancelled: int
    not_waiting: list[int]


@dataclass(frozen=True)
class Receipt:
    """The state of a pushed message, its partition, its ID if it is known, and the datacenters that store it.

    On a compacted topic, "expired" without an ID does not prove that the push succeeded.
    """

    state: Literal[
        "pending", "ordered", "topic-deleted", "never-stored", "duplicate", "expired", "scheduled", "released"
    ]
    message_id: int | None
    datacenters: list[str]
    partition: int = 0


def topic_fields(topic: Any) -> tuple[str, int, TopicOptions]:
    return topic.name, topic.topic_id, decode_options(TopicOptions, topic.options)


def subscription_fields(subscription: Any) -> tuple[str, str, SubscriptionOptions, int, dict[str, str]]:
    options = decode_options(SubscriptionOptions, subscription.options)
    owners = {one.name: value for one, value in subscription.ListFields() if one.name.endswith(("_owner", "_editor"))}
    return subscription.topic, subscription.consumer, options, subscription.position, owners
