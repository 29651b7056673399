"""`trunkline status` names the cause of a fault, and `trunkline slo` shows the probes' results. Only the CLI is used."""

import json
import os
import re
import shutil
import signal
import time

import pytest
from harness.client import TIMEOUT, wait_until
from harness.cluster import BINARY, DATACENTERS, Dev


def lines(done, kind):
    return [line for line in map(json.loads, done.stdout.splitlines()) if line["kind"] == kind]


def status(cluster, *flags):
    """Runs `status --json`, and checks that its exit code agrees with its problems."""
    done = cluster.cli("status", "--json", *flags, check=False)
    assert done.stdout, done.stderr
    assert done.returncode == any(problem["severity"] != "notice" for problem in lines(done, "problem"))
    return done


def problems(cluster, *flags):
    """The summaries of the problems, except that the test machine's own disk may be filling."""
    found = lines(status(cluster, *flags), "problem")
    return [problem["summary"] for problem in found if problem["reason"] != "disk_filling"]


@pytest.mark.gate
def test_cut_off_datacenter_is_named_from_both_sides(dev):
    wait_until(lambda: not problems(dev))
    dev.cli("cut", "sea")
    wait_until(lambda: problems(dev) == ["datacenter sea is unreachable from nyc and mci"])
    inside = ["datacenter sea is cut off from nyc and mci, or they are down"]
    wait_until(lambda: problems(dev, "--admin", dev.admins["sea"]) == inside)

    started = time.monotonic()
    done = dev.cli("status", check=False)
    assert time.monotonic() - started < 8
    assert done.returncode == 1
    assert done.stdout.startswith("CRITICAL: datacenter sea is unreachable from nyc and mci\n  Run `trunkline heal sea`.")

    dev.cli("heal", "sea")
    dev.cli("stop", "mci-store-2")
    wait_until(lambda: problems(dev) == [f"mci-store-2 does not respond at 127.0.0.1:{dev.base_port + 107}"])
    dev.cli("start", "mci-store-2")
    wait_until(lambda: not problems(dev))


def test_push_and_pop_nodes_of_all_processes_are_listed(processes):
    processes.launch(secure=True)
    store = ("--admin", processes.listen["mci-store1"]["admin"])

    def stateless():
        nodes = lines(status(processes, *store), "node")
        return {node["name"]: node for node in nodes if node["role"] in ("push", "pop") and node["state"] == "up"}

    expected = {f"{datacenter}-front-{role}" for datacenter in DATACENTERS for role in ("push", "pop")}
    version = processes.cli("--version").stdout.split()[1]
    nodes = wait_until(lambda: (found := stateless()).keys() == expected and found)
    assert all(node["version"].startswith(f"{version} (") for node in nodes.values())
    wait_until(lambda: not problems(processes, *store))

    processes.kill("nyc-front")
    missing = {f"datacenter nyc has no running {role} node" for role in ("push", "pop")}
    wait_until(lambda: missing <= {*problems(processes, *store)})
    processes.start("nyc-front")
    wait_until(lambda: not problems(processes, *store))

    # A frozen process accepts connections and never responds.
    for name in processes.nodes_in("sea"):
        processes.signal(name, signal.SIGSTOP)
    wait_until(lambda: problems(processes, *store) == ["datacenter sea is unreachable from nyc and mci"])


def test_uninitialized_cluster_is_not_healthy(processes):
    admin = processes.admins["nyc"] = processes.free_address()
    config = processes.directory / "node.toml"
    config.write_text(
        f'[cluster]\nname = "test"\nseeds = ["{processes.free_address()}"]\n'
        f'[node]\ndatacenter = "nyc"\ndata-dir = "{processes.directory / "data"}"\n'
        f'[listen]\nadmin = "{admin}"\nmessage-id = "{processes.free_address()}"\n'
    )
    processes.spawn("id", [BINARY, "serve", "message-id", "--config", config])
    done = wait_until(lambda: (done := processes.cli("status", check=False)).stdout and done)
    assert done.returncode == 1
    assert done.stdout.startswith("CRITICAL: the cluster is not initialized") and "trunkline cluster init" in done.stdout
    assert re.search(r"nyc-message-id .* not ready", done.stdout)


@pytest.mark.slow
def test_filling_and_full_disks_are_named(processes):
    processes.launch(["nyc"])
    # A young node forecasts only the near future, so a large disk gets a reserve that leaves 30 GiB.
    reserve = max(1 << 20, shutil.disk_usage(processes.directory).free - (30 << 30))
    processes.flags["nyc-store1"] = ["--set=storage.forecast-after=60s", f"--set=storage.disk-reserve={reserve}"]
    processes.flags["nyc-store2"] = ["--set=storage.disk-reserve=1000000GiB"]
    processes.restart("nyc-store1", "nyc-store2")
    wait_until(lambda: "the disk of nyc-store2 is full" in problems(processes))

    # Fill the disk faster than other tests free space on it.
    bytes_per_second = min(30 << 20, shutil.disk_usage(processes.directory).free // 1000)
    path, started = processes.directory / "ballast", time.monotonic()

    def fill():
        with open(path, "ab") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, 1 + int((time.monotonic() - started) * bytes_per_second))
        time.sleep(1)
        output = processes.cli("status", check=False).stdout
        return re.search(r"the disks? of nyc-store1.* \d+% full and will be full in \d+ (minutes|hours|days)", output)

    try:
        wait_until(fill, timeout=60 + 4 * TIMEOUT)
    finally:
        path.unlink()


@pytest.mark.slow
def test_slos_of_a_probe_that_starts_later(tmp_path):
    with Dev(tmp_path) as dev:
        dev.launch("none", "--secure")
        done = dev.cli("slo", check=False)
        assert done.returncode == 1 and "no probe is running; start one" in done.stderr
        assert "PERMISSION_DENIED" in dev.cli("slo", check=False, credential=dev.principal("stranger")).stderr
        started = time.monotonic()
        dev.cli("start", "nyc-probe")

        def measured():
            done = dev.cli("slo", "--json", "--admin", dev.admins["sea"], check=False)
            probes = map(json.loads, done.stdout.splitlines())
            return [probe for probe in probes if any(one["good"] != "0" for one in probe.get("indicators", []))]

        [probe] = wait_until(measured, 2 * TIMEOUT)
        assert probe["name"] == "nyc-probe"
        assert int(probe["windowSeconds"]) == int(probe["burnWindowSeconds"]) <= time.monotonic() - started
        assert {"lost", "duplicated"} <= {line["violation"] for line in probe["guarantees"]}

        dev.cli("cut", "sea")
        wait_until(lambda: re.search(r"from nyc to sea +99% in 1000 ms .* violated", dev.cli("slo", check=False).stdout), 3 * TIMEOUT)
        assert dev.cli("slo", check=False).returncode == 1
