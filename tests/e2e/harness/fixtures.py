"""A pytest plugin with clusters. Tests share a cluster and use a topic of their own, unless they stop, cut or measure something."""

import fcntl
import os
import subprocess
import uuid

import pytest

pytest.register_assert_rewrite("harness.client", "harness.cluster", "harness.kafka", "harness.traffic", "harness.web")

from harness.cluster import Dev, Processes  # noqa: E402
from harness.object_store import Seaweed  # noqa: E402
from harness.receiver import Receiver  # noqa: E402
from harness.web import ORIGIN  # noqa: E402


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Turns a skipped test into a failed one in CI, which provides everything that the tests need."""
    report = yield
    if report.skipped and "TRUNKLINE_SKIP_NOTHING" in os.environ:
        report.outcome, report.longrepr = "failed", f"TRUNKLINE_SKIP_NOTHING is set. {report.longrepr[2]}"
    return report


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("shared")) as cluster:
        yield cluster.launch("none", "--allow-webhooks", "--cors-origin", ORIGIN, "--cors-origin", "*")


@pytest.fixture(scope="session")
def secured_cluster(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("secured")) as cluster:
        yield cluster.launch("none", "--secure", "--allow-webhooks", "--cors-origin", ORIGIN).start_edge()


@pytest.fixture
def heavy(tmp_path_factory):
    """Lets only one test with dozens of busy threads run at a time. Several would starve the Raft groups of other workers."""
    with open(tmp_path_factory.getbasetemp().parent / "heavy.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def checked(cluster):
    yield cluster
    assert cluster.exit_code("dev") is None, cluster.log("dev")[-2000:]
    cluster.assert_no_panic()


@pytest.fixture
def shared(shared_cluster):
    """The shared cluster, without WAN delay."""
    yield from checked(shared_cluster)


@pytest.fixture
def secured(secured_cluster):
    """The shared cluster with TLS and HAProxy. Its clients are the superuser, unless a test passes a credential."""
    yield from checked(secured_cluster)


@pytest.fixture(scope="module")
def wan(tmp_path_factory):
    """A cluster with real round-trip times, shared by the tests of one file."""
    with Dev(tmp_path_factory.mktemp("wan")) as cluster:
        yield cluster.launch(wan="real")
        cluster.assert_no_panic()


@pytest.fixture
def dev(tmp_path):
    """A `trunkline dev` cluster for one test."""
    with Dev(tmp_path) as cluster:
        yield cluster.launch(wan="none")
        cluster.assert_no_panic()


@pytest.fixture
def processes(tmp_path):
    """A cluster of separate processes for one test, which calls `launch`."""
    with Processes(tmp_path) as cluster:
        yield cluster
        cluster.assert_no_panic()


@pytest.fixture
def small_disk(tmp_path):
    """A file system of 200 MiB for nyc-store1 of `processes`."""
    disk = tmp_path / "nyc-store1"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", disk], capture_output=True).returncode:
        pytest.skip("needs permission to mount a tmpfs")
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.fixture(scope="module")
def seaweed(tmp_path_factory):
    """An S3 server, shared by the tests of one file."""
    with Seaweed(tmp_path_factory.mktemp("seaweed")) as server:
        yield server.launch()


@pytest.fixture
def receiver():
    """An HTTP endpoint for webhooks."""
    with Receiver() as endpoint:
        yield endpoint


@pytest.fixture
def topic():
    return f"t-{uuid.uuid4().hex[:12]}"


@pytest.fixture(params=["direct", "edge"])
def cluster_of_client(request):
    return request.getfixturevalue("secured" if request.param == "edge" else "shared")


@pytest.fixture
def client(cluster_of_client, topic):
    """A client of nyc. The test runs twice: directly in plaintext, and with TLS and a token through HAProxy."""
    return cluster_of_client.client("nyc", topic, address=cluster_of_client.edge)


@pytest.fixture
def nyc(shared, topic):
    return shared.client("nyc", topic)


@pytest.fixture
def sea(shared, topic):
    return shared.client("sea", topic)
