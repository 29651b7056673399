"""Checks that the Helm chart in deploy/kubernetes renders, matches the Kubernetes schemas and agrees with the rest of deploy/."""

import base64
import copy
import functools
import json
import os
import re
import subprocess
import tempfile
import tomllib
import unittest
from pathlib import Path

import kubernetes_validate.utils as schemas
import yaml

import rules

ROOT = Path(__file__).resolve().parents[3]
MANIFESTS = ROOT / "deploy/kubernetes"
TRUNKLINE = os.environ["TRUNKLINE_BIN"]
OPTIONS = """
loadBalancers: { nodes: true, annotations: { example.com/internal: "true" } }
monitoring: { enabled: true, labels: { release: prometheus } }
certManager: { enabled: true }
backup: { url: "s3://bucket/prefix", recipients: [age1x], serviceAccount: { create: true, annotations: { example.com/role: backup } } }
archive: { locations: { nyc: "s3://a/b?region=c&endpoint=https://d:9000", mci: "gs://a", sea: "az://a?account=b" } }
serviceAccount: { create: true }
podAnnotations: { example.com/team: messaging }
podLabels: { team: messaging }
webhooks: { allow: ["public:443"] }
image: { pullSecrets: [{ name: registry }] }
network: { namespaces: [trunkline, other], extraEgress: [{ ports: [{ port: 443 }] }] }
roles: { message-store: { nodeSelector: { disk: large }, tolerations: [{ key: storage, operator: Exists }] } }
"""
# From the oldest version that enables all features we use by default, to the newest with a schema.
VERSIONS = ("1.28", schemas.latest_version())
# The kinds of the Prometheus Operator and cert-manager, which have no Kubernetes schema.
UNKNOWN = ("ServiceMonitor", "PrometheusRule", "Issuer", "Certificate")
HOSTNAME = "external-dns.alpha.kubernetes.io/hostname"
# The threshold of the alert TrunklineCertificateExpiresInAMonth.
EXPIRY_ALERT_DAYS = 30

# Without a cache, the validator reads a megabyte for each document.
schemas.schema_contents = functools.cache(schemas.schema_contents)


def helm_template(release, values, flags=(r"--set-string=loadBalancers.annotations.example\.com/internal=true",)):
    command = ["helm", "template", release, MANIFESTS, "--namespace=trunkline", f"--kube-version={VERSIONS[0]}", "--values=-", *flags]
    return subprocess.run(command, input=values, capture_output=True, text=True)


@functools.cache
def render(datacenter, values=""):
    """Renders a datacenter's release with the text of a values file."""
    rendered = helm_template(datacenter, values)
    assert rendered.returncode == 0, rendered.stderr
    return rules.Datacenter(datacenter, list(filter(None, yaml.load_all(rendered.stdout, yaml.CSafeLoader))))


def trunkline(*arguments):
    return subprocess.run([TRUNKLINE, *arguments], capture_output=True, text=True)


class Manifests(unittest.TestCase):
    def test_each_datacenter_follows_the_rules(self):
        for datacenter in (render("nyc"), render("nyc", OPTIONS), render("mci"), render("sea")):
            with self.subTest(datacenter=datacenter.name):
                self.assertEqual(rules.check(datacenter), [])

    def test_manifests_match_schemas(self):
        for datacenter in (render("nyc"), render("nyc", OPTIONS)):
            for document in datacenter.documents:
                for version in VERSIONS if document["kind"] not in UNKNOWN else ():
                    with self.subTest(version=version, kind=document["kind"], name=rules.named(document)):
                        schemas.validate(document, version, strict=True)

    def test_unknown_field_is_rejected(self):
        document = copy.deepcopy(render("nyc").of_kind("StatefulSet")[0])
        document["spec"]["replica"] = 3
        for version in VERSIONS:
            with self.assertRaises(schemas.ValidationError):
                schemas.validate(document, version, strict=True)

    def test_chart_has_the_version_of_the_workspace(self):
        chart = yaml.safe_load((MANIFESTS / "Chart.yaml").read_text())
        version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
        self.assertEqual((chart["version"], chart["appVersion"]), (version, version))

    def test_invalid_values_are_rejected(self):
        for values, expected in (
            ("datacenter: lax", '"lax" is not in cluster.datacenters'),
            ("roles: { push: { replica: 3 } }", "replica"),
            ("roles: { push: { memory: 1GiB } }", "/roles/push/memory"),
            ("roles: { probe: { replicas: 2 } }", "/roles/probe/replicas"),
            ("roles: { message-id: { replicas: 2 } }", "at least cluster.votersPerDatacenter"),
            ("roles: { message-store: { replicas: 1 } }", "at least cluster.replicasPerDatacenter"),
            ("cluster: { retired: [nyc-message-store-2] }", "cluster.retired lists nyc-message-store-2"),
            ("archive: { locations: { nyc: /archive } }", "/archive/locations/nyc"),
            ('archive: { locations: { nyc: "s3://a" } }', "exactly the names in cluster.datacenters (nyc, mci, sea)"),
            ("archive: { serviceAccount: { annotations: { a: b } } }", "needs archive.serviceAccount.create"),
            ("backup: { url: /backups }", "/backup/url"),
            ('backup: { url: "https://example.com/backups" }', "/backup/url"),
            ("cluster: { datacenters: [{ name: nyc }, { name: nyc }] }", "lists nyc twice"),
            ("kafka: { brokerOrder: [nyc, mci] }", "kafka.brokerOrder lacks the datacenter sea"),
            ("kafka: { brokerOrder: [nyc, mci, sea, nyc] }", "/kafka/brokerOrder"),
            ('backup: { alertAfter: "48" }', "/backup/alertAfter"),
            ("backup: { recipients: [AGE-SECRET-KEY-1] }", "/backup/recipients"),
            ('backup: { recipients: [age1x], keySecretName: "" }', "backup.recipients needs backup.keySecretName"),
            ("backup: { datacenter: lax }", 'backup.datacenter is "lax"'),
            ("podAnnotations: { example.com/scrape: true }", "/podAnnotations/"),
            ("serviceAccount: { name: Nodes }", "/serviceAccount/name"),
            ("backup: { serviceAccount: { name: old, annotations: { a: b } } }", "needs backup.serviceAccount.create"),
            ("serviceAccount: { create: true, name: nyc-backup }\nbackup: { serviceAccount: { create: true } }", "both create nyc-backup"),
            ("monitoring: { runbooksUrl: docs/operations/alerts.md }", "/monitoring/runbooksUrl"),
            ("cluster: { orderingGroups: 2, storeWorkers: 3 }", "at most cluster.orderingGroups"),
            ("cluster: { buckets: 1000 }", "/cluster/buckets"),
            ("cluster: { datacenters: [{ name: nyc }, { name: sea }] }", "between nyc and sea"),
        ):
            with self.subTest(values=values):
                rendered = helm_template("nyc", values)
                self.assertNotEqual(rendered.returncode, 0)
                self.assertIn(expected, rendered.stderr)

    def test_ipv6_network_is_used_by_all_listeners(self):
        nyc = render("nyc", 'network: { cidr: "fd00::/8" }')
        for _, pod, container in nyc.workloads():
            if container["name"] == "node":
                self.assertEqual({address.rsplit(":", 1)[0] for address in nyc.config(pod, container)["listen"].values()}, {"[::]"})
        self.assertIn({"name": "TRUNKLINE_ADVERTISE__PUSH", "value": "[$(HOST)]:7102"}, workload(nyc, "push")[2]["env"])
        self.assertEqual(set(re.findall(r"^ *bind (\S*):", nyc.files(workload(nyc, "edge")[1])["edge.cfg"], re.MULTILINE)), {"[::]"})

    def test_load_balancers_need_annotations(self):
        for values, is_valid in (("{}", False), ("{ edge: false, nodes: true }", False), ("{ edge: false }", True)):
            rendered = helm_template("nyc", f"loadBalancers: {values}", flags=())
            self.assertEqual((rendered.returncode == 0, "annotations is required" in rendered.stderr), (is_valid, not is_valid), values)

    def test_backup_without_a_key_turns_encryption_off(self):
        schedule, = render("nyc", 'backup: { url: "s3://bucket/prefix", keySecretName: "" }').of_kind("CronJob")
        arguments = schedule["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["args"]
        self.assertEqual(arguments[-1], "--no-encryption")
        self.assertEqual(trunkline(*arguments, "--help").stderr, "")

    def test_config_is_merged_and_keeps_its_types(self):
        issuers = [{"issuer": "https://id.example/?a=1&b=2", "audiences": ["a", "b"]}]
        common = {"auth": {"issuers": issuers}, "limits": {"count": 10_000_000, "share": 0.5, "on": True}}
        nyc = render("nyc", json.dumps({"config": common, "roles": {"pop": {"config": {"limits": {"count": 0, "on": False}}}}}))
        push, pop = (nyc.config(*workload(nyc, role)[1:]) for role in ("push", "pop"))
        self.assertEqual(push["auth"], {"issuers": issuers, "jwks-file": f"{rules.CERTS}/jwks.json", "trust-forwarded-for": True})
        # In JSON, because Python considers 1 and 1.0 equal.
        self.assertEqual(json.dumps(push["limits"]), '{"count": 10000000, "on": true, "share": 0.5}')
        self.assertEqual(json.dumps(pop["limits"]), '{"count": 0, "on": false, "share": 0.5}')

    def test_changed_config_replaces_only_its_pods(self):
        changed = render("nyc", "roles: { pop: { config: { node: { drain-timeout: 5s } } } }")
        pairs = zip(render("nyc").of_kind(*rules.WORKLOADS), changed.of_kind(*rules.WORKLOADS))
        self.assertEqual([rules.named(old) for old, new in pairs if old != new], ["nyc-pop"])

    def test_more_stores_replace_no_pod(self):
        grown = render("nyc", "roles: { message-store: { replicas: 3 } }\ncluster: { retired: [nyc-message-store-4] }")
        self.assertEqual(rules.check(grown), [])
        self.assertEqual(workload(grown, "message-store")[0]["spec"]["replicas"], 3)
        before, after = ([found["spec"]["template"] for found in one.of_kind(*rules.WORKLOADS)] for one in (render("nyc"), grown))
        self.assertEqual(before, after)

    def test_binary_accepts_the_arguments_of_the_job(self):
        job, = render("nyc").of_kind("Job")
        arguments = job["spec"]["template"]["spec"]["containers"][0]["args"]
        self.assertIn("--if-missing", arguments)
        self.assertEqual(trunkline(*arguments, "--help").stderr, "")

    def test_load_balancers_are_additional_services(self):
        """Kubernetes cannot turn a headless Service into a load balancer. Each name has one DNS record either way."""
        direct, balanced = ({rules.named(found): found for found in render("nyc", values).of_kind("Service")} for values in ("", OPTIONS))
        for name, service in direct.items():
            self.assertEqual(balanced[name]["spec"], service["spec"])
        names = ["nyc-edge", *(name for name, _, _ in rules.pods(render("nyc")))]
        for services, suffix in ((direct, ""), (balanced, "-lb")):
            records = [(name, found["metadata"].get("annotations", {}).get(HOSTNAME)) for name, found in services.items()]
            wanted = [(name if name == "nyc-edge" else name + suffix, f"{name}.trunkline.example") for name in names]
            self.assertCountEqual([record for record in records if record[1]], wanted)

    def test_one_datacenter_runs_the_backup(self):
        self.assertEqual(render("nyc").of_kind("CronJob") + render("sea", OPTIONS).of_kind("CronJob"), [])
        nyc = render("nyc", OPTIONS)
        schedule, = nyc.of_kind("CronJob")
        job = {"kind": "Job", "metadata": schedule["metadata"], **schedule["spec"]["jobTemplate"]}
        self.assertEqual(list(rules.security(rules.Datacenter("nyc", [job]))), [])
        pod = job["spec"]["template"]["spec"]
        self.assertEqual(rules.secrets(pod), {"trust", "backup-key"})
        self.assertEqual(pod["containers"][0]["args"][-2:], ["--key-file=/etc/trunkline-backup/key", "--recipient=age1x"])
        self.assertEqual(trunkline(*pod["containers"][0]["args"], "--help").stderr, "")
        for role, port, wanted in (("edge", "clients", True), ("edge", "operators", True), ("message-store", "nodes", False)):
            self.assertEqual(rules.allows(nyc, job, workload(nyc, role)[0], port), wanted, port)

    def test_pods_get_annotations_and_labels(self):
        common = {"team": "all", "text": 'a: "b" {{ c }}\n# d', "checksum/config": "fixed"}
        own = {"podAnnotations": {"team": "own"}, "podLabels": {"team": "own", rules.COMPONENT: "other"}}
        values = {"podAnnotations": common, "podLabels": {"team": "all"}, "roles": {"pop": own}, "backup": {"url": "s3://bucket", **own}}
        pods = pod_templates(render("nyc", json.dumps(values)))
        self.assertLess({"pop", "backup", "push", "edge", "cluster-init"}, pods.keys())
        for role, pod in pods.items():
            annotations, team = pod["metadata"]["annotations"], "own" if role in ("pop", "backup") else "all"
            self.assertEqual((annotations["team"], pod["metadata"]["labels"]["team"], annotations["text"]), (team, team, common["text"]), role)
            self.assertEqual(annotations["checksum/config"] == "fixed", role in ("backup", "cluster-init"), role)

    def test_backup_can_have_its_own_service_account(self):
        identity = {"create": True, "annotations": {"example.com/role": "writer"}}
        for common, backup, used, created in (
            ({}, {}, (None, None), {}),
            ({"name": "old"}, {}, ("old", "old"), {}),
            ({}, identity, (None, "nyc-backup"), {"nyc-backup": identity["annotations"]}),
            ({"create": True}, {"name": "old"}, ("nyc-pods", "old"), {"nyc-pods": None}),
            ({"name": "1", **identity}, {}, ("1", "1"), {"1": identity["annotations"]}),
        ):
            with self.subTest(common=common, backup=backup):
                nyc = render("nyc", json.dumps({"serviceAccount": common, "backup": {"url": "s3://bucket", "serviceAccount": backup}}))
                names = {role: pod["spec"].get("serviceAccountName") for role, pod in pod_templates(nyc).items()}
                self.assertEqual(names.pop("backup"), used[1])
                self.assertEqual(set(names.values()), {used[0]})
                self.assertEqual({rules.named(found): found["metadata"].get("annotations") for found in nyc.of_kind("ServiceAccount")}, created)
        self.assertEqual(list(map(rules.named, render("sea", OPTIONS).of_kind("ServiceAccount"))), ["sea-pods"])

    def test_only_stores_get_the_identity_and_the_network_of_the_archive(self):
        def egress(datacenter):
            policy, = (found["spec"] for found in datacenter.of_kind("NetworkPolicy") if rules.named(found) == "nyc-archive")
            self.assertEqual(policy["podSelector"], {"matchLabels": {rules.COMPONENT: "message-store"}})
            return [("to" in rule, rule["ports"][0]["port"]) for rule in policy["egress"]]

        self.assertNotIn("nyc-archive", map(rules.named, render("nyc").documents))
        archive = {"locations": {"nyc": "s3://a?endpoint=http://[fd00::1]:9000&region=b", "mci": "gs://a", "sea": "s3://a?endpoint=http://c/d"}}
        identity = {"create": True, "annotations": {"example.com/role": "archive"}}
        nyc = render("nyc", json.dumps({"archive": archive | {"serviceAccount": identity}}))
        self.assertEqual(tomllib.loads(nyc.map())["archive"], archive["locations"])
        accounts = {role: pod["spec"]["serviceAccountName"] for role, pod in pod_templates(nyc).items() if "serviceAccountName" in pod["spec"]}
        self.assertEqual(accounts, {"message-store": "nyc-stores"})
        self.assertEqual([found["metadata"]["annotations"] for found in nyc.of_kind("ServiceAccount")], [identity["annotations"]])
        self.assertCountEqual(egress(nyc), [(False, 443), (False, 9000), (False, 80), (True, 988), (True, 80), (True, 80)])

        nyc = render("nyc", json.dumps({"archive": archive | {"credentialsSecretName": "archive-credentials"}}))
        self.assertEqual(rules.check(nyc), [])
        self.assertEqual([rules.named(found) for found, pod, _ in nyc.workloads() if "archive-credentials" in rules.secrets(pod)], ["nyc-message-store"])
        self.assertEqual(egress(nyc), [(False, 443), (False, 9000), (False, 80)])

    def test_only_allowed_webhooks_get_a_key_and_a_network_policy(self):
        for nyc, is_on in ((render("nyc"), False), (render("nyc", OPTIONS), True)):
            holders = [rules.named(found) for found, pod, _ in nyc.workloads() if "webhook-key" in rules.secrets(pod)]
            self.assertEqual(holders, ["nyc-pop"] if is_on else [])
            self.assertEqual("nyc-webhooks" in map(rules.named, nyc.of_kind("NetworkPolicy")), is_on)

    def test_kafka_has_a_port_for_each_datacenter(self):
        nyc = render("nyc", "cluster: { datacenters: [{ name: nyc, roundTripMs: { sea: 70 } }, { name: sea }] }")
        brokers = nyc.config(*workload(nyc, "pop")[1:])["kafka"]["brokers"]
        self.assertEqual(brokers, "nyc=nyc-edge.trunkline.example:9092,sea=sea-edge.trunkline.example:9092")
        self.assertIn("bind :9092-9094\n", nyc.files(workload(nyc, "edge")[1])["edge.cfg"])
        service = next(found for found in nyc.of_kind("Service") if rules.named(found) == "nyc-edge")
        self.assertEqual([port["port"] for port in service["spec"]["ports"]], [7101, 7120, 9092, 9093, 9094])

    def test_removed_datacenter_keeps_its_broker_id_and_port(self):
        def kafka(sea):
            _, pod, edge = workload(sea, "edge", "sea")
            service = next(found for found in sea.of_kind("Service") if rules.named(found) == "sea-edge")
            brokers = sea.config(*workload(sea, "pop", "sea")[1:])["kafka"]["brokers"]
            return brokers, sea.files(pod), edge["ports"], service, sea.of_kind("NetworkPolicy")

        remaining = "cluster: { datacenters: [{ name: nyc, roundTripMs: { sea: 70 } }, { name: sea }] }"
        sea = render("sea", remaining + "\nkafka: { brokerOrder: [nyc, mci, sea] }")
        self.assertEqual(rules.check(sea), [])
        self.assertEqual(kafka(sea), kafka(render("sea")))
        self.assertEqual([rules.named(found) for found in sea.documents if "mci-" in json.dumps(found)], ["sea-pop"])

    def test_kafka_can_be_turned_off(self):
        nyc = render("nyc", "kafka: { enabled: false }")
        self.assertNotIn("kafka", nyc.config(*workload(nyc, "pop")[1:])["listen"])
        self.assertNotIn("kafka-endpoints", nyc.config(*workload(nyc, "probe")[1:])["probe"])
        service = next(found for found in nyc.of_kind("Service") if rules.named(found) == "nyc-edge")
        self.assertEqual([port["port"] for port in service["spec"]["ports"]], [7101, 7120])

    def test_memory_limits_match_compose(self):
        services = yaml.safe_load((ROOT / "deploy/compose/nodes.yml").read_text())["services"]
        for workload, _, container in render("nyc").workloads():
            name = rules.labels(workload)[rules.COMPONENT]
            limit = container["resources"]["limits"]["memory"]
            self.assertEqual(rules.size(limit), rules.size(services[name]["mem_limit"]), name)

    def test_the_prometheus_operator_has_the_same_rules_and_the_address_of_the_runbooks(self):
        groups = yaml.safe_load((ROOT / "deploy/alerts/trunkline.yml").read_text())["groups"]
        for values, urls in (
            (OPTIONS, ["https://nyc-edge.trunkline.example:7120/runbooks/alerts"]),
            ('monitoring: { enabled: true, runbooksUrl: "https://wiki.example/?a=1&b=2" }', ["https://wiki.example/?a=1&b=2"]),
            ("monitoring: { enabled: true }\nloadBalancers: { edge: false }", []),
        ):
            rule, = render("nyc", values).of_kind("PrometheusRule")
            self.assertEqual(rule["spec"]["groups"][: len(groups)], groups)
            added = [found for group in rule["spec"]["groups"][len(groups) :] for found in group["rules"]]
            self.assertEqual(added, [{"record": "trunkline:runbooks:custom", "expr": "vector(1)", "labels": {"url": url}} for url in urls])

    def test_cert_manager_issues_one_certificate_per_role(self):
        nyc = render("nyc", OPTIONS)
        issuer, = nyc.of_kind("Issuer")
        issued = {found["spec"]["secretName"]: found["spec"] for found in nyc.of_kind("Certificate")}
        self.assertEqual(issued.keys(), {name for name in mounted_secrets(nyc) if name.endswith("-tls")})
        for secret, spec in issued.items():
            role = secret.removesuffix("-tls")
            wanted = set() if role == "edge" else {f"{name}.trunkline.trunkline.internal" for name in ("node", *role.replace("push-pop", "push pop").split())}
            self.assertEqual({name for name in spec["dnsNames"] if name.endswith(".trunkline.internal")}, wanted)
            self.assertEqual("client auth" in spec["usages"], role != "edge", role)
            self.assertEqual(spec["issuerRef"]["name"], rules.named(issuer))
            self.assertGreater(int(spec["renewBefore"].removesuffix("h")), 24 * EXPIRY_ALERT_DAYS)
        for secret in ("edge-tls", "message-id-tls", "push-pop-tls"):
            self.assertIn("nyc-edge.trunkline.example", issued[secret]["dnsNames"])


class Plan(unittest.TestCase):
    """The output of `trunkline plan --emit kubernetes` deploys as it is."""

    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def plan(self, *changes):
        """Uses fixed measurements, so that new ones do not break the tests."""
        command = [TRUNKLINE, "plan", f"--measured={ROOT}/capacity/tests/measured.toml", "--emit=kubernetes"]
        return subprocess.run([*command, *(f"--what-if={change}" for change in changes)], check=True, capture_output=True, text=True).stdout

    def map_error(self, text):
        """Returns the error of `trunkline cluster init`, which validates the map before it calls a node."""
        (self.directory / "map.toml").write_text(text)
        return trunkline("cluster", "init", "--map", self.directory / "map.toml", "--timeout=100ms").stderr

    def test_sixteen_stores_get_services_and_a_map(self):
        values = self.plan("retention=73d")
        datacenters = [render(name, values) for name in ("nyc", "mci", "sea")]
        for datacenter in datacenters:
            self.assertEqual(rules.check(datacenter), [])
            stores = [name for name in map(rules.named, datacenter.of_kind("Service")) if "-message-store-" in name]
            self.assertCountEqual(stores, [f"{datacenter.name}-message-store-{number}" for number in range(1, 17)])
            self.assertEqual(datacenter.map(), datacenters[0].map())
        text = datacenters[0].map()
        self.assertIn("nyc-message-id-1:7104", self.map_error(text), "the map is valid, and its first node is unreachable")
        self.assertIn("map.toml: ", self.map_error(text.replace('"sea-message-store-16"', '"sea-message-store-15"')))

    def test_inputs_reach_the_map(self):
        values = self.plan("measured.nyc-sea=81ms", "trunkline.voters=5", "copies=3", "ordering-group-throughput=1000/s")
        nyc = render("nyc", values)
        self.assertEqual(rules.check(nyc), [])
        found = tomllib.loads(nyc.map())
        self.assertEqual(found["datacenters"][0], {"name": "nyc", "round-trip-ms": {"mci": 33, "sea": 81}})
        keys = ("voters-per-datacenter", "replicas-per-datacenter", "ordering-groups", "position-groups")
        self.assertEqual([found[key] for key in keys], [5, 3, 10, 2])

    def test_push_pods_have_all_local_voters_as_seeds(self):
        mci = render("mci")
        voters = ["mci-message-id-1", "mci-message-id-2", "mci-message-id-3", "nyc-message-id-1", "sea-message-id-1"]
        seeds = mci.config(*workload(mci, "push", "mci")[1:])["cluster"]["seeds"]
        self.assertCountEqual(seeds, [f"{voter}:7104" for voter in voters])

    def test_small_and_large_loads_render(self):
        for changes in (("load.topics=10", "consumers=10"), ("message-size=100B", "messages-per-topic=10000000/day", "retention=1d")):
            with self.subTest(changes=changes):
                nyc = render("nyc", self.plan(*changes))
                self.assertEqual(rules.check(nyc), [])
                pops, edge = workload(nyc, "pop")[0]["spec"]["replicas"], nyc.files(workload(nyc, "edge")[1])["edge.cfg"]
                self.assertIn(f"server-template pop {2 * max(pops, 4)} ", edge)

    def test_stores_get_the_planned_disk_and_cache(self):
        nyc = render("nyc", self.plan() + "storageClasses: { ssd: fast, hdd: large }")
        stores, pod, container = workload(nyc, "message-store")
        claim = stores["spec"]["volumeClaimTemplates"][0]["spec"]
        self.assertEqual((claim["storageClassName"], claim["resources"]["requests"]["storage"]), ("large", "3712Gi"))
        self.assertEqual(nyc.config(pod, container)["storage"], {"block-cache": "2GiB"})

    def test_nodes_accept_their_configuration(self):
        certs = self.directory / "certs"
        self.assertEqual(trunkline("certs", "init", "--dir", certs).returncode, 0)
        single_sign_on = re.search(r"```yaml\n(.*?)```", (ROOT / "docs/operations/single-sign-on.md").read_text(), re.DOTALL)[1]
        nyc = render("nyc", json.dumps(yaml.safe_load(self.plan()) | yaml.safe_load(single_sign_on)))
        self.assertIn("sso-client-id", nyc.config(*workload(nyc, "message-id")[1:])["console"])
        for found, pod, container in nyc.workloads():
            if container["name"] == "node":
                roles = container["args"][1]
                file = self.directory / "node.toml"
                file.write_text(nyc.files(pod)["node.toml"].replace(rules.CERTS, str(certs / rules.certificate(found))))
                advertise = (f"--set=advertise.{role}=node:7100" for role in roles.split(","))
                checked = trunkline("config", "check", roles, "--config", file, *advertise)
                self.assertEqual(checked.returncode, 0, checked.stderr)


def pod_templates(datacenter):
    """Returns the template of each kind of pod, by its role."""
    owners = datacenter.of_kind(*rules.WORKLOADS, "Job") + [found["spec"]["jobTemplate"] for found in datacenter.of_kind("CronJob")]
    return {found["spec"]["template"]["metadata"]["labels"][rules.COMPONENT]: found["spec"]["template"] for found in owners}


def mounted_secrets(datacenter):
    return {name for _, pod, _ in datacenter.workloads((*rules.WORKLOADS, "Job")) for name in rules.secrets(pod)}


def print_secrets(*arguments):
    """Runs deploy/kubernetes/secrets, and returns the Namespace and the Secrets."""
    printed = subprocess.run([MANIFESTS / "secrets", *arguments], check=True, capture_output=True, text=True)
    return list(yaml.safe_load_all(printed.stdout))


class Secrets(unittest.TestCase):
    def setUp(self):
        self.certs = Path(self.enterContext(tempfile.TemporaryDirectory()))
        roles = [name.removesuffix("-tls") for name in mounted_secrets(render("nyc")) if name.endswith("-tls")]
        files = [f"{role}/{file}" for role in roles for file in ("tls.crt", "tls.key")]
        # Each file contains its own path.
        for file in ("ca.pem", "jwks.json", "admin.token", "probe/token", "private/ca.key", "private/token.key", *files):
            (self.certs / file).parent.mkdir(exist_ok=True)
            (self.certs / file).write_text(file)

    def secrets(self, *options):
        decode = lambda data: {key: base64.b64decode(value).decode() for key, value in data.items()}
        return {rules.named(secret): decode(secret["data"]) for secret in print_secrets(*options, self.certs)[1:]}

    def new_ca(self, key):
        command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ed25519", "-subj", "/CN=test", "-keyout", self.certs / key]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def test_pods_get_the_files_of_their_role(self):
        secrets = self.secrets()
        self.assertEqual(secrets.keys(), mounted_secrets(render("nyc")))
        self.assertEqual(secrets.pop("trust"), {"ca.pem": "ca.pem", "jwks.json": "jwks.json"})
        self.assertEqual(secrets.pop("probe-token"), {"token": "probe/token"})
        for name, files in secrets.items():
            self.assertEqual(files, {file: f"{name.removesuffix('-tls')}/{file}" for file in ("tls.crt", "tls.key")})

    def test_secrets_of_the_archive_are_included_if_they_exist(self):
        for name, file in (("archive-key", "archive.key"), ("archive-credentials", "archive-credentials.toml")):
            (self.certs / "message-store" / file).write_text(name)
            self.assertEqual(self.secrets()[name], {file: name})

    def test_namespace_is_restricted(self):
        namespace, *secrets = print_secrets(self.certs, "other")
        self.assertEqual(namespace["metadata"], {"name": "other", "labels": {"pod-security.kubernetes.io/enforce": "restricted"}})
        self.assertEqual({secret["metadata"]["namespace"] for secret in secrets}, {"other"})

    def test_cert_manager_gets_the_signing_ca(self):
        signing, other = self.new_ca("private/ca.key"), self.new_ca("private/other.key")
        for bundle in (signing + other, other + signing):
            (self.certs / "ca.pem").write_text(bundle)
            secrets = self.secrets("--cert-manager")
            self.assertEqual(secrets.keys(), {"trust", "probe-token", "ca"})
            self.assertEqual(secrets["ca"]["tls.crt"], signing.strip())


def workload(datacenter, name, prefix="nyc"):
    """Returns a workload of the datacenter, its pod and its container."""
    return next(found for found in datacenter.workloads() if rules.named(found[0]) == f"{prefix}-{name}")


def without(datacenter, kind, name):
    datacenter.documents.remove(next(found for found in datacenter.of_kind(kind) if rules.named(found) == f"nyc-{name}"))


def configured(datacenter, kind, old, new):
    """Edits the configuration file of one kind of pod."""
    found = next(found for found in datacenter.of_kind("ConfigMap") if rules.named(found) == f"nyc-{kind}")
    found["data"] = {name: text.replace(old, new) for name, text in found["data"].items()}


# Deliberate mistakes, each with the rule that must report it.
MISTAKES = [
    ("resources", lambda nyc: workload(nyc, "push")[2]["resources"].pop("limits")),
    ("resources", lambda nyc: workload(nyc, "push")[2]["resources"]["requests"].update(memory="1Mi")),
    ("resources", lambda nyc: workload(nyc, "message-store")[2]["resources"]["limits"].update(cpu="2")),
    ("probes", lambda nyc: workload(nyc, "edge")[2].pop("readinessProbe")),
    ("probes", lambda nyc: workload(nyc, "pop")[2]["livenessProbe"]["grpc"].pop("service")),
    ("security", lambda nyc: workload(nyc, "push")[1]["securityContext"].pop("runAsNonRoot")),
    ("security", lambda nyc: workload(nyc, "push")[2]["securityContext"].update(readOnlyRootFilesystem=False)),
    ("security", lambda nyc: workload(nyc, "edge")[2].pop("securityContext")),
    ("tls", lambda nyc: configured(nyc, "message-store", "[node]", "[node]\ninsecure = true")),
    ("tls", lambda nyc: configured(nyc, "push", "[tls]", '[tls]\nmode = "allow"')),
    ("tls", lambda nyc: configured(nyc, "push", "cert = ", "# cert = ")),
    ("tls", lambda nyc: workload(nyc, "pop")[2]["env"].append({"name": "TRUNKLINE_TLS__MODE", "value": "allow"})),
    ("keys", lambda nyc: workload(nyc, "push")[1]["volumes"].append({"name": "more", "secret": {"secretName": "ca"}})),
    ("keys", lambda nyc: workload(nyc, "edge")[1].update(volumes=workload(nyc, "push")[1]["volumes"])),
    ("keys", lambda nyc: [mount.update(subPath="tls.crt") for mount in workload(nyc, "pop")[2]["volumeMounts"]]),
    ("ports", lambda nyc: configured(nyc, "message-store", "0.0.0.0:7106", "0.0.0.0:7107")),
    ("ports", lambda nyc: workload(nyc, "message-id")[2]["readinessProbe"]["grpc"].update(port=7105)),
    ("ports", lambda nyc: workload(nyc, "message-id")[2]["env"][-1].update(value="$(TRUNKLINE_NODE__NAME):7105")),
    ("ports", lambda nyc: workload(nyc, "push")[2]["ports"].append({"name": "subscription-position", "containerPort": 7120})),
    ("ports", lambda nyc: workload(nyc, "push")[1]["volumes"].clear()),
    ("environment", lambda nyc: workload(nyc, "pop")[2]["env"].reverse()),
    ("termination", lambda nyc: workload(nyc, "edge")[1].update(terminationGracePeriodSeconds=20)),
    ("termination", lambda nyc: configured(nyc, "pop", "[node]", '[node]\ndrain-timeout = "60s"')),
    ("budgets", lambda nyc: without(nyc, "PodDisruptionBudget", "pop")),
    ("budgets", lambda nyc: nyc.of_kind("PodDisruptionBudget")[0]["spec"].update(maxUnavailable=0)),
    ("anti_affinity", lambda nyc: workload(nyc, "message-store")[1].pop("affinity")),
    ("anti_affinity", lambda nyc: workload(nyc, "push")[1]["topologySpreadConstraints"].pop()),
    ("services", lambda nyc: nyc.of_kind("Service")[0]["spec"]["selector"].update({rules.COMPONENT: "proxy"})),
    ("services", lambda nyc: nyc.of_kind("Service")[0]["spec"]["ports"][0].update(targetPort=80)),
    ("default_deny", lambda nyc: without(nyc, "NetworkPolicy", "default-deny")),
    ("connections", lambda nyc: without(nyc, "NetworkPolicy", "from-edge")),
    ("connections", lambda nyc: without(nyc, "NetworkPolicy", "to-edge")),
    ("connections", lambda nyc: [policy["spec"].update(egress=[{"ports": [{"port": 7104}]}]) for policy in nyc.of_kind("NetworkPolicy")]),
    ("names", lambda nyc: workload(nyc, "message-id")[0]["spec"].update(replicas=4)),
    ("names", lambda nyc: workload(nyc, "message-id")[0]["spec"].pop("ordinals")),
    ("names", lambda nyc: configured(nyc, "cluster-init", "nyc-message-store-2", "nyc-message-store-9")),
    ("names", lambda nyc: without(nyc, "Service", "pop-2")),
]


class Rules(unittest.TestCase):
    def test_each_mistake_is_reported(self):
        for number, (rule, make_mistake) in enumerate(MISTAKES):
            with self.subTest(rule=rule, number=number):
                nyc = copy.deepcopy(render("nyc"))
                make_mistake(nyc)
                complaints = rules.check(nyc)
                self.assertTrue(any(complaint.startswith(f"{rule}: ") for complaint in complaints), complaints)

    def test_every_rule_is_tested(self):
        self.assertEqual({rule for rule, _ in MISTAKES}, {rule.__name__ for rule in rules.RULES})
