"""The binary opens the data directories, configuration files and backups of each feature version in tests/upgrade/fixtures."""

import json
import tarfile
import tomllib

import pytest
from client import payloads, wait_until
from cluster import DATACENTERS
from fixture import BASE_PORT, DIRECTORY, FEATURES, FIXTURES, PREFIXES, FixtureCluster, describe_policy, describe_topic

# Without a fixture, the tests must fail instead of being skipped.
ARCHIVES = sorted(path.name for path in FIXTURES.glob("*.tar.xz")) or ["1.tar.xz"]


@pytest.fixture(params=ARCHIVES)
def expected(request, tmp_path):
    """Unpacks a fixture into `tmp_path`, and returns what its own release has reported about it."""
    with tarfile.open(FIXTURES / request.param) as file:
        # Python 3.11.2, which Debian 12 has, lacks the filters.
        file.extraction_filter = getattr(tarfile, "data_filter", None)
        file.extractall(tmp_path)
    return json.loads((tmp_path / "expected.json").read_text())


def known_fields(actual, expected):
    """Removes the fields that `expected` lacks, because a later release may add some."""
    if isinstance(actual, dict) and isinstance(expected, dict):
        return {key: known_fields(value, expected[key]) for key, value in actual.items() if key in expected}
    if isinstance(actual, list) and isinstance(expected, list) and len(actual) == len(expected):
        return list(map(known_fields, actual, expected))
    return actual


def assert_becomes(describe, expected):
    """Waits for a node that is still catching up, and shows the difference if it does not."""
    try:
        wait_until(lambda: known_fields(describe(), expected) == expected)
    except AssertionError:
        assert known_fields(describe(), expected) == expected


def check_content(cluster, expected):
    assert_becomes(lambda: describe_policy(cluster), expected["policy"])
    for client in cluster.clients():
        for name, topic in expected["topics"].items():
            assert_becomes(lambda: describe_topic(client.using(topic=name)), topic)
    client = cluster.client()
    for prefix in PREFIXES:
        for name in expected["features"]:
            _, check = FEATURES[name]
            check(cluster, client.using(topic=prefix + name))
    cluster.assert_no_panic()


def start_saved(cluster):
    cluster.listen, cluster.flags, cluster.ROLES = {}, {}, cluster.ROLES | {"store3": "message-store"}
    for file in cluster.directory.glob("*.toml"):
        file.write_text(file.read_text().replace(DIRECTORY, str(cluster.directory)))
        cluster.listen[file.stem] = tomllib.loads(file.read_text())["listen"]
    for datacenter in DATACENTERS:
        front = cluster.listen[f"{datacenter}-front"]
        cluster.endpoints[datacenter], cluster.admins[datacenter] = front["clients"], front["admin"]
    cluster.configure_tls()
    cluster.start(*cluster.listen)
    cluster.wait_healthy(*cluster.listen)


def test_data_directories_are_opened(expected, tmp_path):
    with FixtureCluster(tmp_path / "cluster", BASE_PORT) as cluster:
        start_saved(cluster)
        check_content(cluster, expected)
        wait_until(lambda: cluster.leader() == expected["leader"])


@pytest.mark.nightly
def test_backups_are_restored(expected, tmp_path):
    (tmp_path / "new").mkdir()
    with FixtureCluster(tmp_path / "new") as cluster:
        cluster.launch(["nyc"])
        version = cluster.json("upgrade", "status")[0]["active"]
        assert f"{version}.tar.xz" in ARCHIVES, "a new feature version needs a fixture; run tests/upgrade/make-fixture"

        cluster.cli("backup", "restore", "--from", tmp_path / "backups", "--yes", "--force-acls")
        check_content(cluster, expected)
        source = "--from", tmp_path / "encrypted", "--key-file", tmp_path / "backup.key"
        cluster.cli("backup", "restore", *source, "--topic", "encrypted", "--as", "decrypted")
        assert payloads(cluster.client(topic="decrypted").read(1)) == [b"secret"]
