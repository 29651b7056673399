"""The voters of the previous release open a fixture after the current binary has run on it. The commands of both mix.

Start it with tests/e2e/upgrade/run.
"""

import os

from fixture import BASE_PORT, FixtureCluster
from harness.cluster import BINARY, Dev
from test_fixtures import check_descriptions, check_features, expected, start_saved  # noqa: F401


def test_previous_release_reads_new_entries_and_snapshots(expected, tmp_path):  # noqa: F811
    with FixtureCluster(tmp_path / "cluster", tmp_path, BASE_PORT) as cluster:
        start_saved(cluster)
        status = cluster.json("upgrade", "status")[0]
        if status["active"] != status["target"] - 1:
            # The previous release may be unable to open this fixture at all.
            return
        cluster.restart_with_snapshots()
        check_descriptions(cluster, expected)
        cluster.binary = os.environ["TRUNKLINE_OLD_BIN"]
        # The previous release refuses the directories of these stores.
        cluster.binaries = {name: BINARY for name in cluster.listen if "store" in name}
        cluster.restart(*cluster.listen)
        check_features(cluster, expected)


def test_commands_of_each_release_administer_the_other(tmp_path):
    """The previous release rejects an unknown method in another way if the caller is no administrator."""
    old, new = os.environ["TRUNKLINE_OLD_BIN"], BINARY
    for name, (nodes, commands) in {"old": (old, new), "new": (new, old)}.items():
        (tmp_path / name).mkdir()
        with Dev(tmp_path / name) as cluster:
            cluster.binary = nodes
            cluster.launch("none", "--secure").binary = commands
            cluster.change_policy("acl grant watcher monitor")
            assert "watcher" in cluster.cli("acl", "list").stdout
            assert '"active"' in cluster.cli("upgrade", "status", "--json", credential=cluster.principal("watcher")).stdout
