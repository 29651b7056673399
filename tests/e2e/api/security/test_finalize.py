"""`trunkline upgrade` on a cluster whose nodes all run one release. The nightly run tests an upgrade with two binaries."""

import json

from harness.client import fails, wait_until
from rpcs import call

FINALIZE = "AdminService/FinalizeUpgrade"


def upgrade(cluster, command):
    return json.loads(cluster.cli("upgrade", command, "--json").stdout)


def test_new_cluster_uses_the_newest_feature_version(secured):
    status = upgrade(secured, "status")
    [version] = {node["featureVersions"]["supportedMax"] for node in status["nodes"]}
    assert [status[field] for field in ("active", "required", "target")] == [version] * 3
    assert {"nyc-store-1", "sea-pop"} <= {node["name"] for node in status["nodes"]}
    assert upgrade(secured, "finalize") == {"featureVersion": version, "changed": False}
    metrics = secured.metrics(secured.admins["nyc"])
    for name in ("trunkline_feature_version", "trunkline_feature_version_supported"):
        assert {value for series, value in metrics.items() if series.startswith(name + "{")} == {version}


def test_unsupported_version_is_rejected_and_audited(secured):
    before, address = upgrade(secured, "status"), secured.admins["nyc"]
    unknown = before["active"] + 1
    with fails("PERMISSION_DENIED"):
        call(secured.principal("stranger"), address, FINALIZE, feature_version=unknown)
    with fails("INVALID_ARGUMENT"):
        call(secured.admin(), address, FINALIZE)
    with fails("FAILED_PRECONDITION") as raised:
        call(secured.admin(), address, FINALIZE, feature_version=unknown)
    assert f"supports at most feature version {unknown - 1}" in raised.value.message
    assert upgrade(secured, "status") == before

    log = secured.directory / "data/audit.log"
    wait_until(lambda: any(FINALIZE in line and f"feature_version={unknown}" in line for line in log.read_text().splitlines()))
