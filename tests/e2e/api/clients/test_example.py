"""The examples that need only Python."""

import os
import subprocess
import sys

import pytest
from harness.client import TIMEOUT
from harness.cluster import BINARY, ROOT, Cluster


def run_example(example, tmp_path):
    """Returns the output of a successful run."""
    for name in ("bin", "example"):
        (tmp_path / name).mkdir()
    (tmp_path / "bin/trunkline").symlink_to(BINARY)
    env = os.environ | {"PATH": f"{tmp_path / 'bin'}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}", "no_proxy": "*"}
    with Cluster(tmp_path) as ports:
        command = [ROOT / "examples" / example / "run", tmp_path / "example", str(ports.base_port)]
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=20 * TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.nightly
def test_producer_loses_nothing_with_its_datacenter(tmp_path):
    assert run_example("lost-datacenter", tmp_path).endswith("each number from 1 to 300 once, in order.\n")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_partition_outgrows_the_disks_and_outlives_a_location(tmp_path):
    assert run_example("small-disks", tmp_path).count("has received all 10000 messages, in order.") == 2
