"""Fixtures. Tests share a cluster and use a topic of their own, unless they stop, cut or measure something."""

import uuid

import pytest

pytest.register_assert_rewrite("client", "cluster")

from cluster import Dev, Processes  # noqa: E402


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("shared")) as cluster:
        cluster.launch(wan="none")
        cluster.edge = cluster.start_edge()
        yield cluster


@pytest.fixture
def shared(shared_cluster):
    """The shared cluster, without WAN delay."""
    yield shared_cluster
    assert shared_cluster.exit_code("dev") is None, shared_cluster.log("dev")[-2000:]
    shared_cluster.assert_no_panic()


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
def topic():
    return f"t-{uuid.uuid4().hex[:12]}"


@pytest.fixture(params=["direct", "edge"])
def client(request, shared, topic):
    """A client of nyc. The test runs twice: connected directly, and through HAProxy."""
    return shared.client("nyc", topic, address=shared.edge if request.param == "edge" else None)


@pytest.fixture
def nyc(shared, topic):
    return shared.client("nyc", topic)


@pytest.fixture
def sea(shared, topic):
    return shared.client("sea", topic)
