"""Writes the fixture of the binary's feature version. Start it with tests/upgrade/make-fixture."""

import json
import shutil
import subprocess
import tarfile

import pytest
from client import wait_until
from cluster import faketime_env, program
from fixture import BASE_PORT, DIRECTORY, FEATURES, FIXTURES, PREFIXES, FixtureCluster, describe_policy, describe_topic

ARCHIVE_BYTES_MAX = 500_000


class PastCluster(FixtureCluster):
    """Runs 400 days ago, so that a test that depends on a fixture's age fails from the start."""

    def clock(self):
        return faketime_env(FAKETIME="-400d", NO_FAKE_STAT="1")

    def spawn(self, name, command, env=None):
        super().spawn(name, command, self.clock() | (env or {}))

    def certs_command(self, *arguments):
        super().certs_command(*arguments, "--ttl", "1000d", env=self.clock())

    def restart_all(self, env=None):
        """Returns when each Raft group has committed an entry."""
        self.restart(*self.listen, env=env)
        client = self.client(topic="restarts")
        client.push(b"message")
        client.subscribe()
        client.DeleteTopic()
        self.change_policy()


def use_features(cluster, prefix):
    for name, (use, _) in FEATURES.items():
        use(cluster, cluster.client(topic=prefix + name))


def move_leader(cluster):
    """Pushes in the leader's datacenter until the leader leaves it. Returns the new one."""
    clients = {name: cluster.client(name, "moves") for name in cluster.endpoints}

    def has_moved():
        leader = wait_until(cluster.leader)
        for _ in range(20):
            clients[leader].push(b"")
        return cluster.metric(f"{leader}-id", "message_id_leader_moves_total") and leader

    previous = wait_until(has_moved, 120)
    clients["nyc"].DeleteTopic()
    return wait_until(lambda: (leader := cluster.leader()) != previous and leader, 120)


@pytest.mark.timeout(900)
def test_make_fixture(tmp_path):
    content, directory = tmp_path / "content", tmp_path / "cluster"
    (content / "cluster").mkdir(parents=True)
    directory.mkdir()
    with PastCluster(directory, BASE_PORT) as cluster:
        cluster.launch(settings='[message-id]\nleader-window = "1s"\n')
        archive = FIXTURES / f"{cluster.json('upgrade', 'status')[0]['active']}.tar.xz"
        assert not archive.exists(), f"{archive} exists; delete it only if no release has that feature version"

        # This backup comes first, because an encrypted large message would not compress.
        cluster.client(topic="encrypted").push(b"secret")
        subprocess.run([program("age").with_name("age-keygen"), "-o", content / "backup.key"], check=True)
        cluster.cli("backup", "create", "--to", content / "encrypted", "--key-file", content / "backup.key")
        back_up = "backup", "create", "--to", content / "backups", "--keep", "1"

        use_features(cluster, PREFIXES[0])
        cluster.cli("stores", "add", cluster.start_new_store("nyc-store3"), "--yes")
        leader = move_leader(cluster)
        cluster.cli(*back_up)
        cluster.restart_all({"TRUNKLINE_CONSENSUS__SNAPSHOT_ENTRIES": "1"})
        cluster.restart_all()

        use_features(cluster, PREFIXES[1])
        cluster.cli("stores", "drain", "nyc-store1", "--yes")
        del cluster.listen["nyc-store1"]
        cluster.cli(*back_up)

        # The messages of the omitted topics depend on the date.
        names = [topic.name for prefix in PREFIXES for topic in cluster.client().ListTopics(prefix=prefix).topics]
        topics = {name: describe_topic(cluster.client(topic=name)) for name in names if not name.endswith("delays")}
        expected = {"features": list(FEATURES), "leader": leader, "policy": describe_policy(cluster), "topics": topics}
        cluster.assert_no_panic()

    # The processes were killed, so their write-ahead logs are in use too.
    (content / "expected.json").write_text(json.dumps(expected, indent=1))
    for name in cluster.listen:
        shutil.copytree(directory / name, content / "cluster" / name, ignore=shutil.ignore_patterns("ballast", "LOG", "LOG.old.*"))
        (content / "cluster" / f"{name}.toml").write_text((directory / f"{name}.toml").read_text().replace(str(directory), DIRECTORY))
    with tarfile.open(tmp_path / archive.name, "w:xz") as file:
        for path in sorted(content.iterdir()):
            file.add(path, path.name)
    assert (tmp_path / archive.name).stat().st_size < ARCHIVE_BYTES_MAX
    FIXTURES.mkdir(exist_ok=True)
    shutil.copy(tmp_path / archive.name, archive)
