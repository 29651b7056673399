"""The public calls. `_Calls` implements each as a coroutine, and `Client` runs the same code in the calling thread."""

from __future__ import annotations

import contextlib
import inspect
import re
import threading
import uuid
import weakref
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import Any, Generic, Literal

from typing_extensions import Unpack

from ._batch import Compression
from ._buffer import Buffer
from ._connection import Connection
from ._consumer import AsyncConsumer, Consumer, Receiver
from ._download import Downloader
from ._errors import PushResult, reporting_progress
from ._message import AsyncMessage, M, Message, OnExpired, StoredMessage, content_of, fields_of
from ._options import (
    SubscriptionOptions,
    TopicOptions,
    encode_options,
    path_of,
    update_paths,
)
from ._popping import Popper, Subscriber
from ._process import PerProcess
from ._producer import AckLevel, Headers, NewMessage, Payload, Producer
from ._proto import Position, Seconds, decode, encode, get_field, to_count, to_seconds
from ._reading import AsyncTail, Page, Reader, Tail, TailT
from ._resend import Resender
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
    subscription_fields,
    topic_fields,
)
from ._table import AsyncTable, OnChange, Table, to_key
from ._waiting import T, blocking

REDRIVE_IDS_MAX = 1_000
CANCEL_IDS_MAX = 100
KEY_SHARDS_MAX = 1_024
ID_MAX = (1 << 64) - 1


class _Session:
    """The state of a client in one process. A forked child must not use its parent's connections or producer ID."""

    def __init__(self, connection: Connection) -> None:
        self.connection, self.resender, self.popper = connection, Resender(connection, self), Popper()
        self.producer = Producer(connection, self.resender)
        self.lock = threading.Lock()
        # The background thread of a receiver keeps it alive until it is closed.
        self.receivers: weakref.WeakSet[Receiver[Any]] = weakref.WeakSet()


class _State(Generic[M, TailT]):
    """The part that `Client` and `AsyncClient` have in common.

    The methods of `_Calls` run with either as `self`. They can use this class, but cannot call each other.
    """

    _message_class: type[M]
    _tail_class: type[TailT]

    def __init__(self, open_connection: Callable[[], Connection]) -> None:
        self._sessions = PerProcess(lambda: _Session(open_connection()))
        self._downloader = Downloader(lambda: self._session.connection)

    @property
    def _session(self) -> _Session:
        return self._sessions.get()

    async def _call(self, method: str, /, **fields: Any) -> Any:
        return await self._session.connection.call(method, **fields)

    def _subscriber(self, topic: str, consumer: str) -> Subscriber:
        _check_name("topic", topic)
        _check_name("consumer", consumer)
        return Subscriber(topic, consumer, lambda: self._session.connection, self._downloader)

    def _reader(self, topic: str) -> Reader:
        return Reader(topic, lambda: self._session.connection, self._downloader)

    def _receiver(
        self,
        topic: str,
        consumer: str,
        max_messages: int,
        max_bytes: int,
        one_per_key: bool,
        shard: tuple[int, int] | None,
        on_expired: OnExpired | None,
    ) -> Receiver[M]:
        limits = to_count("max_messages", max_messages, 100_000), to_count("max_bytes", max_bytes, 1 << 30)
        buffer = Buffer(*limits, bool(one_per_key))
        subscriber, session = self._subscriber(topic, consumer), self._session
        with session.lock:
            receiver = Receiver(subscriber, self._message_class, buffer, _key_shard(shard), _callback(on_expired))
            session.receivers.add(receiver)
        return receiver


class _Calls(_State[M, TailT]):
    async def close(self) -> None:
        """Closes the client's consumers, which commits their acks, and then its connections.

        Before that, it waits up to the client's timeout until the messages that were pushed at "local" have IDs. It
        does not wait if the client has one endpoint, or can reach only datacenters that are cut off. Unlike `flush`, it
        only logs a warning if IDs are missing. A process that exits without this call waits in the same way.
        """
        session = self._session
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(session.connection.close)
            stack.push_async_callback(session.resender.close)
            with session.lock:
                for receiver in session.receivers:
                    stack.push_async_callback(receiver.close)

    async def push(
        self,
        topic: str,
        payload: Payload | None,
        *,
        key: str | bytes | None = None,
        partition: int | None = None,
        attributes: Mapping[str, str] | None = None,
        headers: Headers | None = None,
        timestamp: datetime | None = None,
        ack_level: AckLevel | None = None,
        ttl: Seconds | None = None,
        delay: Seconds | None = None,
        deliver_at: datetime | None = None,
        producer_id: str | uuid.UUID | bytes = b"",
        sequence: int = 0,
        require_topic: bool = False,
        compression: Compression | None = None,
    ) -> PushResult:
        """Pushes a message, and waits until it has reached `ack_level`. Retries do not create duplicates.

        The client keeps a message that is acknowledged at "local" until it has its ID, and resends it if its datacenter
        fails. The client's later pushes do not overtake it. See `flush`.

        Args:
            payload: Up to 100,000,000 bytes. Text is encoded as UTF-8. Consumers can tell None from an empty payload.
            key: Messages with the same key are delivered in ID order, and processed one at a time. "" means no key, and
                b"" is an empty key, which orders nothing either.
            partition: By default the key chooses it; see `partition_for_key`. With a `producer_id`, it must be set if
                the topic has several, and each partition has its own sequence numbers.
            headers: Pairs of a name and a value. Unlike in `attributes`, their order is kept, names can repeat, and
                values can be binary or None.
            timestamp: Any time from 1970 on, which is stored in milliseconds. It has no effect on order or retention.
            ack_level: Defaults to the level of the topic, which is "local", or "ordered" if the topic is compacted.
            ttl: The time after which subscriptions skip the message.
            delay: The time before the message is delivered. `deliver_at` gives a point in time instead.
            producer_id: A name of up to 16 bytes, a UUID, or exactly 16 bytes, as in `trunkline push --producer`. Set
                it and `sequence` (from 1) to also deduplicate repeated calls of `push`.
            require_topic: Fails instead of creating a missing topic.
            compression: See `push_batch`.

        Raises:
            NotStoredError: The message will never be delivered.
            MaybeStoredError: The message may still be delivered. That is also so if the call is cancelled.
        """
        message = NewMessage(
            payload,
            key=key,
            partition=partition,
            attributes=attributes,
            headers=headers,
            timestamp=timestamp,
            ttl=ttl,
            delay=delay,
            deliver_at=deliver_at,
            producer_id=producer_id,
            sequence=sequence,
        )
        [result] = await self._session.producer.push(topic, [message], ack_level, require_topic, compression)
        return result

    async def push_batch(
        self,
        topic: str,
        messages: Iterable[NewMessage | Payload],
        *,
        ack_level: AckLevel | None = None,
        require_topic: bool = False,
        compression: Compression | None = None,
    ) -> list[PushResult]:
        """Pushes any number of messages in order, and returns their results. See `push`.

        A batch is not atomic. It is sent in requests of up to 1,000 messages and 3 MiB, and ends at the first one that
        fails. The messages of a request and partition that are neither delayed nor duplicates get consecutive IDs. If
        only some of them have to be retried, they come after the others.

        Args:
            compression: Compresses the messages of each request together, if they have the same TTL, no delay, and no
                producer ID or one with consecutive sequence numbers. It needs the extra `trunkline[compression]`, and
                one request after another for each partition.

        Raises:
            NotStoredError: None of the messages will ever be delivered.
            MaybeStoredError: Some may be delivered. The error's `results` has the outcome of each.
        """
        if isinstance(messages, str | bytes | bytearray | memoryview | Mapping):
            raise TypeError(f"messages must be a list of payloads or of NewMessage, not {type(messages).__name__}")
        batch = [_new_message(message) for message in messages]
        return await self._session.producer.push(topic, batch, ack_level, require_topic, compression)

    async def flush(self, timeout: Seconds | None = None) -> None:
        """Waits until every message that was acknowledged so far has its ID, and so survives the loss of a datacenter.

        Args:
            timeout: Defaults to the timeout of the client.

        Raises:
            TrunklineError: With the code DEADLINE_EXCEEDED if messages still have no IDs; the client goes on keeping
                them. With ABORTED if, since the last flush, it has given up messages that it could not resend.
        """
        session = self._session
        await session.resender.flush(session.connection.timeout if timeout is None else to_seconds("timeout", timeout))

    async def get_receipt(self, receipt: str) -> Receipt:
        """Returns the current state of the message that has this `PushResult.receipt`."""
        response = await self._call("GetReceipt", receipt=receipt)
        state = get_field(response, "state")
        return Receipt(state, response.message_id or None, list(response.datacenters), response.partition)

    async def subscribe(
        self, topic: str, consumer: str, *, require_topic: bool = False, **options: Unpack[SubscriptionOptions]
    ) -> Subscription:
        """Creates a subscription, or returns the existing one. `help(trunkline.SubscriptionOptions)` lists the options.

        Only the options that you pass are compared with those of an existing subscription. If one differs, the call
        fails with the reason "OPTIONS_DIFFER"; change it with `update_subscription`.

        Args:
            consumer: The name of the subscription. Clients that use the same name share its messages.
            require_topic: Fails instead of creating a missing topic.
        """
        stated = {name: value for name, value in options.items() if value is not None}
        response = await self._call(
            "Subscribe",
            topic=topic,
            consumer=consumer,
            options=encode_options(SubscriptionOptions, {**options, "ack_mode": "explicit", **stated}),
            require_topic=require_topic,
            compare_mask={"paths": map(path_of, stated)},
        )
        self._session.popper.record_ack_mode(response.subscription, is_stated="ack_mode" in stated)
        return Subscription(*subscription_fields(response.subscription))

    async def pop(
        self,
        topic: str,
        consumer: str,
        *,
        wait: Seconds = 10,
        ack: bool = False,
        shard: tuple[int, int] | None = None,
        on_expired: OnExpired | None = None,
    ) -> M | None:
        """Returns the next message, or None if there is none within `wait`.

        The message stays reserved until its ack deadline, also if you pop again. Only `extend` moves that deadline, so
        use `consume` for jobs that may take longer or wait in a queue.

        Args:
            ack: Acknowledges the message before returning it. A crash, or cancelling the call, can then lose it.
            shard: See `consume`.
            on_expired: See `consume`.
        """
        subscriber, seconds = self._subscriber(topic, consumer), to_seconds("wait", wait)
        popper = self._session.popper
        return await popper.pop(subscriber, self._message_class, seconds, ack, _key_shard(shard), _callback(on_expired))

    async def read(
        self,
        topic: str,
        start: Position = "earliest",
        *,
        partition: int | None = None,
        max_messages: int = 1_000,
        wait: Seconds = 0,
        topic_id: int | None = None,
    ) -> Page:
        """Returns the messages of one partition from `start` on, in ID order, without a subscription.

        Args:
            start: "earliest", "latest", a message ID or a time.
            partition: Must be set if the topic has several.
            max_messages: At most 1,000. A page can be shorter because of its size.
            wait: The time to wait for the first message.
            topic_id: The `topic_id` of an earlier page. The call fails with NOT_FOUND if the topic has since been
                deleted and created again.
        """
        count, seconds = to_count("max_messages", max_messages, 1_000), to_seconds("wait", wait)
        return await self._reader(topic).read(partition, start, count, seconds, topic_id)

    async def tail(
        self,
        topic: str,
        start: Position = "latest",
        *,
        partition: int | None = None,
        follow: bool = True,
        on_expired: OnExpired | None = None,
    ) -> TailT:
        """Returns an iterator over the messages from `start` on, without a subscription. Each partition is in ID order.

        It neither skips nor repeats a message when it moves to another datacenter.

        Args:
            start: "earliest", "latest" (the end of the topic during this call), a message ID or a time.
            partition: Defaults to all, including those that are added later. Several partitions are checked for new
                messages four times per second. A message ID needs a partition if the topic has several.
            follow: Waits for new messages, and retries for as long as necessary. If False, the iteration ends after
                the message that is the newest during this call; see `newest_id`.
            on_expired: Called with the IDs of messages that retention has removed, as in `consume`.
        """
        return await self._reader(topic).tail(self._tail_class, partition, start, follow, _callback(on_expired))

    async def get_key(
        self, topic: str, key: str | bytes, *, partition: int | None = None, consistent: bool = False
    ) -> StoredMessage | None:
        """Returns the newest message of a key in a compacted topic, or None if it is absent, deleted or past its TTL.

        Args:
            partition: Defaults to all, so the producer's partitioner does not matter.
            consistent: Reflects every push that was acknowledged before, in any datacenter. That needs a quorum.
        """
        response = await self._call("GetKey", topic=topic, key=to_key(key), partition=partition, consistent=consistent)
        if not response.HasField("message"):
            return None
        return StoredMessage(**fields_of(response.message, await self._downloader.payload(topic, response.message)))

    async def newest_id(self, topic: str, *, partition: int | None = None) -> int:
        """Returns the highest message ID that can be read in the client's datacenter, or 0 if there has been none.

        The client leaves a datacenter that is cut off. If it cannot, it logs a warning, and the ID may be out of date.
        `partition` must be set if the topic has several.
        """
        return await self._reader(topic).newest_id(partition)

    async def seek(self, topic: str, consumer: str, to: Position, *, partition: int | None = None) -> Subscription:
        """Makes a subscription continue at "earliest", "latest", a message ID or a time. Its deliveries end.

        All partitions move, unless `partition` names one. A message ID needs it if the topic has several.
        """
        names = {"topic": topic, "consumer": consumer}
        response = await self._call("Seek", to=to, partition=partition, seek_id=uuid.uuid4().hex, **names)
        with self._session.lock:
            for receiver in self._session.receivers:
                if (receiver.subscriber.topic, receiver.subscriber.consumer) == (topic, consumer):
                    receiver.release_buffered()
        return Subscription(*subscription_fields(response.subscription))

    async def list_topics(self, prefix: str = "", *, consistent: bool = False) -> list[str]:
        """Returns the sorted names of the topics that start with `prefix`.

        With `consistent`, the list reflects all earlier changes, also those in other datacenters. That needs a quorum.
        """
        pages = self._session.connection.pages("ListTopics", prefix=prefix, consistent=consistent)
        return [topic.name async for page in pages for topic in page.topics]

    async def create_topic(self, topic: str, **options: Unpack[TopicOptions]) -> Topic:
        """Creates a topic, or returns the existing one. `help(trunkline.TopicOptions)` lists the options.

        Only the options that you pass are compared with those of an existing topic. If one differs, the call fails with
        the reason "OPTIONS_DIFFER"; change it with `update_topic`.
        """
        encoded = encode_options(TopicOptions, options)
        return Topic(*topic_fields((await self._call("CreateTopic", topic=topic, options=encoded)).topic))

    async def describe_topic(self, topic: str) -> TopicDescription:
        """Returns a topic's options, its range of message IDs, and its size and rates."""
        response = await self._call("GetTopic", topic=topic)
        stats = get_field(response, "stats")
        parts = [PartitionDescription(p.earliest, p.watermark, get_field(p, "stats")) for p in response.partitions]
        return TopicDescription(*topic_fields(response.topic), response.earliest, response.watermark, stats, parts)

    async def update_topic(
        self, topic: str, *, confirm_moved_keys: bool = False, **options: Unpack[TopicOptions]
    ) -> Topic:
        """Changes the options that you pass. None resets an option to its default, except for `partitions`.

        Of a mapping such as `labels`, only the given entries change, and the value None removes one.

        Args:
            confirm_moved_keys: Allows adding partitions to a compacted topic. A key that moves leaves its old value
                behind, until it is deleted by a tombstone that names no partition.
        """
        encoded, paths = encode_options(TopicOptions, options, is_update=True), update_paths(options)
        fields = {"options": encoded, "update_mask": {"paths": paths}, "confirm_moved_keys": confirm_moved_keys}
        response = await self._call("UpdateTopic", topic=topic, **fields)
        return Topic(*topic_fields(response.topic))

    async def delete_topic(self, topic: str) -> None:
        """Deletes a topic with its messages and subscriptions, if it exists."""
        await self._call("DeleteTopic", topic=topic)

    async def list_subscriptions(self, topic: str = "", consumer: str = "") -> list[Subscription]:
        """Returns the subscriptions, sorted by topic and consumer name. An empty argument matches all names."""
        pages = self._session.connection.pages("ListSubscriptions", topic=topic, consumer=consumer)
        return [Subscription(*subscription_fields(one)) async for page in pages for one in page.subscriptions]

    async def describe_subscription(self, topic: str, consumer: str) -> SubscriptionDescription:
        """Returns a subscription's options, position, lag and clients, and the cause if it is stalled."""
        response = await self._call("GetSubscription", topic=topic, consumer=consumer)
        return SubscriptionDescription(*subscription_fields(response.subscription), decode(response.status))

    async def update_subscription(
        self,
        topic: str,
        consumer: str,
        *,
        filter_from: Position | None = None,
        take_ownership: bool = False,
        **options: Unpack[SubscriptionOptions],
    ) -> Subscription:
        """Changes the options that you pass. None resets an option to the server's default.

        Of `labels` and `webhook`, only the given entries change, and the value None removes one. `start` and
        `key_delivery` cannot be changed. Use `seek` to move the subscription.

        Args:
            filter_from: The first message to which a new `filter` applies. Defaults to "latest".
            take_ownership: Makes you the owner of the webhook and the dead-letter policy. This resumes them after a
                revocation, so check their destinations first.
        """
        response = await self._call(
            "UpdateSubscription",
            topic=topic,
            consumer=consumer,
            options=encode_options(SubscriptionOptions, options, is_update=True),
            update_mask={"paths": [] if take_ownership and not options else update_paths(options)},
            filter_from=filter_from,
            take_ownership=take_ownership,
        )
        if "ack_mode" in options:
            self._session.popper.record_ack_mode(response.subscription, is_stated=options["ack_mode"] is not None)
        return Subscription(*subscription_fields(response.subscription))

    async def delete_subscription(self, topic: str, consumer: str) -> None:
        """Deletes a subscription, if it exists."""
        await self._call("DeleteSubscription", topic=topic, consumer=consumer)

    async def list_dead_letters(
        self, topic: str, consumer: str, *, limit: int | None = None, dead_letter_topic: str | None = None
    ) -> list[DeadLetter]:
        """Returns the dead letters of a subscription, oldest first, including those that have been redriven.

        Args:
            limit: The maximum number to return. Defaults to all.
            dead_letter_topic: Needed only if the subscription's dead-letter topic has since been changed or removed.
        """
        letters = []
        fields = {"topic": topic, "consumer": consumer, "dead_letter_topic": dead_letter_topic}
        for page, letter in await self._session.connection.items("ListDeadLetters", "dead_letters", limit, **fields):
            payload = await self._downloader.payload(page.dead_letter_topic, letter.message)
            own = ("original_id", "original_partition", "attempts", "reason", "error", "redriven", "unverified")
            letters.append(DeadLetter(**fields_of(letter.message, payload) | {n: getattr(letter, n) for n in own}))
        return letters

    async def redrive_dead_letters(
        self,
        topic: str,
        consumer: str,
        ids: Iterable[int] | Literal["all"],
        *,
        force: bool = False,
        dead_letter_topic: str | None = None,
    ) -> RedriveResult:
        """Returns dead letters to their subscription, as new messages. Each is redriven only once.

        Args:
            ids: The `id` of each dead letter, or "all".
            force: Also redrives unverified dead letters.
            dead_letter_topic: See `list_dead_letters`.
        """
        fields = {"topic": topic, "consumer": consumer, "dead_letter_topic": dead_letter_topic}
        if ids == "all":
            pages = self._session.connection.pages("ListDeadLetters", **fields)
            ids = [letter.message.message_id async for page in pages for letter in page.dead_letters]
        result, remaining = RedriveResult([], [], [], []), _ids("ids", ids)
        while remaining:
            part = remaining[:REDRIVE_IDS_MAX]
            with reporting_progress("redriven", len(result.redriven)):
                response = await self._call("RedriveDeadLetters", ids=part, force=force, **fields)
            remaining[:REDRIVE_IDS_MAX] = response.remaining
            for outcome, found in vars(result).items():
                found.extend(getattr(response, outcome))
        return result

    async def list_delayed(self, topic: str, *, limit: int | None = None) -> list[DelayedMessage]:
        """Returns the first `limit` delayed messages that are not due yet, by partition in push order. Defaults to all.

        A message is listed once its push has reached the ack level "ordered".
        """
        items = await self._session.connection.items("ListDelayedMessages", "messages", limit, topic=topic)
        delayed = []
        for page, one in items:
            received = one.message
            payload = None if page.content_hidden or received.HasField("large") else received.message.payload
            content = content_of(received.message, payload)
            delayed.append(DelayedMessage(one.delay_id, get_field(received, "due_time"), **content))
        return delayed

    async def cancel_delayed(self, topic: str, delay_ids: Iterable[int] | Literal["all"]) -> CancelResult:
        """Cancels the delayed messages with these delay IDs, or "all". A cancelled message is never delivered."""
        if delay_ids == "all":
            responses = [await self._call("CancelDelayedMessages", topic=topic, all=True)]
        else:
            ids, responses = _ids("delay_ids", delay_ids), []
            for first in range(0, len(ids), CANCEL_IDS_MAX):
                part = ids[first : first + CANCEL_IDS_MAX]
                with reporting_progress("cancelled", sum(response.cancelled for response in responses)):
                    responses.append(await self._call("CancelDelayedMessages", topic=topic, delay_ids=part))
        not_waiting = [delay_id for response in responses for delay_id in response.not_waiting]
        return CancelResult(sum(response.cancelled for response in responses), not_waiting)


class AsyncClient(_Calls[AsyncMessage, AsyncTail]):
    """A client for asyncio. Create it with `connect_async`, and share it between tasks.

    It has the methods of `Client`. Await all of them except `consume` and `table`.
    """

    _message_class, _tail_class = AsyncMessage, AsyncTail

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def consume(
        self,
        topic: str,
        consumer: str,
        *,
        max_messages: int = 100,
        max_bytes: int = 16 << 20,
        one_per_key: bool = True,
        shard: tuple[int, int] | None = None,
        on_expired: OnExpired | None = None,
    ) -> AsyncConsumer:
        """Streams the messages of a subscription. See `Client.consume`."""
        return AsyncConsumer(self._receiver(topic, consumer, max_messages, max_bytes, one_per_key, shard, on_expired))

    def table(self, topic: str, *, on_change: OnChange | None = None) -> AsyncTable:
        """Loads a compacted topic into memory, and follows it. See `Client.table`. `on_change` runs in the loop."""
        return AsyncTable(topic, self._session.connection, self._downloader, _callback(on_change, "on_change"))


class Client(_State[Message, Tail]):
    """A client of all datacenters. Create it with `connect`, and share it between threads and forked processes.

    Calls retry and fail over until the client's timeout, and then raise `TrunklineError`. An argument of the wrong type
    or form raises TypeError or ValueError. Durations are seconds or a `timedelta`, and times are a `datetime` with a
    time zone.
    """

    _message_class, _tail_class = Message, Tail

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def consume(
        self,
        topic: str,
        consumer: str,
        *,
        max_messages: int = 100,
        max_bytes: int = 16 << 20,
        one_per_key: bool = True,
        shard: tuple[int, int] | None = None,
        on_expired: OnExpired | None = None,
    ) -> Consumer:
        """Streams the messages of a subscription, and extends their ack deadlines until they are acked or nacked.

        Args:
            max_messages: The limit on unacknowledged messages, including buffered ones. At most 100,000. In the ack
                mode "immediate", buffered messages are lost when the consumer is closed.
            max_bytes: The limit on their size, at most 1 GiB. One message can exceed it. Payloads above 1 MiB do not
                count, because the iterator downloads each only when it reaches the message.
            one_per_key: Returns a message only after the previous one with its key is acknowledged. Set it to False to
                hold several, for example to acknowledge them together. A nacked one then comes again after later ones.
            shard: `(index, count)` selects one of `count` fixed subsets of the keys. Each needs a running client.
            on_expired: Called with the IDs of messages that expired before delivery, and with their `partition` if it
                has a parameter of that name. By default, they are logged.
        """
        return Consumer(self._receiver(topic, consumer, max_messages, max_bytes, one_per_key, shard, on_expired))

    def table(self, topic: str, *, on_change: OnChange | None = None) -> Table:
        """Loads the current value of each key in a compacted topic into memory, and follows the topic until closed.

        Args:
            on_change: Called with each key and its new value, or None after a deletion, also while the table loads. It
                runs in the table's thread. An exception stops the table.
        """
        return Table(topic, self._session.connection, self._downloader, _callback(on_change, "on_change"))

    close = blocking(AsyncClient.close)
    push = blocking(AsyncClient.push)
    push_batch = blocking(AsyncClient.push_batch)
    flush = blocking(AsyncClient.flush)
    get_receipt = blocking(AsyncClient.get_receipt)
    subscribe = blocking(AsyncClient.subscribe)
    pop = blocking(_Calls[Message, Tail].pop)
    read = blocking(AsyncClient.read)
    tail = blocking(_Calls[Message, Tail].tail)
    get_key = blocking(AsyncClient.get_key)
    newest_id = blocking(AsyncClient.newest_id)
    seek = blocking(AsyncClient.seek)
    list_topics = blocking(AsyncClient.list_topics)
    create_topic = blocking(AsyncClient.create_topic)
    describe_topic = blocking(AsyncClient.describe_topic)
    update_topic = blocking(AsyncClient.update_topic)
    delete_topic = blocking(AsyncClient.delete_topic)
    list_subscriptions = blocking(AsyncClient.list_subscriptions)
    describe_subscription = blocking(AsyncClient.describe_subscription)
    update_subscription = blocking(AsyncClient.update_subscription)
    delete_subscription = blocking(AsyncClient.delete_subscription)
    list_dead_letters = blocking(AsyncClient.list_dead_letters)
    redrive_dead_letters = blocking(AsyncClient.redrive_dead_letters)
    list_delayed = blocking(AsyncClient.list_delayed)
    cancel_delayed = blocking(AsyncClient.cancel_delayed)


def _new_message(message: NewMessage | Payload | None) -> NewMessage:
    # A stray None in a list is more likely a mistake than a message.
    if message is None:
        raise TypeError("payload must be bytes or str; for a message without one, use NewMessage(None)")
    return message if isinstance(message, NewMessage) else NewMessage(message)


def _check_name(argument: str, name: object) -> None:
    if not isinstance(name, str):
        raise TypeError(f"{argument} must be a str, not {type(name).__name__}")
    if len(name) > 255 or not re.fullmatch(r"[A-Za-z0-9._-]+", name.removeprefix("@" * (argument == "consumer"))):
        raise ValueError(f"{argument} must have 1 to 255 letters, digits, '.', '_' or '-', not {name[:300]!r}")


def _callback(function: Callable[..., T] | None, argument: str = "on_expired") -> Callable[..., T] | None:
    if function is not None and (not callable(function) or inspect.iscoroutinefunction(function)):
        raise TypeError(f"{argument} must be a plain function, not {function!r}")
    return function


def _key_shard(shard: tuple[int, int] | None) -> Any:
    if shard is None:
        return None
    if not isinstance(shard, tuple | list) or len(shard) != 2:
        raise TypeError(f"shard must be a pair, (index, count), not {shard!r}")
    count = to_count("shard count", shard[1], KEY_SHARDS_MAX)
    return encode("KeyShard", index=to_count("shard index", shard[0], count - 1, 0), count=count)


def _ids(argument: str, ids: object) -> list[int]:
    if isinstance(ids, str | bytes) or not isinstance(ids, Iterable):
        raise TypeError(f'{argument} must be a list of IDs or "all", not {ids!r}')
    return sorted({to_count(argument, one, ID_MAX) for one in ids})
