"""Fixtures that run a local cluster. pytest loads them when this package is installed."""

from collections.abc import Iterator

import pytest

from ._client import Client
from .testing import LocalCluster

_CREDENTIALS = ("TRUNKLINE_CA", "TRUNKLINE_TOKEN", "TRUNKLINE_CERT", "TRUNKLINE_CERT_KEY")


@pytest.fixture(scope="session")
def trunkline_cluster() -> Iterator[LocalCluster]:
    """A cluster that all tests share. Override this fixture to pass arguments to `LocalCluster`."""
    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def trunkline_client(trunkline_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of an empty cluster. During the test, `connect()` and `connect_async()` use that cluster by default."""
    for name in _CREDENTIALS:
        monkeypatch.delenv(name, raising=False)
    for name, value in trunkline_cluster.environment.items():
        monkeypatch.setenv(name, value)
    # The test may close its client, so the cleanup has its own.
    with trunkline_cluster.connect() as cleaner:
        with trunkline_cluster.connect() as client:
            yield client
        for topic in cleaner.list_topics(consistent=True):
            cleaner.delete_topic(topic)
