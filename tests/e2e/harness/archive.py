"""Settings that archive within seconds, and the state of a cluster's archive."""

from harness.client import TIMEOUT, seconds, wait_until

# Any amount is archived as soon as it is eligible, and expired objects are deleted within seconds.
QUICK = {"object-bytes": "256KiB", "object-bytes-min": "1B", "takeover-delay": "3s", "sweep-interval": "2s"}
# Topic options that make each message eligible after a second.
SHORT_LOCAL_RETENTION = {"local_retention_age": seconds(1)}


def archive_flags(settings=QUICK):
    """The flags of `trunkline dev` or `trunkline serve` for these settings of `message-store.archive`."""
    return [f"--set=message-store.archive.{key}={value}" for key, value in settings.items()]


def first_local_id(client, partition=0):
    """The lowest ID of the client's topic that is still on the disks."""
    query = {"topic": client.topic, "partition": partition, "kind": "ID_QUERY_KIND_EARLIEST_LOCAL"}
    return client.FindIds(queries=[query]).results[0].id


def wait_archived(client, last_id, timeout=2 * TIMEOUT):
    """Waits until the messages up to `last_id` can be read only from objects."""
    wait_until(lambda: first_local_id(client) > last_id, timeout)


def archive_status(cluster):
    return next(line for line in cluster.json("status", check=False) if line["kind"] == "archive")
