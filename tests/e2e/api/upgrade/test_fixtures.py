"""The binary opens the data directories, configuration files, backups and exports of each feature version in tests/e2e/upgrade/fixtures."""

import json
import re
import tarfile
import tomllib

import pytest
from harness.archive import archive_flags, archive_status
from harness.client import TIMEOUT, payloads, wait_until
from harness.cluster import DATACENTERS, ROOT
from fixture import BASE_PORT, DIRECTORY, EXPORTED, FEATURES, FIXTURES, LATE_FEATURES, PREFIXES, FixtureCluster, describe_policy, describe_topic

# Without a fixture, the tests must fail instead of being skipped.
ARCHIVES = sorted(path.name for path in FIXTURES.glob("*.tar.xz")) or ["1.tar.xz"]

nightly = pytest.mark.nightly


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


def without_markers(policy):
    """Removes the grants that `change_policy` adds."""
    return policy | {"acl": [grant for grant in policy["acl"] if grant["principal"] != "marker"]}


def check_descriptions(cluster, expected):
    """Changes nothing, so it can be repeated."""
    assert_becomes(lambda: without_markers(describe_policy(cluster)), without_markers(expected["policy"]))
    for client in cluster.clients():
        for name, topic in expected["topics"].items():
            assert_becomes(lambda: describe_topic(client.using(topic=name)), topic)


def check_features(cluster, expected):
    client = cluster.client()
    for prefix in expected.get("prefixes", PREFIXES):
        for name in expected["features"]:
            _, check = (FEATURES | LATE_FEATURES)[name]
            check(cluster, client.using(topic=prefix + name))
    cluster.assert_no_panic()


def check_content(cluster, expected):
    check_descriptions(cluster, expected)
    check_features(cluster, expected)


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


def finalize(cluster):
    wait_until(lambda: not cluster.json("upgrade", "status")[0].get("obstacles"))
    cluster.cli("upgrade", "finalize", "--yes")
    for name in cluster.listen:
        wait_until(lambda: cluster.metric(name, "feature_version") == cluster.metric(name, "feature_version_supported"))


def archive_everything(cluster):
    """Turns archiving on. A fixture's messages are old enough."""
    stores, location = [name for name in cluster.listen if "store" in name], cluster.directory / "archive"
    for store in stores:
        cluster.flags[store] += [f"--set=archive.key-file={cluster.certs.path}/message-store/archive.key"]
        cluster.flags[store] += archive_flags()
    cluster.restart(*stores)
    location.mkdir()
    wait_until(lambda: cluster.cli("archive", "set", location, check=False).returncode == 0)
    wait_until(lambda: int((status := archive_status(cluster))["objects"]) > 10 and status["backlogBytes"] == "0", 2 * TIMEOUT)


STEPS = {"finalize": finalize, "archive": archive_everything, "restart": FixtureCluster.restart_with_snapshots}


def upgrades():
    """The gate opens each fixture, and takes the fullest one through a whole upgrade."""
    for archive in ARCHIVES:
        for steps in [], ["restart"], ["finalize"], ["finalize", "restart"], ["finalize", "archive"]:
            is_in_gate = not steps or (archive, steps) == ("1-full.tar.xz", ["finalize", "restart"])
            yield pytest.param(archive, steps, id="-".join([archive, *steps]), marks=[] if is_in_gate else nightly)


@pytest.mark.parametrize(("expected", "steps"), list(upgrades()), indirect=["expected"])
def test_data_directories_are_opened(expected, tmp_path, heavy, steps):
    with FixtureCluster(tmp_path / "cluster", tmp_path, BASE_PORT) as cluster:
        start_saved(cluster)
        for step in steps:
            STEPS[step](cluster)
        check_content(cluster, expected)
        wait_until(lambda: cluster.leader() == expected["leader"])


@pytest.mark.parametrize("expected", [name for name in ARCHIVES if name != "1.tar.xz"], indirect=True)
def test_exports_are_imported(expected, tmp_path, shared, topic):
    """The first fixture has no exports."""
    for name in EXPORTED:
        client = shared.client(topic=f"{topic}-{name}")
        shared.cli("import", client.topic, "--from", tmp_path / f"exports/{name}.jsonl")
        saved = expected["backup"]["topics"][name] | {"subscriptions": []}
        assert_becomes(lambda: describe_topic(client), saved)


@nightly
def test_backups_are_restored(expected, tmp_path):
    (tmp_path / "new").mkdir()
    with FixtureCluster(tmp_path / "new", tmp_path) as cluster:
        cluster.launch(["nyc"])
        cluster.cli("backup", "restore", "--from", cluster.backups, "--yes", "--force-acls")
        cluster.is_restored = True
        check_content(cluster, expected.get("backup", expected))
        source = "--from", tmp_path / "encrypted", "--key-file", tmp_path / "backup.key"
        cluster.cli("backup", "restore", *source, "--topic", "encrypted", "--as", "decrypted")
        assert payloads(cluster.client(topic="decrypted").read(1)) == [b"secret"]


@nightly
def test_released_feature_version_has_a_fixture(shared):
    """The formats of a version can change until its release, so it needs none before."""
    version = json.loads(shared.cli("upgrade", "status", "--json").stdout)["active"]
    newest_release = re.search(r"^## .*", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[0]
    assert newest_release.endswith("unreleased") or f"{version}.tar.xz" in ARCHIVES, "run tests/e2e/upgrade/make-fixture"
