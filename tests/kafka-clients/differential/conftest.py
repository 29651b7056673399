import subprocess

import pytest
from client import wait_until
from cluster import ROOT, reserve_ports
from kafka_api.wire import Connection, connect
from pair import Pair

KAFKA = ROOT / "tests/kafka-clients/apache-kafka"
# With one partition for offsets, one loaded consumer group means that all are. Empty consumer groups must not expire during a test.
SETTINGS = ["offsets.topic.num.partitions=1", "offsets.retention.check.interval.ms=86400000"]


@pytest.fixture(scope="session")
def reference_broker(tmp_path_factory):
    """The address of one Apache Kafka broker."""
    directory = tmp_path_factory.mktemp("apache-kafka")
    with reserve_ports() as lock:
        port = lock.getsockname()[1] + 1
        try:
            subprocess.run([KAFKA, "start", directory, str(port), "1", *SETTINGS], check=True)
            with Connection(address := f"127.0.0.1:{port}") as kafka:
                wait_until(lambda: kafka.FindCoordinator(key="g").error_code == kafka.group("g", version=5).error_code == "NONE")
            yield address
        finally:
            subprocess.run([KAFKA, "stop", directory], check=True)


@pytest.fixture
def pair(reference_broker, shared, topic):
    with connect(shared), Pair(reference_broker, shared.kafka(), topic) as both:
        yield both


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem):
    """Fails a test whose `pair` has found differences, also if they have made it raise an error."""
    try:
        return (yield)
    finally:
        if (both := pyfuncitem.funcargs.get("pair")) and both.problems:
            pytest.fail("\n".join(both.problems), pytrace=False)
