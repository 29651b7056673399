# mypy: disable-error-code="import-not-found, import-untyped"
"""Pushes and consumes through each protocol, with stock libraries: grpcio, aiohttp and librdkafka."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

import aiohttp
import confluent_kafka
import grpc
from google.pubsub_v1 import types
from harness.client import TIMEOUT
from harness.kafka.libraries import Librdkafka
from interfaces.load import BACKLOG, MESSAGES_PER_POP, OUTSTANDING, OUTSTANDING_BYTES, Load
from trunkline.v1 import pop_pb2, push_pb2

# Sends one call or serves one stream, on the connection that it is given.
Work = Callable[[Any], Awaitable[None]]


@contextlib.asynccontextmanager
async def _channels(load: Load) -> AsyncIterator[list[Any]]:
    """Yields the shape's number of gRPC channels, each with an open connection of its own."""
    credential, options = load.cluster.admin(), [("grpc.use_local_subchannel_pool", 1)]
    async with contextlib.AsyncExitStack() as stack:
        channels = []
        for _ in range(load.shape.connections):
            if credential.ca:
                trust = grpc.ssl_channel_credentials(credential.ca.read_bytes())
                token = grpc.access_token_call_credentials(credential.token)
                channel = grpc.aio.secure_channel(load.address, grpc.composite_channel_credentials(trust, token), options)
            else:
                channel = grpc.aio.insecure_channel(load.address, options)
            channels.append(await stack.enter_async_context(channel))
            await asyncio.wait_for(channel.channel_ready(), TIMEOUT)
        yield channels


@contextlib.asynccontextmanager
async def _http_session(load: Load, connections: int) -> AsyncIterator[Any]:
    """Yields a session that has opened this many HTTP/1.1 connections."""
    credential = load.cluster.admin()
    connector = aiohttp.TCPConnector(limit=connections, ssl=credential.ssl_context() if credential.ca else True)
    url = f"{'https' if credential.ca else 'http'}://{load.address}"
    headers = {"Authorization": f"Bearer {credential.token}"} if credential.token else {}
    async with aiohttp.ClientSession(url, connector=connector, headers=headers, raise_for_status=True) as session:

        async def connect() -> None:
            async with session.get(f"/v1/topics/{BACKLOG}") as response:
                await response.read()

        await asyncio.gather(*(connect() for _ in range(connections)))
        yield session


async def _push_in_loops(load: Load, connections: Sequence[Any], push: Work) -> None:
    """Keeps the shape's number of calls in flight until the time is up."""

    async def repeat(connection: Any) -> None:
        while load.seconds_left():
            await push(connection)

    with load.timed():
        await asyncio.gather(*(repeat(connections[number % len(connections)]) for number in range(load.shape.calls_in_flight)))


async def _consume_on_each(load: Load, connections: Sequence[Any], consume: Work) -> None:
    """Runs `consume` on each connection. The first to return, which it does at the end of the backlog, ends the others."""
    with load.timed():
        tasks = [asyncio.ensure_future(consume(connection)) for connection in connections]
        done, _ = await asyncio.wait(tasks, timeout=load.seconds_left(), return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        for task in done:
            task.result()
    await asyncio.gather(*tasks, return_exceptions=True)


def _window(load: Load) -> int:
    """Returns the number of unacknowledged messages that one of the shape's connections may have."""
    return max(OUTSTANDING // load.shape.connections, 10)


def _in_calls(tokens: list[Any]) -> list[list[Any]]:
    return [tokens[first : first + MESSAGES_PER_POP] for first in range(0, len(tokens), MESSAGES_PER_POP)]


async def push_grpc(load: Load) -> None:
    async def push(method: Any) -> None:
        results = push_pb2.PushResponse.FromString(await method(request, timeout=TIMEOUT)).results
        errors = [result.error for result in results if result.HasField("error")]
        assert not errors, errors[0]
        load.count += len(results)

    with load.new_topic() as topic:
        request = push_pb2.PushRequest(topic=topic, messages=load.shape.messages()).SerializeToString()
        async with _channels(load) as channels:
            await _push_in_loops(load, [channel.unary_unary("/trunkline.v1.PushService/Push") for channel in channels], push)


async def consume_grpc(load: Load) -> None:
    """Acknowledges and returns credit on the stream."""
    start = {"topic": BACKLOG, "consumer": load.new_subscription()}
    message_bytes = load.shape.payload_bytes + sum(len(name + value) for name, value in load.shape.headers().items())

    async def consume(channel: Any) -> None:
        encode, decode = pop_pb2.ConsumeRequest.SerializeToString, pop_pb2.ConsumeResponse.FromString
        call = channel.stream_stream("/trunkline.v1.PopService/Consume", encode, decode)()
        own = start | {"client_id": load.new_name()}
        await call.write(pop_pb2.ConsumeRequest(start=own, credit_messages=_window(load), credit_bytes=OUTSTANDING_BYTES))
        while not load.has_consumed_all():
            response = await call.read()
            assert not response.errors, response.errors[0]
            for acks in _in_calls([delivery.token for delivery in response.deliveries]):
                await call.write(pop_pb2.ConsumeRequest(acks=acks, credit_messages=len(acks), credit_bytes=len(acks) * message_bytes))
            load.count += len(response.acked)

    async with _channels(load) as channels:
        await _consume_on_each(load, channels, consume)


async def push_http(load: Load) -> None:
    """Sends a single message as a raw body, and several as JSON."""
    payloads, headers = load.shape.payloads(), load.shape.headers()
    query = [("attribute", f"{name}={value}") for name, value in headers.items()]
    batch = json.dumps({"messages": [{"payload": payload.decode(), "attributes": headers} for payload in payloads]}).encode()

    async def push_one(session: Any) -> None:
        async with session.post(f"/v1/topics/{topic}/messages", params=query, data=payloads[0]) as response:
            await response.read()
        load.count += 1

    async def push_batch(session: Any) -> None:
        async with session.post(f"/v1/topics/{topic}", data=batch) as response:
            results = (await response.json())["results"]
        errors = [result["error"] for result in results if "error" in result]
        assert not errors, errors[0]
        load.count += len(results)

    with load.new_topic() as topic:
        async with _http_session(load, load.shape.calls_in_flight) as session:
            await _push_in_loops(load, [session], push_one if len(payloads) == 1 else push_batch)


async def consume_http(load: Load) -> None:
    """Each pop acknowledges the previous one of its connection. Together, they hold as many messages as a stream."""
    path = f"/v1/topics/{BACKLOG}/subscriptions/{load.new_subscription()}/pop"
    per_pop = min(_window(load), MESSAGES_PER_POP)
    connections = load.shape.connections * _window(load) // per_pop

    async def consume(session: Any) -> None:
        tokens: list[str] = []
        while not load.has_consumed_all():
            query = {"maxMessages": per_pop, "wait": "0s" if tokens else "1s"}
            async with session.post(path, params=query, json={"ackTokens": tokens}) as response:
                deliveries = (await response.json())["deliveries"]
            load.count += len(tokens)
            tokens = [delivery["token"] for delivery in deliveries]

    async with _http_session(load, connections) as session:
        await _consume_on_each(load, [session] * connections, consume)


def _google_call(channel: Any, method: str, request: bytes) -> Any:
    return channel.unary_unary(f"/google.pubsub.v1.{method}")(request, timeout=TIMEOUT)


async def push_google(load: Load) -> None:
    async def push(channel: Any) -> None:
        response = await _google_call(channel, "Publisher/Publish", request)
        load.count += len(types.PublishResponse.pb().FromString(response).message_ids)

    with load.new_topic() as topic:
        messages = [{"data": payload, "attributes": load.shape.headers()} for payload in load.shape.payloads()]
        request = types.PublishRequest.pb()(topic=f"projects/trunkline/topics/{topic}", messages=messages).SerializeToString()
        async with _channels(load) as channels:
            await _push_in_loops(load, channels, push)


async def consume_google(load: Load) -> None:
    """Makes the calls of Google's Python library: it extends the ack deadlines of each response, and acknowledges with unary calls."""
    name = {"subscription": f"projects/trunkline/subscriptions/{load.new_subscription('@')}"}
    limits = {"max_outstanding_messages": _window(load), "max_outstanding_bytes": OUTSTANDING_BYTES}
    first = types.StreamingPullRequest.pb()(stream_ack_deadline_seconds=60, **limits, **name)

    async def acknowledge(channel: Any, ack_ids: list[str]) -> None:
        await _google_call(channel, "Subscriber/Acknowledge", types.AcknowledgeRequest.pb()(ack_ids=ack_ids, **name).SerializeToString())
        load.count += len(ack_ids)

    async def consume(channel: Any) -> None:
        call = channel.stream_stream("/google.pubsub.v1.Subscriber/StreamingPull")()
        await call.write(first.SerializeToString())
        while not load.has_consumed_all():
            ack_ids = [one.ack_id for one in types.StreamingPullResponse.pb().FromString(await call.read()).received_messages]
            extension = types.ModifyAckDeadlineRequest.pb()(ack_ids=ack_ids, ack_deadline_seconds=60, **name)
            await _google_call(channel, "Subscriber/ModifyAckDeadline", extension.SerializeToString())
            await asyncio.gather(*(acknowledge(channel, part) for part in _in_calls(ack_ids)))

    async with _channels(load) as channels:
        await _consume_on_each(load, channels, consume)


def _kafka_settings(load: Load, **settings: object) -> Any:
    return Librdkafka(load.cluster.kafka(), load.cluster.admin(), None, settings | {"socket_nagle_disable": True}).settings


async def push_kafka(load: Load) -> None:
    shape = load.shape
    payloads, headers = shape.payloads(), list(shape.headers().items())
    in_flight = shape.messages_per_call * shape.calls_in_flight
    producer = confluent_kafka.Producer(_kafka_settings(load, acks="all", batch_num_messages=shape.messages_per_call))

    def count(error: object, _message: object) -> None:
        assert not error, error
        load.count += 1

    with load.new_topic() as topic:
        producer.list_topics(topic, TIMEOUT)
        with load.timed():
            sent = 0
            while load.seconds_left():
                for payload in payloads:
                    producer.produce(topic, payload, headers=headers, on_delivery=count)
                sent += len(payloads)
                while sent - load.count >= in_flight:
                    producer.poll(TIMEOUT)
            assert producer.flush(TIMEOUT) == 0
    producer.close()


async def consume_kafka(load: Load) -> None:
    # By default, librdkafka pauses for a second whenever its queue is full.
    consumer = confluent_kafka.Consumer(_kafka_settings(load, group_id=load.new_name(), fetch_queue_backoff_ms=5))
    consumer.committed([confluent_kafka.TopicPartition(BACKLOG, 0)], TIMEOUT)
    consumer.list_topics(BACKLOG, TIMEOUT)
    with load.timed():
        consumer.assign([confluent_kafka.TopicPartition(BACKLOG, 0, 0)])
        while load.seconds_left() and not load.has_consumed_all():
            records = consumer.consume(min(MESSAGES_PER_POP, load.shape.backlog - load.count), TIMEOUT)
            assert not any(record.error() for record in records)
            load.count += len(records)
        consumer.commit(asynchronous=False)
    consumer.close()
