"""The job in the Flink guide."""

import pytest
from guides import blocks, client_settings, installed, is_committed, java, launch, properties, records
from kafka_api.libraries import Producer
from kafka_api.wire import connect, values
from kafka_programs import Program, run


@pytest.fixture
def cluster(processes):
    cluster = launch(processes, "flink.md")
    with connect(cluster) as broker:
        assert broker.create("logs.all", 2) == broker.create("logs.errors") == "NONE"
    return cluster


def start(cluster, source):
    """Compiles a job, and starts it in sea."""
    classpath = f"{cluster.directory}:{installed('flink')}/*"
    (cluster.directory / "Errors.java").write_text(source)
    run(installed("java") / "javac", "-cp", classpath, cluster.directory / "Errors.java")
    file = properties(cluster, "client", blocks("flink.md", "properties"), *client_settings(cluster, "sea", "flink"))
    return Program(cluster, "job", java("-cp", classpath, "Errors", file))


def test_job_survives_the_loss_of_its_datacenter(cluster):
    job, errors = start(cluster, blocks("flink.md", "java")), set()
    with Producer("librdkafka", cluster.kafka(), cluster.admin(), enable_idempotence=True) as producer:
        for step in range(3):
            lines = [b"ERROR %d %d" % (step, number) for number in range(100)]
            producer.write("logs.all", b"INFO started", *lines, partition=step % 2)
            errors.update(lines)
            if step == 1:
                cluster.kill(*cluster.nodes_in("sea"))
            job.wait_for(lambda: set(values(records(cluster, "logs.errors"))) == errors)
    job.wait_for(lambda: is_committed(cluster, "logs.flink", "logs.all"))


def test_exactly_once_job_keeps_restarting_with_an_authorization_error(cluster):
    job = start(cluster, blocks("flink.md", "java").replace("AT_LEAST_ONCE)", 'EXACTLY_ONCE).setTransactionalIdPrefix("logs.flink")'))
    job.wait_for(lambda: len(job.find(".* switched from state RUNNING to RESTARTING.*")) > 1)
    assert "TransactionalIdAuthorizationException" in job.output()
