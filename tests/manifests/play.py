"""Runs deploy/kubernetes/nyc with Podman: tests/manifests/run play

`make manifests` skips this, because it needs root, Podman with netavark and aardvark-dns, and the images of `make image`.
Podman runs only Pods, so this script expands StatefulSets, Deployments and references between environment variables itself.
It merges the sources of each projected volume into one ConfigMap. gRPC probes are omitted, and `cluster init` runs in a plain
container. The cluster map contains only nyc.
"""

import base64
import copy
import re
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

import yaml

from test_manifests import ROOT, print_secrets, render

NETWORK = "trunkline-play"
DOMAIN = "trunkline.svc.cluster.local"
PATIENCE_SECONDS = 180


class CommandFailed(Exception):
    """A command failed. Holds its standard error."""


def podman(*arguments, text=None):
    done = subprocess.run(["podman", *arguments], input=text, capture_output=True, text=True)
    if done.returncode != 0:
        raise CommandFailed(done.stderr)
    return done.stdout


def pods(datacenter):
    """Yields the pods that Kubernetes would create for the StatefulSets and Deployments."""
    for workload, _, _ in datacenter.workloads():
        for number in range(1, workload["spec"]["replicas"] + 1):
            yield pod(workload, number)


def pod(workload, number):
    template = copy.deepcopy(workload["spec"]["template"])
    metadata, spec = template["metadata"], template["spec"]
    metadata["name"] = f"{workload['metadata']['name']}-{number}"
    metadata["labels"]["apps.kubernetes.io/pod-index"] = str(number)
    for claim in workload["spec"].get("volumeClaimTemplates", []):
        name = claim["metadata"]["name"]
        spec["volumes"].append({"name": name, "persistentVolumeClaim": {"claimName": f"{name}-{metadata['name']}"}})
    # The pod's address is not known yet, so use its name.
    fields = {
        "metadata.name": metadata["name"],
        "metadata.namespace": "trunkline",
        "metadata.labels['datacenter']": metadata["labels"]["datacenter"],
        "status.podIP": metadata["name"],
    }
    for container in spec["containers"]:
        container["image"] = re.sub(r".*/(.*):.*", r"localhost/\1:latest", container["image"])
        # Podman would bind these ports on the host, which all pods share.
        del container["ports"]
        known = {}
        for variable in container["env"]:
            if "valueFrom" in variable:
                variable["value"] = fields[variable.pop("valueFrom")["fieldRef"]["fieldPath"]]
            known[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda found: known[found[1]], variable["value"])
        container["env"] = [{"name": name, "value": value} for name, value in known.items()]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def names(datacenter, pod):
    """Returns the names of the Services that select the pod."""
    labels = pod["metadata"]["labels"].items()
    services = [service for service in datacenter.of_kind("Service") if service["spec"]["selector"].items() <= labels]
    return [name for service in services for name in (service["metadata"]["name"], f"{service['metadata']['name']}.{DOMAIN}")]


def merge_projected(pod, secrets):
    """Replaces the pod's projected volumes by ConfigMaps with the same files, and yields these."""
    for volume in pod["spec"]["volumes"]:
        if sources := volume.pop("projected", {}).get("sources"):
            name = f"{pod['metadata']['name']}-{volume['name']}"
            files = {file: base64.b64decode(data).decode() for source in sources for file, data in secrets[source["secret"]["name"]].items()}
            volume["configMap"] = {"name": name}
            yield {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": files}


def map_of_one():
    """Returns the cluster map without the other datacenters."""
    lines = (ROOT / "deploy/compose/config/map-full.toml").read_text().splitlines()
    lines = [line for line in lines if '"mci' not in line and '"sea' not in line]
    return re.sub(r", round-trip-ms = {.*?}", "", "\n".join(lines))


class Play(unittest.TestCase):
    def setUp(self):
        self.datacenter = render("nyc")
        self.pods = list(pods(self.datacenter))
        self.certs = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(self.clean)
        self.clean()
        podman("network", "create", NETWORK)
        for image in ("trunkline", "trunkline-edge"):
            with tempfile.NamedTemporaryFile() as file:
                subprocess.run(["docker", "save", "--output", file.name, image], check=True)
                podman("load", "--input", file.name)

    def clean(self):
        for pod in self.pods:
            subprocess.run(["podman", "pod", "rm", "--force", pod["metadata"]["name"]], capture_output=True)
            subprocess.run(["podman", "volume", "rm", f"data-{pod['metadata']['name']}"], capture_output=True)
        subprocess.run(["podman", "network", "rm", NETWORK], capture_output=True)

    def trunkline(self, *arguments, text=None):
        container = ("--rm", "--interactive", "--user=0", f"--network={NETWORK}", f"--volume={self.certs}:/certs", "--workdir=/certs")
        return podman("run", *container, "localhost/trunkline:latest", *arguments, text=text)

    def test_a_datacenter_runs(self):
        self.trunkline("certs", "init", "--dir", "/certs", "--host", "nyc-edge")
        secrets = {secret["metadata"]["name"]: secret["data"] for secret in print_secrets(self.certs)}
        settings = self.datacenter.of_kind("ConfigMap")
        for pod in self.pods:
            aliases = ",".join(f"alias={name}" for name in names(self.datacenter, pod))
            text = yaml.safe_dump_all([*settings, *merge_projected(pod, secrets), pod])
            podman("kube", "play", "--network", f"{NETWORK}:{aliases}", "-", text=text)
        operator = ("--ca", "ca.pem", "--cert", "operator/tls.crt", "--cert-key", "operator/tls.key")
        self.trunkline("cluster", "init", "--map", "/dev/stdin", "--timeout", "3m", *operator, text=map_of_one())
        clients = ("--endpoints", "nyc=nyc-edge:7101", "--ca", "ca.pem", "--token", "admin.token")
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            try:
                self.trunkline("push", "played", "hello", *clients)
                break
            except CommandFailed as why:
                self.assertLess(time.monotonic(), deadline, why)
                time.sleep(1)
        self.trunkline("subscribe", "played", "alice", "--from", "earliest", *clients)
        self.assertIn("hello", self.trunkline("pop", "played", "alice", "--wait", "10s", *clients))
