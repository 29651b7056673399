"""Kafka's client libraries, while their datacenter fails and returns.

Each program takes `bootstrap.servers`, a topic and a consumer group. With TRUNKLINE_CA and TRUNKLINE_TOKEN, it uses TLS and
SASL PLAIN. It produces each line of its input as a key and value, and consumes the topic from its start. When the input
ends, it commits and exits. It reports these events, one per line:

    produced PARTITION OFFSET VALUE, received PARTITION OFFSET VALUE
"""

import functools
import shutil
import time

import pytest
from client import wait_until
from cluster import DATACENTERS, Dev, Processes
from kafka_api.wire import port_for
from kafka_programs import APACHE_KAFKA, HERE, PATIENCE, Program, Tools, run

TOPIC, GROUP, PARTITIONS = "orders", "billing", 3
FAILOVER_SECONDS = 15
# These producers are idempotent by default. The others can store a retried record twice.
IDEMPOTENT = ("java", "franz-go")


@pytest.fixture(scope="session")
def command(tmp_path_factory):
    """Returns the command of a library's program, which is built on first use."""

    @functools.cache
    def build(name, *command):
        directory = shutil.copytree(HERE / name, tmp_path_factory.mktemp(name) / name)
        run(*command, cwd=directory)
        return directory

    def of(library):
        if library == "java":
            jars = run(APACHE_KAFKA, "classpath").stdout.strip()
            return ["java", "-cp", f"{build('java', 'javac', '-cp', jars, 'Client.java')}:{jars}", "Client"]
        if library == "kafkajs":
            return ["node", build("node", "npm", "ci", "--silent", "--ignore-scripts") / "client.mjs"]
        return [HERE / "kcat-client"] if library == "kcat" else [build("go", "go", "build", "-o", "client", ".") / "client", library]

    return of


class Application(Program):
    def __init__(self, cluster, name, command, datacenter, *settings):
        # KafkaJS reconnects only to its bootstrap addresses once it has lost all connections.
        brokers = DATACENTERS if name == "kafkajs" else [datacenter]
        addresses = ",".join(port_for(cluster, broker, datacenter) for broker in brokers)
        super().__init__(cluster, name, [*command, addresses, TOPIC, GROUP, *settings])
        self.sent = []

    def records(self, event):
        return [(int(partition), int(offset), value) for partition, offset, value in self.find(rf"{event} (\d+) (\d+) (\S+)")]

    def send(self, count):
        for _ in range(count):
            self.sent.append(f"m{len(self.sent)}")
            print(self.sent[-1], file=self.process.stdin, flush=True)

    def wait_for_all(self):
        """Waits until every line has been acknowledged, and received at the offset that the producer was told."""
        self.wait_for(lambda: len(produced := self.records("produced")) == len(self.sent) and {*produced} <= {*self.records("received")})


class Killed(Processes):
    def begin(self, secure):
        self.launch(secure=secure, kafka=True)

    def lose(self, datacenter):
        self.kill(*self.nodes_in(datacenter))

    def recover(self, datacenter):
        self.restart(*self.nodes_in(datacenter))


class CutOff(Dev):
    """Clients still reach a datacenter that is cut off."""

    def begin(self, secure):
        self.launch("real", *["--secure"] * secure)

    def lose(self, datacenter):
        self.cli("cut", datacenter)

    def recover(self, datacenter):
        self.cli("heal", datacenter)


@pytest.fixture(params=[Killed, CutOff])
def cluster(request, tmp_path):
    with request.param(tmp_path) as cluster:
        yield cluster
        cluster.assert_no_panic()


@pytest.mark.parametrize("secure", [False, True], ids=["plaintext", "secured"])
@pytest.mark.parametrize("library", ["java", "franz-go", "sarama", "kafkajs", "kcat"])
def test_client_survives_the_loss_of_its_datacenter(command, cluster, library, secure):
    start = command(library)
    cluster.begin(secure)
    nyc, sea = (Tools(cluster.kafka(datacenter), cluster) for datacenter in ("nyc", "sea"))
    sea.create(TOPIC, PARTITIONS)
    program = Application(cluster, library, start, "sea")
    program.send(10)
    program.wait_for_all()

    program.send(3)
    lost = time.monotonic()
    cluster.lose("sea")
    program.send(3)
    program.wait_for_all()
    assert time.monotonic() - lost < FAILOVER_SECONDS, program.output()

    cluster.recover("sea")
    # The ID of a broker is the position of its datacenter. The other brokers now send the client back.
    wait_until(lambda: sea("TopicCommand", f"--describe --topic {TOPIC}").count("Leader: 2") == PARTITIONS, PATIENCE)
    program.send(10)
    program.wait_for_all()

    ends = {partition: end for partition, end in nyc.offsets(TOPIC).items() if end}
    readers = {partition: cluster.client("nyc", TOPIC).using(partition=partition) for partition in ends}
    stored = {(number, one.message_id - 1, one.message.payload.decode()) for number, end in ends.items() for one in readers[number].read(end)}
    program.wait_for(lambda: {*program.records("received")} == stored)
    if library in IDEMPOTENT:
        assert stored == {*program.records("produced")}
        assert all(program.sent.index(a[2]) < program.sent.index(b[2]) for a in stored for b in stored if a[0] == b[0] and a[1] < b[1])
    program.finish()
    assert ends.items() <= nyc.committed(GROUP).items()


def test_static_member_moves_to_another_datacenter_without_a_rebalance(command, dev):
    java, nyc = command("java"), Tools(dev.kafka("nyc"))
    nyc.create(TOPIC, 2)
    other = Application(dev, "other", java, "mci")
    static = Application(dev, "static", java, "nyc", "group.instance.id=one")
    static.wait_for(lambda: static.find(r"assigned (\d+)")[-1:] == other.find(r"assigned (\d+)")[-1:] == ["1"])
    assignments = other.find(r"assigned (\d+)")
    static.finish()
    assert " one " in nyc.groups(f"--describe --group {GROUP} --members")

    moved = Application(dev, "moved", java, "sea", "group.instance.id=one")
    moved.send(20)
    moved.wait_for(lambda: moved.records("received") and len(moved.records("received") + other.records("received")) == 20)
    assert moved.find(r"assigned (\d+)") == ["1"]
    assert other.find(r"assigned (\d+)") == assignments
