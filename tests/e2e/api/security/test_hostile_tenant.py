"""A hostile tenant calls every public method at once. Its neighbor's calls must succeed, and its own bytes stay within its quotas.

The methods come from the proto descriptors of both gRPC APIs, so a new one fails these tests until `requests` has a row for it.
The same holds for the operations of the OpenAPI document and `http_requests`.
"""

import base64
import concurrent.futures
import contextlib
import http.client
import socket
import threading
import time
import uuid

import grpc
import pytest
from harness.client import MIB, TIMEOUT, ApiError, Client, fails, messages, outcome, payloads, seconds, stays, tokens, wait_until
from harness.cluster import Processes
from harness.credentials import HOUR
from rpcs import BACKUP_CALLS, BY_NAME, PER_PARTITION, PUBLIC_METHODS, commit_offset, consumer_group_requests, google_methods, log_requests
from rpcs import transaction_requests
from trunkline.v1.message_pb2 import ACK_LEVEL_ORDERED
from harness.web import Web

pytestmark = pytest.mark.usefixtures("heavy")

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
        "PopService/GetKey": {"topic": f"{name}-table", "key": b"k"},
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
        "TopicService/TrimPartition": topic | {"below": 1},
        **log_requests(f"{name}.jobs"),
        **transaction_requests(f"{name}.readers", f"{name}.jobs"),
        **consumer_group_requests(f"{name}.readers", f"{name}.jobs"),
        "ConsumerGroupService/DeleteConsumerGroup": {"consumer_group": f"{name}.spare"},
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
        "Subscriber/ModifyPushConfig": {"subscription": f"{subscriptions}-edited", "push_config": {}},
        "Subscriber/Seek": {"subscription": f"{subscriptions}-edited", "time": {"seconds": 1}},
        "Subscriber/ListSnapshots": {"project": PROJECT},
        "SchemaService/ListSchemas": {"parent": PROJECT},
        "IAMPolicy/TestIamPermissions": {"resource": f"{topics}.jobs", "permissions": ["pubsub.topics.get"]},
    }


def http_requests(name, token=b"", receipt=""):
    """The method, the URL and the body for each operation of the HTTP API, like `requests`."""
    topic = f"/v1/topics/{name}.jobs"
    failing, edited, own = (f"{topic}/subscriptions/{consumer}" for consumer in ("failing", f"@{name}-edited", f"@{name}"))
    labels, long_labels = {"labels": {"a": "x" * 1_900}}, {"labels": {"a": "x" * 16_000}}
    deliveries = {"tokens": [base64.b64encode(token).decode()]}
    return {
        "listTopics": ("GET", "/v1/topics?withStats=true&consistent=true"),
        "createTopic": ("PUT", f"/v1/topics/{name}.new", long_labels),
        "getTopic": ("GET", topic),
        "updateTopic": ("PATCH", topic, long_labels),
        "deleteTopic": ("DELETE", f"/v1/topics/{name}.new"),
        "push": ("POST", f"{topic}/messages", PAYLOAD),
        "pushBatch": ("POST", topic, {"messages": [{"payloadBase64": base64.b64encode(PAYLOAD).decode()}]}),
        "getReceipt": ("GET", f"/v1/receipts/{receipt or 'none'}"),
        "read": ("GET", f"{topic}/messages?from=1&wait=20s"),
        "download": ("GET", f"/v1/topics/{name}-large/messages/1"),
        "getKey": ("GET", f"/v1/topics/{name}-table/value?key=k"),
        "streamEvents": ("GET", f"{topic}/events?from=1"),
        "createTicket": ("POST", f"{topic}/tickets"),
        "listDelayedMessages": ("GET", f"{topic}/delayed"),
        "cancelDelayedMessages": ("POST", f"{topic}/delayed/cancel", {"delayIds": [1]}),
        "listSubscriptions": ("GET", "/v1/subscriptions?withStatus=true"),
        "listTopicSubscriptions": ("GET", f"{topic}/subscriptions?withStatus=true"),
        "subscribe": ("PUT", f"{topic}/subscriptions/new", labels),
        "getSubscription": ("GET", edited),
        "updateSubscription": ("PATCH", edited, labels),
        "deleteSubscription": ("DELETE", f"{topic}/subscriptions/new"),
        "pop": ("POST", f"{failing}/pop?maxMessages=1000&wait=20s", {"delivery": {"ackDeadline": "1s"}}),
        **{operation: ("POST", f"{own}/{operation}", deliveries) for operation in ("ack", "nack", "release")},
        "extendDeadline": ("POST", f"{own}/extend", deliveries),
        "seek": ("POST", f"{edited}/seek", {"to": {"earliest": {}}}),
        "listDeadLetters": ("GET", f"{failing}/dead-letters"),
        "redriveDeadLetters": ("POST", f"{failing}/redrive", {"ids": list(range(1, 1001)), "force": True}),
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
        for suffix in ("readers", "spare"):
            commit_offset(admin, f"{name}.{suffix}", f"{name}.jobs")
        # This topic is outside of the prefix, because it would use up the lowest quota.
        admin.using(topic=f"{name}-large").push_large(bytes(2 * MIB))
        admin.CreateTopic(topic=f"{name}-table", options={"cleanup_policy": "CLEANUP_POLICY_COMPACT"})
        admin.Push(topic=f"{name}-table", messages=[{"key": "k", "payload": PAYLOAD}])
        token = admin.pop(consumer=f"@{name}")[0].token
        self.requests, self.http_requests = requests(name, token, receipt), http_requests(name, token, receipt)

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
        web = Web(self.address, client.topic, self.credential)
        assert web.call("GET", f"messages/{pushed.results[0].message_id}").body == sent[0]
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
        if self.method.name in PER_PARTITION:
            [result] = self.method.response_type.FromString(encoded).results
            if result.HasField("error"):
                self.errors.add(ApiError(result.error).reason)
                return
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


class HttpCaller:
    """Makes one request of the HTTP API again and again, and records the bodies of the responses."""

    def __init__(self, web, request):
        self.web, self.request, self.socket, self.bodies = web, request, None, []

    def run(self, stopped):
        while not stopped.is_set():
            with contextlib.closing(self.web.connect()) as connection, contextlib.suppress(OSError, http.client.HTTPException):
                connection.connect()
                self.socket = connection.sock
                while not stopped.is_set():
                    response = self.web.send(connection, *self.request)
                    if response.status == 200:
                        self.bodies.append(body := bytearray())
                        while data := response.read1():
                            body += data
                    response.read()
                    stopped.wait(0.5)

    def cancel(self):
        with contextlib.suppress(OSError, AttributeError):
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)


@contextlib.contextmanager
def calling_http(cluster, credential, *requests):
    """Runs an `HttpCaller` for each request, and yields them."""
    web, stopped = Web(cluster.endpoints["nyc"], credential=credential), threading.Event()
    callers = [HttpCaller(web, request) for request in requests]
    with concurrent.futures.ThreadPoolExecutor(len(callers)) as pool:
        runs = [pool.submit(caller.run, stopped) for caller in callers]
        try:
            wait_until(lambda: all(caller.socket for caller in callers))
            yield callers
        finally:
            stopped.set()
            while concurrent.futures.wait(runs, timeout=0.05).not_done:
                for caller in callers:
                    caller.cancel()
    for run in runs:
        run.result()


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

    def upload(connection, path):
        headers = {"Authorization": f"Bearer {credential.token}", "Content-Length": str(10 * MIB)}
        with contextlib.suppress(OSError):
            connection.request("POST", path, bytes(3 * MIB), headers)

    with contextlib.ExitStack() as stack:
        stack.callback(finished.set)
        connections = [http.client.HTTPSConnection(address, timeout=1, context=credential.ssl_context()) for _ in range(24)]
        with concurrent.futures.ThreadPoolExecutor(len(connections)) as pool:
            urls = [f"/v1/{PROJECT}/topics/any:publish"] * 12 + ["/v1/topics/any/subscriptions/any/ack"] * 12
            list(pool.map(upload, [stack.enter_context(contextlib.closing(one)) for one in connections], urls))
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


def test_every_public_method_has_a_request(secured):
    assert requests("any").keys() == METHODS.keys()
    paths = Web(secured.endpoints["nyc"], credential=secured.admin()).ok("GET", "/openapi.json")["paths"]
    assert http_requests("any").keys() == {operation["operationId"] for path in paths.values() for operation in path.values()}


# Without a rate quota, no debt stops the calls before they reach the quotas of the prefix.
@pytest.mark.parametrize(
    "permissions, has_rate",
    [(None, True), ("push,consume,manage", False), *(pytest.param(one, True, marks=pytest.mark.slow) for one in ("push", "consume", "manage"))],
)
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


@pytest.mark.parametrize("has_rate", [True, False])
def test_hostile_tenant_hurts_no_neighbor_in_http(secured, limited, has_rate):
    principal, neighbor, names = unique("hostile"), Neighbor(secured, secured.principal("neighbor")), limited.names()
    commands = [] if has_rate else [f"quota set --principal {principal} --bytes-per-second unlimited --messages-per-second unlimited"]
    secured.change_policy(f"acl grant {principal} push,consume,manage --prefix {limited.name}", *commands)
    upload = ("POST", f"/v1/topics/{limited.name}.jobs/messages", bytes(MIB + 1))
    own, foreign = limited.http_requests, http_requests(neighbor.name)

    with calling_http(secured, secured.principal(principal), *own.values(), upload, *foreign.values()) as callers:
        stays(neighbor.work, 1)

    served = [(caller.request[1], body) for caller in callers for body in caller.bodies]
    assert served and not [url for url, body in served if neighbor.name.encode() in body]
    # As in gRPC, a listing omits what the caller may not see, instead of failing.
    assert {url for url, _ in served if neighbor.name in url} <= {foreign["listTopicSubscriptions"][1]}
    if has_rate:
        # The payload has 2 MiB, and its first chunk is a debt of four minutes.
        assert sum(len(body) for url, body in served if url == own["download"][1]) < MIB
    assert limited.stored_bytes() <= STORED_BYTES_MAX and limited.names() <= names


def test_every_method_counts_its_own_bytes(secured):
    """Each method has its own principal, so that the debt of another method cannot hide one that counts nothing."""
    resources, credentials = Resources(secured), {}
    with secured.admin().channel(secured.admins["nyc"]) as channel:
        for name in METHODS.keys() - BACKUP_CALLS:
            principal, permissions = unique("hostile"), [f"PERMISSION_{one}" for one in ("PUSH", "CONSUME", "MANAGE", "GROUP", "TRANSACTION")]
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
