"""Client for Trunkline, a geo-distributed PubSub service. Start with `connect`, or `connect_async` for asyncio."""

import pkgutil

from ._client import AsyncClient, Client
from ._connect import connect, connect_async
from ._consumer import AsyncConsumer, Consumer
from ._errors import MaybeStoredError, NotStoredError, PushError, PushResult, TrunklineError
from ._message import AsyncMessage, Message, StoredMessage
from ._options import SubscriptionOptions, TopicOptions, Webhook
from ._partitions import partition_for_key
from ._producer import NewMessage
from ._reading import AsyncTail, Page, Tail
from ._results import (
    CancelResult,
    DeadLetter,
    DelayedMessage,
    PartitionDescription,
    Receipt,
    RedriveResult,
    Subscription,
    SubscriptionDescription,
    Topic,
    TopicDescription,
)
from ._table import AsyncTable, Table

__all__ = [
    "AsyncClient",
    "AsyncConsumer",
    "AsyncMessage",
    "AsyncTable",
    "AsyncTail",
    "CancelResult",
    "Client",
    "Consumer",
    "DeadLetter",
    "DelayedMessage",
    "MaybeStoredError",
    "Message",
    "NewMessage",
    "NotStoredError",
    "Page",
    "PartitionDescription",
    "PushError",
    "PushResult",
    "Receipt",
    "RedriveResult",
    "StoredMessage",
    "Subscription",
    "SubscriptionDescription",
    "SubscriptionOptions",
    "Table",
    "Tail",
    "Topic",
    "TopicDescription",
    "TopicOptions",
    "TrunklineError",
    "Webhook",
    "connect",
    "connect_async",
    "partition_for_key",
]

# Stubs that an application generates from the protos are named `trunkline.v1`. This keeps them importable.
__path__ = pkgutil.extend_path(__path__, __name__)
