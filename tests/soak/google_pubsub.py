"""Compares the server's CPU time per message in the Google Cloud Pub/Sub API and in the native API. See docs/benchmarks/README.md."""

import itertools
import queue
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from client import TIMEOUT
from google.pubsub_v1 import types
from harness import Stores, argument_parser, log, new_cluster, payload, report, table
from trunkline.v1 import pop_pb2
from trunkline.v1.message_pb2 import AckLevel

SIZE = 1000
CALLS_IN_FLIGHT = 32
# The defaults of Google's Python client.
OUTSTANDING, ACKS_PER_CALL = 1000, 100
NUMBERS = itertools.count()


def payloads(count):
    return [payload(0, number, SIZE) for number in range(count)]


class Native:
    """A new topic and a subscription, used through the native API."""

    def __init__(self, client, level):
        self.client, self.level = client.using(topic=f"topic-{next(NUMBERS)}"), AckLevel.Value(f"ACK_LEVEL_{level.upper()}")
        self.client.subscribe()

    def publisher(self, batch):
        """Returns a function that publishes one batch."""
        push = self.client.method("Push")[0]
        request = self.client.request("Push", messages=[{"payload": one} for one in payloads(batch)], ack_level=self.level)

        def publish():
            assert not any(result.HasField("error") for result in push(request, timeout=TIMEOUT).results)

        return publish

    def receive(self, count):
        """Acknowledges and returns credit on the stream."""
        requests = queue.SimpleQueue()
        requests.put(pop_pb2.ConsumeRequest(start=self.client.defaults, credit_messages=OUTSTANDING, credit_bytes=100 << 20))
        call = self.client.method("Consume")[0](iter(requests.get, None))
        while count > 0:
            response = next(call)
            for acks in in_calls([delivery.token for delivery in response.deliveries]):
                requests.put(pop_pb2.ConsumeRequest(acks=acks, credit_messages=len(acks), credit_bytes=len(acks) * SIZE))
            count -= len(response.acked)
        call.cancel()
        requests.put(None)


class Google:
    """The same through the Google API, with the calls that Google's Python client makes."""

    def __init__(self, client, level):
        self.channel, name = client.channel, f"topic-{next(NUMBERS)}"
        self.topic, self.subscription = (f"projects/trunkline/{kind}/{name}" for kind in ("topics", "subscriptions"))
        self.call("Publisher/CreateTopic", types.Topic.pb()(name=self.topic, labels={"trunkline-ack-level": level}))
        self.call("Subscriber/CreateSubscription", types.Subscription.pb()(name=self.subscription, topic=self.topic))

    def call(self, method, request):
        self.channel.unary_unary(f"/google.pubsub.v1.{method}")(request.SerializeToString(), timeout=TIMEOUT)

    def publisher(self, batch):
        request = types.PublishRequest.pb()(topic=self.topic, messages=[{"data": one} for one in payloads(batch)])
        return lambda: self.call("Publisher/Publish", request)

    def receive(self, count):
        """Extends the ack deadlines of each response, and then acknowledges with unary calls."""
        requests, name = queue.SimpleQueue(), {"subscription": self.subscription}
        first = types.StreamingPullRequest.pb()(stream_ack_deadline_seconds=60, max_outstanding_messages=OUTSTANDING, max_outstanding_bytes=100 << 20, **name)
        requests.put(first.SerializeToString())
        call = self.channel.stream_stream("/google.pubsub.v1.Subscriber/StreamingPull")(iter(requests.get, None))
        while count > 0:
            ack_ids = [one.ack_id for one in types.StreamingPullResponse.pb().FromString(next(call)).received_messages]
            self.call("Subscriber/ModifyAckDeadline", types.ModifyAckDeadlineRequest.pb()(ack_ids=ack_ids, ack_deadline_seconds=60, **name))
            for acks in in_calls(ack_ids):
                self.call("Subscriber/Acknowledge", types.AcknowledgeRequest.pb()(ack_ids=acks, **name))
            count -= len(ack_ids)
        call.cancel()
        requests.put(None)


def in_calls(acks):
    return [acks[first : first + ACKS_PER_CALL] for first in range(0, len(acks), ACKS_PER_CALL)]


def publish(api, count, batch):
    call = api.publisher(batch)
    with ThreadPoolExecutor(CALLS_IN_FLIGHT) as pool:
        list(pool.map(lambda _: call(), range(count // batch)))


class Meter:
    """Measures the CPU time of the whole cluster and of the called push and pop server, beyond that of an idle cluster."""

    def __init__(self, cluster):
        self.cluster, self.idle = cluster, [0, 0]
        self.idle = [seconds / 6 for seconds in self.measure(time.sleep, 5)]

    def measure(self, work, *arguments):
        def read():
            return sum(map(self.cluster.cpu_seconds, self.cluster.processes)), self.cluster.cpu_seconds("nyc-front")

        began, before = time.monotonic(), read()
        work(*arguments)
        # Replication and commits continue after the last response.
        time.sleep(1)
        took = time.monotonic() - began
        return [after - start - idle * took for after, start, idle in zip(read(), before, self.idle)]


def run(cluster, rounds, messages):
    """Returns the seconds per message, by case, API and round."""
    client, results = cluster.launch().client("nyc"), {}
    meter = Meter(cluster)

    def measure(count, work, *arguments):
        return [seconds / count for seconds in meter.measure(work, *arguments)]

    def record(case, kind, costs):
        results.setdefault(case, {}).setdefault(kind, []).append(costs)

    for number in range(rounds):
        log(f"round {number + 1} of {rounds}")
        for level, batch, count in [("ordered", 100, messages), ("local", 100, messages), ("ordered", 1, messages // 100), ("local", 1, messages // 40)]:
            for kind in [Native, Google][:: -1 if number % 2 else 1]:
                api = kind(client, level)
                published = measure(count, publish, api, count, batch)
                record(f"publish at `{level}`, {batch} per call", kind, published)
                if batch > 1:
                    streamed = measure(count, api.receive, count)
                    record("stream and acknowledge", kind, streamed)
                    record(f"publish at `{level}`, 100 per call, then stream", kind, list(map(sum, zip(published, streamed))))
    return results


def main():
    parser = argument_parser(__doc__, "bench-google-pubsub")
    parser.add_argument("--rounds", type=int, default=5, help="the number of times that each case runs with each API")
    parser.add_argument("--messages", type=int, default=200_000, help="the number of messages in a case with batches")
    arguments, rows = parser.parse_args(), []
    with new_cluster(Stores, arguments.output) as cluster:
        for case, by_api in run(cluster, arguments.rounds, arguments.messages).items():
            (native, native_front), (google, google_front) = (map(statistics.median, zip(*by_api[kind])) for kind in (Native, Google))
            rows.append([case, f"{native * 1e6:.1f} µs", f"{google * 1e6:.1f} µs", f"{google / native:.2f}", f"{google_front / native_front:.2f}"])
        header = ["case", "native API", "Google API", "ratio", "ratio in the push and pop server alone"]
        report(cluster, "make bench-google-pubsub", [table(header, sorted(rows))], save=False)


if __name__ == "__main__":
    main()
