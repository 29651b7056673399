"""The job in the Flink guide."""

from guides import blocks, client_settings, installed, is_committed, java, launch, properties, records
from kafka_api.libraries import Producer
from kafka_api.wire import connect, values
from kafka_programs import Program, run


def test_job_survives_the_loss_of_its_datacenter(processes, tmp_path):
    classpath = f"{tmp_path}:{installed('flink')}/*"
    (tmp_path / "Errors.java").write_text(blocks("flink.md", "java"))
    run(installed("java") / "javac", "-cp", classpath, tmp_path / "Errors.java")
    cluster = launch(processes, "flink.md")
    with connect(cluster) as broker:
        assert broker.create("logs.all", 2) == broker.create("logs.errors") == "NONE"
    file = properties(cluster, "client", blocks("flink.md", "properties"), *client_settings(cluster, "sea", "flink"))
    job, errors = Program(cluster, "job", java("-cp", classpath, "Errors", file)), set()

    with Producer("librdkafka", cluster.kafka(), cluster.admin(), enable_idempotence=True) as producer:
        for step in range(3):
            lines = [b"ERROR %d %d" % (step, number) for number in range(100)]
            producer.write("logs.all", b"INFO started", *lines, partition=step % 2)
            errors.update(lines)
            if step == 1:
                cluster.kill(*cluster.nodes_in("sea"))
            job.wait_for(lambda: set(values(records(cluster, "logs.errors"))) == errors)
    job.wait_for(lambda: is_committed(cluster, "logs.flink", "logs.all"))
