"""A hostile tenant calls every public method at once. Its neighbor's calls must succeed, and its own bytes stay within its quotas.

The methods come from the proto descriptors of both APIs, so a new one fails these tests until `requests` has a row for it.
"""

import base64
import concurrent.futures
import contextlib
import http.client
import threading
import time
import uuid

import grpc
import pytest
from client import MIB, TIMEOUT, ApiError, Client, fails, messages, outcome, payloads, seconds, stays, tokens, wait_until
from cluster import Processes
from credentials import HOUR
from rpcs import BACKUP_CALLS, BY_NAME, PUBLIC_METHODS, google_methods
from trunkline.v1.message_pb2 import ACK_LEVEL_ORDERED

METHODS = {method.name: method for method in (*PUBLIC_METHODS, *google_methods())}
# The server's limits are so low that one test process can reach them.
CALLS_MAX = 48
SETTINGS = f'[clients]\ncalls-max = {CALLS_MAX}\npolls-max = {CALLS_MAX}\nrequest-bytes-max = "32MiB"\nresponse-bytes-max = "32MiB"\n'
# The lowest quotas that still admit work.
BYTES_PER_SECOND = 1024
PRINCIPAL_QUOTA = "--bytes-per-second 1KiB --messages-per-second 1 --streams 1"
PREFIX_QUOTA = "--stored-bytes 1MiB --retention-bytes 1MiB --topics 1 --subscriptions 1"
# The push server and the pop server can each use the free space once, and the last request may exceed it by 5 MiB.
STORED_BYTES_MAX = 2 * MIB + 5 * MIB
# The part of a request or response that no quota counts, such as names and ack tokens.
FRAMING_BYTES = 200

PAYLOAD = bytes(16 << 10)
# An unknown field with the number 1000 and 512 KiB, which makes any request large.
PADDING = b"\xc2\x3e\x80\x80\x20" + bytes(512 << 10)
PROJECT = "projects/trunkline"
OWN_CONNECTION = [("grpc.use_local_subchannel_pool", 1)]


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """A cluster in which only the superuser, "neighbor" and the marker of `change_policy` have no rate quota."""
    with Processes(tmp_path_factory.mktemp("hostile")) as cluster:
        cluster.launch(["nyc"], SETTINGS, secure=True).change_policy(
            "acl grant neighbor push,consume,manage --prefix good",
            *(f"quota set --principal {name} --streams 100" for name in ("neighbor", "marker")),
            f"quota set --default {PRINCIPAL_QUOTA}",
        )
        yield cluster
        cluster.assert_no_panic()


def unique(prefix):
    return f"{prefix}{uuid.uuid4().hex[:10]}"


def requests(name, token=b"", receipt=""):
    """A request for each method, which moves as many bytes as it can. The names are those of `Resources`."""
    topic, wait = {"topic": f"{name}.jobs"}, seconds(20)
    failing, edited = topic | {"consumer": "failing"}, topic | {"consumer": f"@{name}-edited"}
    deliveries = topic | {"consumer": f"@{name}", "tokens": [token]}
    push = topic | {"messages": [{"payload": PAYLOAD}, {"payload": PAYLOAD, "delay": seconds(HOUR)}] * 32}
    labels, long_labels, mask = {"labels": {"a": "x" * 1_900}}, {"labels": {"a": "x" * 16_000}}, {"update_mask": {"paths": ["labels"]}}
    topics, subscriptions = f"{PROJECT}/topics/{name}", f"{PROJECT}/subscriptions/{name}"
    google_topic, subscription = {"topic": f"{topics}.jobs"}, {"subscription": subscriptions}
    ack_ids = subscription | {"ack_ids": [base64.urlsafe_b64encode(token).decode().rstrip("=")]}
    return {
        # No tenant may make these calls.
        **dict.fromkeys(BACKUP_CALLS, {}),
        "PushService/Push": push,
        "PushService/PushStream": push,
        "PushService/GetReceipt": {"receipt": receipt},
        "PopService/Subscribe": topic | {"consumer": "new", "options": labels},
        # These deliveries time out, and become dead letters.
        "PopService/Pop": failing | {"client_id": "x", "max_messages": 1000, "wait": wait, "delivery": {"ack_deadline": seconds(1)}},
        **{f"PopService/{method}": deliveries for method in ("Ack", "Nack", "Release", "ExtendDeadline")},
        "PopService/Consume": {"start": topic, "credit_messages": 1000, "credit_bytes": 64 * MIB},
        "PopService/Read": topic | {"from": 1, "wait": wait},
        "PopService/Fetch": {"topic": f"{name}-large", "message_id": 1},
        "PopService/GetSubscription": edited,
        "PopService/ListSubscriptions": {"with_status": True},
        "PopService/GetHistory": topic,
        "PopService/Seek": edited | {"to": {"earliest": {}}},
        "PopService/UpdateSubscription": edited | {"options": labels} | mask,
        "PopService/DeleteSubscription": topic | {"consumer": "new"},
        "PopService/ListDeadLetters": failing,
        "PopService/RedriveDeadLetters": failing | {"ids": list(range(1, 1001)), "force": True},
        "PopService/ListDelayedMessages": topic,
        "PopService/CancelDelayedMessages": topic | {"delay_ids": [1]},
        "TopicService/CreateTopic": {"topic": f"{name}.new", "options": long_labels},
        "TopicService/GetTopic": topic,
        "TopicService/ListTopics": {"with_stats": True, "consistent": True},
        "TopicService/UpdateTopic": topic | {"options": long_labels} | mask,
        "TopicService/DeleteTopic": {"topic": f"{name}.new"},
        "Publisher/CreateTopic": {"name": f"{topics}.other"} | long_labels,
        "Publisher/GetTopic": google_topic,
        "Publisher/ListTopics": {"project": PROJECT},
        "Publisher/UpdateTopic": {"topic": {"name": f"{topics}.jobs"} | long_labels} | mask,
        "Publisher/DeleteTopic": {"topic": f"{topics}.spare"},
        "Publisher/Publish": google_topic | {"messages": [{"data": PAYLOAD}] * 64},
        "Publisher/ListTopicSubscriptions": google_topic,
        "Publisher/ListTopicSnapshots": google_topic,
        "Subscriber/CreateSubscription": google_topic | {"name": f"{subscriptions}-new"} | labels,
        "Subscriber/GetSubscription": {"subscription": f"{subscriptions}-edited"},
        "Subscriber/ListSubscriptions": {"project": PROJECT},
        "Subscriber/UpdateSubscription": {"subscription": {"name": f"{subscriptions}-edited"} | labels} | mask,
        "Subscriber/DeleteSubscription": {"subscription": f"{subscriptions}-spare"},
        "Subscriber/Pull": subscription | {"max_messages": 1000},
        "Subscriber/StreamingPull": subscription | {"stream_ack_deadline_seconds": 1},
        "Subscriber/Acknowledge": ack_ids,
        "Subscriber/ModifyAckDeadline": ack_ids,
        "Subscriber/Seek": {"subscription": f"{subscriptions}-edited", "time": {"seconds": 1}},
        "Subscriber/ListSnapshots": {"project": PROJECT},
    }


class Resources:
    """The topics and subscriptions of a hostile tenant. They have messages of every kind, about 600 KiB below the prefix."""

    def __init__(self, cluster):
        self.name = name = unique("bad")
        self.prefix, self.admin = f"{name}.", cluster.client(topic=f"{name}.jobs").using(consumer="failing")
        admin = self.admin
        admin.CreateTopic(options={"labels": {"a": "x" * 16_000}})
        admin.CreateTopic(topic=f"{name}.spare")
        admin.subscribe(dead_letter={"topic": f"{name}.dead", "attempts": 1})
        admin.push(*[PAYLOAD] * 4)
        admin.Nack(tokens=tokens(admin.pop(4)))
        wait_until(lambda: not admin.poll() and admin.position() == 4)
        backlog = messages(*[PAYLOAD] * 24, *[{"payload": PAYLOAD, "delay": seconds(HOUR)}] * 4)
        receipt = admin.Push(messages=backlog, ack_level=ACK_LEVEL_ORDERED).results[0].receipt
        for suffix in ("", "-edited", "-spare"):
            admin.using(consumer=f"@{name}{suffix}").subscribe()
        # This topic is outside of the prefix, because it would use up the lowest quota.
        admin.using(topic=f"{name}-large").push_large(bytes(2 * MIB))
        self.requests = requests(name, admin.pop(consumer=f"@{name}")[0].token, receipt)

    def stored_bytes(self):
        """By the statistics of the topics, which do not depend on the quota's own count."""
        stats = self.admin.ListTopics(prefix=self.prefix, with_stats=True).stats.values()
        return sum(one.retained_bytes + one.delayed_bytes for one in stats)

    def names(self):
        topics = {topic.name for topic in self.admin.ListTopics(prefix=self.prefix).topics}
        return topics | {one.consumer for one in self.admin.ListSubscriptions(consumer="").subscriptions}


class Neighbor:
    """A tenant that uses both APIs, and retries nothing."""

    def __init__(self, cluster, credential):
        self.name, self.address, self.credential = unique("good"), cluster.endpoints["nyc"], credential
        cluster.client(topic=f"{self.name}.jobs", credential=credential).using(consumer=f"@{self.name}").subscribe()

    def work(self):
        """Sends and receives a message in each way, on a new connection, and changes metadata. Returns True."""
        client = Client(self.address, f"{self.name}.jobs", self.credential, options=OWN_CONNECTION).using(consumer=f"@{self.name}")
        topic, subscription = f"{PROJECT}/topics/{client.topic}", f"{PROJECT}/subscriptions/{self.name}"
        sent = [unique(self.name).encode() for _ in range(3)]

        def call(name, /, **fields):
            return METHODS[name].call(client.channel, fields)

        with client.channel:
            pushed = call("PushService/Push", topic=client.topic, messages=messages(sent[0]), ack_level=ACK_LEVEL_ORDERED)
            call("PushService/PushStream", topic=client.topic, messages=messages(sent[1]), ack_level=ACK_LEVEL_ORDERED)
            call("Publisher/Publish", topic=topic, messages=[{"data": sent[2]}])
            received = list(client.Pop(wait=seconds(20)).deliveries)
            with client.consume(credit=1) as stream:
                received += stream.take(1)
                client.Ack(tokens=tokens(received))
            [pulled] = call("Subscriber/Pull", subscription=subscription, max_messages=1).received_messages
            call("Subscriber/Acknowledge", subscription=subscription, ack_ids=[pulled.ack_id])
            assert [*payloads(received), pulled.message.data] == sent
            assert payloads(client.Read(from_=pushed.results[0].message_id, wait=seconds(20)).messages)[0] == sent[0]

            client.update_topic(labels={"last": sent[0].decode()})
            assert client.Subscribe(consumer="temporary").created and client.DeleteSubscription(consumer="temporary").deleted
            assert client.topic in [one.name for one in client.ListTopics().topics]
            assert subscription in [one.name for one in call("Subscriber/ListSubscriptions", project=PROJECT).subscriptions]
        return True


def left_open(encoded_requests, finished):
    """Yields the requests of a stream, and ends when the event `finished` is set."""
    yield from encoded_requests
    finished.wait()


class Caller:
    """Calls one method again and again, and records the responses."""

    def __init__(self, method, channel, fields, pause=0.2, padding=b""):
        self.method, self.channel, self.pause = method, channel, pause
        self.request, self.padding = method.request_type(**fields).SerializeToString(), padding
        self.call, self.started, self.responses, self.errors = None, time.monotonic(), [], set()
        # For each response, its size or the size of the data that it confirms, whichever is larger.
        self.transfers = []

    def run(self, stopped):
        while not stopped.is_set():
            request, finished = self.request + self.padding, threading.Event()
            if self.method.has_request_stream:
                self.call = self.channel.stream_stream(self.method.path)(left_open([request], finished), timeout=TIMEOUT)
            else:
                self.call = self.channel.unary_stream(self.method.path)(request, timeout=TIMEOUT)
            try:
                for response in self.call:
                    self.record(response)
            except grpc.RpcError as error:
                self.errors.add(ApiError.from_rpc(error).reason)
            finally:
                finished.set()
            stopped.wait(self.pause)

    def record(self, encoded):
        stored = len(self.request)
        if self.method.name in ("PushService/Push", "PushService/PushStream"):
            results = self.method.response_type.FromString(encoded).results
            stored = len(PAYLOAD) * sum(not getattr(one, "result", one).HasField("error") for one in results)
        self.responses.append(encoded)
        self.transfers.append(max(len(encoded), stored))

    def is_served(self):
        # The ack tokens belong to the superuser.
        return bool(self.responses) or "DELIVERY_EXPIRED" in self.errors

    def excess_bytes(self):
        """The bytes beyond the rate and its burst of one second.

        The call that crosses the limit is served in full, and so is one more while streams wait for the same rate.
        """
        counted = sum(max(0, size - FRAMING_BYTES) for size in sorted(self.transfers)[:-2])
        return max(0, counted - int(BYTES_PER_SECOND * (time.monotonic() - self.started + 1)))


def over_rate(callers):
    return {caller.method.name: excess for caller in callers if (excess := caller.excess_bytes())}


@contextlib.contextmanager
def calling(cluster, credentials, own, foreign=None):
    """Runs a `Caller` for each method in `credentials`, on a connection of its own, and yields them.

    A second caller sends the method's request from `foreign`, with padding.
    """
    callers, stopped = [], threading.Event()
    with contextlib.ExitStack() as stack:
        for name, credential in credentials.items():
            channel = stack.enter_context(credential.channel(cluster.endpoints["nyc"], OWN_CONNECTION))
            callers.append(Caller(METHODS[name], channel, own[name]))
            if foreign:
                callers.append(Caller(METHODS[name], channel, foreign[name], pause=1, padding=PADDING))
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor(len(callers)))
        runs = [pool.submit(caller.run, stopped) for caller in callers]
        try:
            wait_until(lambda: all(caller.call is not None for caller in callers))
            yield callers
        finally:
            stopped.set()
            while concurrent.futures.wait(runs, timeout=0.05).not_done:
                for caller in callers:
                    if caller.call is not None:
                        caller.call.cancel()
        for run in runs:
            run.result()


@contextlib.contextmanager
def hoarding(cluster, credential):
    """Takes all request memory and all calls that the server grants, with requests that never end."""
    address, finished = cluster.endpoints["nyc"], threading.Event()

    def upload(connection):
        headers = {"Authorization": f"Bearer {credential.token}", "Content-Length": str(10 * MIB)}
        with contextlib.suppress(OSError):
            connection.request("POST", f"/v1/{PROJECT}/topics/any:publish", bytes(3 * MIB), headers)

    with contextlib.ExitStack() as stack:
        stack.callback(finished.set)
        connections = [http.client.HTTPSConnection(address, timeout=1, context=credential.ssl_context()) for _ in range(12)]
        with concurrent.futures.ThreadPoolExecutor(len(connections)) as pool:
            list(pool.map(upload, [stack.enter_context(contextlib.closing(one)) for one in connections]))
        channels = [stack.enter_context(credential.channel(address, OWN_CONNECTION)) for _ in range(4)]
        # Each of these methods counts toward another limit.
        paths = [METHODS[name].path for name in ("PushService/Push", "PushService/PushStream", "PopService/Pop", "TopicService/ListTopics")]
        groups = [
            [channel.stream_stream(path)(left_open([], finished), timeout=TIMEOUT) for channel in channels * (CALLS_MAX // len(channels))]
            for path in paths
        ]
        # The first rejection shows that the server grants no further call.
        wait_until(lambda: all(any(call.done() for call in calls) for calls in groups))
        yield


@pytest.fixture(scope="module")
def limited(secured):
    """Resources under the lowest quotas."""
    resources = Resources(secured)
    secured.change_policy(f"quota set --prefix {resources.prefix} {PREFIX_QUOTA}")
    return resources


def test_every_public_method_has_a_request():
    assert requests("any").keys() == METHODS.keys()


# Without a rate quota, no debt stops the calls before they reach the quotas of the prefix.
@pytest.mark.parametrize("permissions, has_rate", [(None, True), ("push", True), ("consume", True), ("manage", True), ("push,consume,manage", False)])
def test_hostile_tenant_hurts_no_neighbor(secured, limited, permissions, has_rate):
    principal, neighbor, names = unique("hostile"), Neighbor(secured, secured.principal("neighbor")), limited.names()
    commands = [f"acl grant {principal} {permissions} --prefix {limited.name}"] if permissions else []
    commands += [] if has_rate else [f"quota set --principal {principal} --bytes-per-second unlimited --messages-per-second unlimited"]
    secured.change_policy(*commands)
    credential = secured.principal(principal)

    with calling(secured, dict.fromkeys(METHODS, credential), limited.requests, requests(neighbor.name)) as callers:
        stays(neighbor.work, 1)
        with hoarding(secured, credential):
            neighbor.work()

    served = {caller.method.name for caller in callers if caller.is_served()}
    assert bool(served) == bool(permissions) and not served & {*BACKUP_CALLS}
    assert not [caller.method.name for caller in callers if any(neighbor.name.encode() in one for one in caller.responses)]
    if has_rate:
        assert not over_rate(callers)
    assert limited.stored_bytes() <= STORED_BYTES_MAX and limited.names() <= names


def test_every_method_counts_its_own_bytes(secured):
    """Each method has its own principal, so that the debt of another method cannot hide one that counts nothing."""
    resources, credentials = Resources(secured), {}
    with secured.admin().channel(secured.admins["nyc"]) as channel:
        for name in METHODS.keys() - BACKUP_CALLS:
            principal, permissions = unique("hostile"), ["PERMISSION_PUSH", "PERMISSION_CONSUME", "PERMISSION_MANAGE"]
            BY_NAME["AccessService/Grant"].call(channel, {"principal": principal, "permissions": permissions, "prefix": resources.name})
            credentials[name] = secured.principal(principal)
    secured.change_policy()

    with calling(secured, credentials, resources.requests) as callers:
        with contextlib.suppress(AssertionError):
            wait_until(lambda: all(caller.is_served() for caller in callers))
        assert not {caller.method.name: caller.errors for caller in callers if not caller.is_served()}
        stays(lambda: not over_rate(callers), 1.5)


def test_checks_fail_without_quotas_and_separate_principals(secured):
    """The control for the tests above. The superuser has no quota, and here it is also the neighbor."""
    resources, admin = Resources(secured), secured.admin()
    names = {"PushService/Push", "PopService/Read", "PopService/Consume", "PopService/Fetch", "Publisher/Publish", "Publisher/UpdateTopic"}
    with calling(secured, dict.fromkeys(names, admin), resources.requests) as callers:
        wait_until(lambda: over_rate(callers).keys() == names and resources.stored_bytes() > STORED_BYTES_MAX)
    resources.admin.DeleteTopic()

    neighbor = Neighbor(secured, admin)
    with hoarding(secured, admin), fails("RESOURCE_EXHAUSTED", "OVERLOADED"):
        neighbor.work()
    # The next test needs the superuser.
    wait_until(lambda: outcome(resources.admin.ListTopics) == "OK")
