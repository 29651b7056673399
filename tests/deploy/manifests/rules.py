"""Rules for the manifests of a datacenter that the Kubernetes schemas do not check.

Each rule is a function from a `Datacenter` to its complaints, so that it can be tested on deliberately broken manifests.
"""

import re
import tomllib
from dataclasses import dataclass

COMPONENT = "app.kubernetes.io/name"
WORKLOADS = ("Deployment", "StatefulSet")
CERTS = "/etc/trunkline-certs"
# The Secrets that a pod may have besides `trust` and its role's certificate.
EXTRA_SECRETS = {"probe": {"probe-token"}}
UNITS = {"Mi": 2**20, "Gi": 2**30, "m": 2**20, "g": 2**30}


@dataclass
class Datacenter:
    """The rendered manifests of one datacenter."""

    name: str
    documents: list

    def of_kind(self, *kinds):
        return [document for document in self.documents if document["kind"] in kinds]

    def workloads(self, kinds=WORKLOADS):
        """Yields each workload with its pod and its only container."""
        for workload in self.of_kind(*kinds):
            pod = workload["spec"]["template"]["spec"]
            yield workload, pod, pod["containers"][0]

    def files(self, pod):
        """Returns the files that are mounted into the workload's container, by name."""
        maps = {document["metadata"]["name"]: document["data"] for document in self.of_kind("ConfigMap")}
        mounted = [volume["configMap"]["name"] for volume in pod["volumes"] if "configMap" in volume]
        return {file: text for name in mounted for file, text in maps.get(name, {}).items()}

    def map(self):
        """Returns the text of the cluster map file."""
        (_, pod, _), = self.workloads(["Job"])
        return self.files(pod)["map.toml"]

    def config(self, pod, container):
        """Returns a node's configuration file, or None if the workload is not a node."""
        arguments = container.get("args", [])
        if "--config" not in arguments:
            return None
        path = arguments[arguments.index("--config") + 1]
        text = self.files(pod).get(path.removeprefix("/etc/trunkline/"))
        return None if text is None else tomllib.loads(text)


def named(workload):
    return workload["metadata"]["name"]


def labels(workload):
    return workload["spec"]["template"]["metadata"]["labels"]


def selects(selector, found):
    """Returns whether the labels match the selector."""
    return selector.items() <= found.items()


def size(text):
    """Parses a size in Kubernetes (`6Gi`) or Compose (`6g`) notation."""
    number, unit = re.fullmatch(r"(\d+)(\w+)", text).groups()
    return int(number) * UNITS[unit]


def resources(datacenter):
    """Memory is fully reserved, and CPU is never throttled."""
    for workload, _, container in datacenter.workloads():
        given = container.get("resources", {})
        limits, requests = given.get("limits", {}), given.get("requests", {})
        if "memory" not in limits or limits["memory"] != requests.get("memory"):
            yield f"{named(workload)}: memory must have a limit, and the same request"
        if "cpu" in limits or "cpu" not in requests:
            yield f"{named(workload)}: cpu must have a request, and no limit"


def probes(datacenter):
    """Liveness must not depend on other nodes. Readiness may."""
    for workload, _, container in datacenter.workloads():
        wanted = ["livenessProbe", "readinessProbe"]
        if container["name"] == "node":
            wanted.append("startupProbe")
            for probe in ("livenessProbe", "startupProbe"):
                if container.get(probe, {}).get("grpc", {}).get("service") != "alive":
                    yield f"{named(workload)}: {probe} must check the service `alive`, which does not depend on other nodes"
        yield from (f"{named(workload)}: no {probe}" for probe in wanted if probe not in container)


def security(datacenter):
    for workload, pod, container in datacenter.workloads((*WORKLOADS, "Job")):
        of_pod, own = pod.get("securityContext", {}), container.get("securityContext", {})
        rules = {
            "must not be root": of_pod.get("runAsNonRoot") and of_pod.get("runAsUser"),
            "must have seccomp's default profile": of_pod.get("seccompProfile") == {"type": "RuntimeDefault"},
            "must not allow privilege escalation": own.get("allowPrivilegeEscalation") is False,
            "must not have capabilities": own.get("capabilities") == {"drop": ["ALL"]},
            "must have a read-only root file system": own.get("readOnlyRootFilesystem"),
            "must not mount a service account token": pod.get("automountServiceAccountToken") is False,
        }
        yield from (f"{named(workload)}: {rule}" for rule, holds in rules.items() if not holds)


def weaknesses(config):
    """Yields the reasons why a node with this configuration would accept plaintext or anonymous calls."""
    tls = config.get("tls", {})
    rules = {
        "must not set node.insecure": "insecure" not in config.get("node", {}),
        "must have a CA, a certificate and a key": {"ca", "cert", "key"} <= tls.keys(),
        "must require TLS": tls.get("mode", "require") == "require",
        "must not serve anonymous metrics": not config.get("auth", {}).get("anonymous-metrics"),
    }
    yield from (rule for rule, holds in rules.items() if not holds)


def overrides_security(variable):
    return variable.startswith(("TRUNKLINE_NODE__INSECURE", "TRUNKLINE_TLS__", "TRUNKLINE_AUTH__"))


def tls(datacenter):
    """Every node requires TLS and authentication."""
    for workload, pod, container in datacenter.workloads():
        if (config := datacenter.config(pod, container)) is not None:
            yield from (f"{named(workload)}: {weakness}" for weakness in weaknesses(config))
        yield from (f"{named(workload)}: sets {variable['name']}" for variable in container["env"] if overrides_security(variable["name"]))


def certificate(workload):
    """Returns the name of the certificate that a workload needs."""
    name = labels(workload)[COMPONENT]
    return {"cluster-init": "operator", "pop": "push-pop"}.get(name, name)


def secrets(pod):
    """Returns the names of the Secrets in a pod's volumes."""
    sources = [source for volume in pod["volumes"] for source in volume.get("projected", {}).get("sources", [volume])]
    return {source["secret"].get("name") or source["secret"]["secretName"] for source in sources if "secret" in source}


def keys(datacenter):
    """Each pod has the key of its own role and no other, mounted so that it follows a renewal."""
    for workload, pod, container in datacenter.workloads((*WORKLOADS, "Job")):
        wanted = {"trust", f"{certificate(workload)}-tls"} | EXTRA_SECRETS.get(certificate(workload), set())
        if "webhook-key" in (datacenter.config(pod, container) or {}).get("pop", {}):
            wanted.add("webhook-key")
        archive = (datacenter.config(pod, container) or {}).get("archive", {})
        wanted |= {f"archive-{key.removesuffix('-file')}" for key in archive}
        if secrets(pod) != wanted:
            yield f"{named(workload)}: has the Secrets {sorted(secrets(pod))}, but needs {sorted(wanted)}"
        if {"name": "certs", "mountPath": CERTS, "readOnly": True} not in container["volumeMounts"]:
            yield f"{named(workload)}: must mount its certificates at {CERTS}, read-only and without subPath"


def ports(datacenter):
    """A node's ports match its configuration file, its probes and its advertised address."""
    for workload, pod, container in datacenter.workloads():
        open_ports = {port["containerPort"] for port in container["ports"]}
        names = {port["name"] for port in container["ports"]}
        yield from (f"{named(workload)}: {name} is longer than 15 characters" for name in names if len(name) > 15)
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            asked = [how.get("port") for how in container.get(probe, {}).values() if isinstance(how, dict)]
            yield from (f"{named(workload)}: {probe} uses the undeclared port {port}" for port in asked if port not in open_ports | names)
        if container["name"] != "node":
            continue
        config = datacenter.config(pod, container)
        if config is None:
            yield f"{named(workload)}: its --config is not mounted"
            continue
        listens = {key: int(address.rsplit(":", 1)[1]) for key, address in config["listen"].items()}
        if set(listens.values()) != open_ports:
            yield f"{named(workload)}: has ports {sorted(open_ports)}, but its configuration has {sorted(listens.values())}"
        for role in container["args"][1].split(","):
            key = f"TRUNKLINE_ADVERTISE__{role.replace('-', '_').upper()}"
            values = [variable.get("value", "") for variable in container["env"] if variable["name"] == key]
            if not values or not values[0].endswith(f":{listens.get(role)}"):
                yield f"{named(workload)}: {key} must name port {listens.get(role)}"


def environment(datacenter):
    """`$(NAME)` is expanded only if NAME is defined earlier."""
    for workload, _, container in datacenter.workloads():
        known = set()
        for variable in container.get("env", []):
            for name in re.findall(r"\$\((\w+)\)", variable.get("value", "")):
                if name not in known:
                    yield f"{named(workload)}: {variable['name']} needs {name}, which comes later"
            known.add(variable["name"])


def termination(datacenter):
    """The termination grace period is long enough for a clean shutdown."""
    for workload, pod, container in datacenter.workloads():
        pause = container.get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command", ["", "0"])[1]
        config = datacenter.config(pod, container) or {}
        drain = int(config.get("node", {}).get("drain-timeout", "10s").removesuffix("s"))
        needed = int(pause) + drain + 10
        if pod.get("terminationGracePeriodSeconds", 30) < needed:
            yield f"{named(workload)}: is killed before the {needed} s that it may take to stop"


def budgets(datacenter):
    """Each workload has one disruption budget, and no budget can block a drain forever."""
    all_budgets = datacenter.of_kind("PodDisruptionBudget")
    for workload, _, _ in datacenter.workloads():
        own = [budget["spec"] for budget in all_budgets if selects(budget["spec"]["selector"]["matchLabels"], labels(workload))]
        if len(own) != 1:
            yield f"{named(workload)}: has {len(own)} budgets, not one"
        elif own[0].get("maxUnavailable", 0) < 1 or own[0].get("unhealthyPodEvictionPolicy") != "AlwaysAllow":
            yield f"{named(workload)}: its budget can block a drain forever"


def anti_affinity(datacenter):
    """Stateful replicas never share a machine. Stateless replicas prefer separate machines."""
    for workload, pod, _ in datacenter.workloads():
        spread = [rule["topologyKey"] for rule in pod.get("topologySpreadConstraints", [])]
        if "kubernetes.io/hostname" not in spread:
            yield f"{named(workload)}: all of its pods may be on one machine"
        if "volumeClaimTemplates" not in workload["spec"]:
            continue
        rules = pod.get("affinity", {}).get("podAntiAffinity", {}).get("requiredDuringSchedulingIgnoredDuringExecution", [])
        hosts = [rule["labelSelector"]["matchLabels"] for rule in rules if rule["topologyKey"] == "kubernetes.io/hostname"]
        if not any(selects(selector, labels(workload)) for selector in hosts):
            yield f"{named(workload)}: two of its pods may be on one machine"


def services(datacenter):
    """Each Service selects pods, and targets ports that they declare."""
    for service in datacenter.of_kind("Service"):
        selector = dict(service["spec"]["selector"])
        selector.pop("apps.kubernetes.io/pod-index", None)
        found = [container for workload, _, container in datacenter.workloads() if selects(selector, labels(workload))]
        if not found:
            yield f"{named(service)}: selects no pod"
        for port in service["spec"]["ports"]:
            wanted = port.get("targetPort", port["port"])
            there = {value for container in found for open_port in container["ports"] for value in open_port.values()}
            if wanted not in there:
                yield f"{named(service)}: no pod has port {wanted}"


def default_deny(datacenter):
    """A network policy denies all traffic by default."""
    nothing = {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}
    if all(policy["spec"] != nothing for policy in datacenter.of_kind("NetworkPolicy")):
        yield f"{datacenter.name}: has no default-deny network policy"


def matches(selector, found):
    """Returns whether the labels match a selector that can have expressions."""
    expressions = selector.get("matchExpressions", [])
    in_sets = all((found.get(rule["key"]) in rule["values"]) == (rule["operator"] == "In") for rule in expressions)
    return in_sets and selects(selector.get("matchLabels", {}), found)


def allows(datacenter, source, target, port):
    """Returns whether the network policies allow a connection between two workloads of the datacenter, to a named port."""
    number = next(found["containerPort"] for found in target["spec"]["template"]["spec"]["containers"][0]["ports"] if found["name"] == port)
    namespace = {"kubernetes.io/metadata.name": source["metadata"]["namespace"]}

    def has_port(entry):
        return entry["port"] == port if isinstance(entry["port"], str) else entry["port"] <= number <= entry.get("endPort", entry["port"])

    def has_peer(entry, peer):
        # Some network plugins never match a pod by its address.
        return "ipBlock" not in entry and matches(entry.get("podSelector", {}), labels(peer)) and matches(entry.get("namespaceSelector", {}), namespace)

    def permits(own, direction, side, peer):
        policies = [policy["spec"] for policy in datacenter.of_kind("NetworkPolicy") if matches(policy["spec"]["podSelector"], labels(own))]
        entries = [rule for policy in policies for rule in policy.get(direction, [])]
        return any(any(map(has_port, rule["ports"])) and any(has_peer(entry, peer) for entry in rule.get(side, [{}])) for rule in entries)

    return permits(source, "egress", "to", target) and permits(target, "ingress", "from", source)


def connections(datacenter):
    """The network policies allow the connections that pods need. The edge proxy cannot reach an internal listener."""
    roles = {labels(workload)[COMPONENT]: workload for workload, _, _ in datacenter.workloads((*WORKLOADS, "Job"))}
    nodes = sorted(roles.keys() - {"edge", "cluster-init"})
    needed = [(source, target, "nodes") for source in (*nodes, "cluster-init") for target in nodes]
    needed += [("edge", target, port) for target in ("push", "pop") for port in ("clients", "admin")]
    needed += [("edge", "message-id", "admin"), ("probe", "edge", "clients"), ("message-id", "edge", "clients")]
    needed += [("edge", "pop", "kafka"), ("probe", "edge", "kafka-9092")]
    forbidden = [("edge", target, "nodes") for target in nodes] + [("edge", "pop", "push")]
    for source, target, port in needed + forbidden:
        wanted = (source, target, port) in needed
        if allows(datacenter, roles[source], roles[target], port) != wanted:
            yield f"{source} {'cannot' if wanted else 'can'} connect to the port `{port}` of {target}"


def pods(datacenter):
    """Yields each pod that has a stable name, with its internal port and whether it stores data."""
    for workload, _, container in datacenter.workloads():
        if workload["kind"] == "StatefulSet":
            port = next(port["containerPort"] for port in container["ports"] if port["name"] == "nodes")
            first = workload["spec"].get("ordinals", {}).get("start", 0)
            for number in range(first, first + workload["spec"]["replicas"]):
                yield f"{named(workload)}-{number}", port, "volumeClaimTemplates" in workload["spec"]


def names(datacenter):
    """The stateful pods are the nodes of the cluster map, and each stable name has a Service."""
    nodes = tomllib.loads(datacenter.map())["nodes"]
    mapped = {node["address"] for node in nodes if node["datacenter"] == datacenter.name}
    running = {f"{name}:{port}" for name, port, keeps_data in pods(datacenter) if keeps_data}
    if mapped != running:
        yield f"{datacenter.name}: only in the map or only in the manifests: {', '.join(sorted(mapped ^ running))}"
    found = {named(service): service["spec"] for service in datacenter.of_kind("Service")}
    for name, port, _ in pods(datacenter):
        role, number = name.removeprefix(f"{datacenter.name}-").rsplit("-", 1)
        if name not in found or found[name]["ports"][0]["port"] != port:
            yield f"{name}: no Service has its name and port {port}"
        elif found[name]["selector"] != {COMPONENT: role, "apps.kubernetes.io/pod-index": number}:
            yield f"{name}: its Service selects other pods"


RULES = [resources, probes, security, tls, keys, ports, environment, termination, budgets, anti_affinity, services, default_deny, connections, names]


def check(datacenter):
    return [f"{rule.__name__}: {complaint}" for rule in RULES for complaint in rule(datacenter)]
