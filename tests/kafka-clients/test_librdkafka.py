"""Runs the tests of librdkafka's own suite that need a broker, against Apache Kafka and against Trunkline."""

import contextlib
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kafka_programs import HERE, apache_kafka, run

# The tests that may pass only on Kafka, by number.
UNSUPPORTED = {
    "0055": "transactions",
    "0061": "transactions",
    "0081": "ACLs, SCRAM, DescribeCluster and broker settings",
    "0098": "transactions",
    "0103": "transactions",
    "0129": "transactions",
    "0137": "transactions",
}
# The suite expects automatically created topics to have this many partitions.
PARTITIONS = 4


def passed_tests(suite, address, directory):
    """Returns the names of the tests that pass. Each number gets its own process and log, because a failure can abort it."""
    directory.mkdir()
    (directory / "test.conf").write_text(f"bootstrap.servers={address}\n")
    env = os.environ | {"RDKAFKA_TEST_CONF": str(directory / "test.conf"), "LD_LIBRARY_PATH": "../src:../src-cpp"}

    def passed(number):
        log = directory / f"{number}.log"
        with open(log, "w") as output, contextlib.suppress(subprocess.TimeoutExpired):
            command = ["./test-runner", "-L", "-Q", "-p1", "-V", "3.9.0"]
            subprocess.run(command, cwd=suite, env=env | {"TESTS": number}, stdout=output, stderr=output, timeout=900)
        return re.findall(rf"({number}_\w+) +\| +PASSED", log.read_text(errors="replace"))

    with ThreadPoolExecutor(3) as pool:
        return {name for names in pool.map(passed, sorted({path.name[:4] for path in suite.glob("0???-*.c*")})) for name in names}


@pytest.mark.timeout(4 * 3600)
def test_librdkafka_suite(processes, tmp_path, monkeypatch, capsys):
    suite = Path(run(HERE / "librdkafka").stdout.strip(), "tests")
    with apache_kafka(tmp_path / "kafka", 3, f"num.partitions={PARTITIONS}") as address:
        theirs = passed_tests(suite, address, tmp_path / "on-kafka")
    monkeypatch.setenv("TRUNKLINE_KAFKA__DEFAULT_PARTITIONS", str(PARTITIONS))
    ours = passed_tests(suite, processes.launch(kafka=True).kafka(), tmp_path / "on-trunkline")
    with capsys.disabled():
        print(f"\nlibrdkafka's suite: {len(theirs)} tests pass on Kafka, and {len(ours)} on Trunkline. Only on Kafka: {sorted(theirs - ours)}")
    assert len(theirs) > 50, f"the suite does not work; see {tmp_path}"
    assert not sorted(name for name in theirs - ours if name[:4] not in UNSUPPORTED), f"see {tmp_path}"
