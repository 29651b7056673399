"""The example in examples/change-data-capture, whose settings the guides quote."""

import os
import sys

import pytest
from cluster import BINARY, Cluster
from guides import EXAMPLE, blocks
from kafka_programs import run


@pytest.mark.parametrize(("guide", "file"), [("kafka-connect.md", "worker.properties"), ("kafka-streams.md", "streams.properties")])
def test_guide_quotes_the_tested_settings(guide, file):
    quoted = blocks(guide, "properties")
    assert quoted and quoted in (EXAMPLE / file).read_text()


def test_rebuilt_cache_equals_the_database(tmp_path):
    for name in ("bin", "example"):
        (tmp_path / name).mkdir()
    (tmp_path / "bin/trunkline").symlink_to(BINARY)
    env = os.environ | {"PATH": f"{tmp_path / 'bin'}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}", "no_proxy": "*"}
    with Cluster(tmp_path) as ports:
        output = run(EXAMPLE / "run", tmp_path / "example", str(ports.base_port), env=env).stdout
    assert "newcomer=" in output and "customer5=" not in output and output.endswith("The rebuilt cache equals the database.\n")
