"""Checks that the manifests of deploy/kubernetes render, match the Kubernetes schemas and agree with the rest of deploy/."""

import base64
import copy
import functools
import subprocess
import tempfile
import unittest
from pathlib import Path

import kubernetes_validate.utils as schemas
import yaml

import rules

ROOT = Path(__file__).resolve().parents[2]
MANIFESTS = ROOT / "deploy/kubernetes"
OPTIONS = ("load-balancers", "monitoring", "cert-manager")
# From the oldest version that enables all features we use by default, to the newest with a schema.
VERSIONS = ("1.28", schemas.latest_version())
# The kinds of the Prometheus Operator and cert-manager, which have no Kubernetes schema.
UNKNOWN = ("ServiceMonitor", "PrometheusRule", "Issuer", "Certificate")
# The threshold of the alert TrunklineCertificateExpiresInAMonth.
EXPIRY_ALERT_DAYS = 30

# Without a cache, the validator reads a megabyte for each document.
schemas.schema_contents = functools.cache(schemas.schema_contents)


@functools.cache
def render(datacenter, *components):
    """Renders a datacenter's overlay, with optional components added."""
    with tempfile.TemporaryDirectory(dir=MANIFESTS) as folder:
        text = yaml.safe_load((MANIFESTS / datacenter / "kustomization.yaml").read_text())
        text["components"] += [f"../{component}" for component in components]
        (Path(folder) / "kustomization.yaml").write_text(yaml.safe_dump(text))
        rendered = subprocess.run(["kubectl", "kustomize", folder], check=True, capture_output=True, text=True)
    return rules.Datacenter(datacenter, list(yaml.load_all(rendered.stdout, yaml.CSafeLoader)))


class Manifests(unittest.TestCase):
    def test_each_datacenter_follows_the_rules(self):
        for datacenter in (render("nyc"), render("nyc", *OPTIONS), render("mci"), render("sea")):
            with self.subTest(datacenter=datacenter.name):
                self.assertEqual(rules.check(datacenter), [])

    def test_manifests_match_schemas(self):
        for datacenter in (render("nyc"), render("nyc", *OPTIONS), render("mci"), render("sea")):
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

    def test_settings_are_applied(self):
        documents = render("nyc", *OPTIONS).documents
        text = yaml.safe_dump([document for document in documents if document["kind"] != "ConfigMap"])
        for left in ("NETWORK", "DOMAIN"):
            self.assertNotIn(left, text)

    def test_memory_limits_match_compose(self):
        services = yaml.safe_load((ROOT / "deploy/compose/nodes.yml").read_text())["services"]
        for workload, _, container in render("nyc").workloads():
            name = rules.labels(workload)[rules.COMPONENT]
            limit = container["resources"]["limits"]["memory"]
            self.assertEqual(rules.size(limit), rules.size(services[name]["mem_limit"]), name)

    def test_the_prometheus_operator_has_the_same_rules(self):
        alerts = yaml.safe_load((ROOT / "deploy/alerts/trunkline.yml").read_text())
        rule, = render("nyc", *OPTIONS).of_kind("PrometheusRule")
        self.assertEqual(rule["spec"], alerts, "`make rules` takes them over")

    def test_cert_manager_issues_one_certificate_per_role(self):
        nyc = render("nyc", *OPTIONS)
        issuer, = nyc.of_kind("Issuer")
        issued = {found["spec"]["secretName"]: found["spec"] for found in nyc.of_kind("Certificate")}
        self.assertEqual(issued.keys(), {name for name in mounted_secrets(nyc) if name.endswith("-tls")})
        for secret, spec in issued.items():
            role = secret.removesuffix("-tls")
            wanted = set() if role == "edge" else {f"{name}.trunkline.trunkline.internal" for name in ("node", role)}
            self.assertEqual({name for name in spec["dnsNames"] if name.endswith(".trunkline.internal")}, wanted)
            self.assertEqual("client auth" in spec["usages"], role != "edge", role)
            self.assertEqual(spec["issuerRef"]["name"], rules.named(issuer))
            self.assertGreater(int(spec["renewBefore"].removesuffix("h")), 24 * EXPIRY_ALERT_DAYS)
        for secret in ("edge-tls", "message-id-tls"):
            self.assertIn("nyc-edge.trunkline.example", issued[secret]["dnsNames"])


def mounted_secrets(datacenter):
    return {name for _, pod, _ in datacenter.workloads((*rules.WORKLOADS, "Job")) for name in rules.secrets(pod)}


def print_secrets(*arguments):
    """Runs deploy/kubernetes/secrets, and returns the Secrets."""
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
        return {rules.named(secret): decode(secret["data"]) for secret in print_secrets(*options, self.certs)}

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

    def test_cert_manager_gets_the_signing_ca(self):
        signing, other = self.new_ca("private/ca.key"), self.new_ca("private/other.key")
        for bundle in (signing + other, other + signing):
            (self.certs / "ca.pem").write_text(bundle)
            secrets = self.secrets("--cert-manager")
            self.assertEqual(secrets.keys(), {"trust", "probe-token", "ca"})
            self.assertEqual(secrets["ca"]["tls.crt"], signing.strip())


def workload(datacenter, name):
    """Returns a workload of the datacenter, its pod and its container."""
    return next(found for found in datacenter.workloads() if rules.named(found[0]) == f"nyc-{name}")


def without(datacenter, kind, name):
    datacenter.documents.remove(next(found for found in datacenter.of_kind(kind) if rules.named(found) == f"nyc-{name}"))


def configured(datacenter, kind, old, new):
    """Edits the configuration file of one kind of node."""
    _, pod, _ = workload(datacenter, kind)
    for found in datacenter.of_kind("ConfigMap"):
        if rules.named(found) in (volume.get("configMap", {}).get("name") for volume in pod["volumes"]):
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
    ("ports", lambda nyc: workload(nyc, "push")[2]["ports"][0].update(name="subscription-position")),
    ("ports", lambda nyc: workload(nyc, "push")[1]["volumes"].clear()),
    ("environment", lambda nyc: workload(nyc, "pop")[2]["env"].reverse()),
    ("termination", lambda nyc: workload(nyc, "edge")[1].update(terminationGracePeriodSeconds=20)),
    ("termination", lambda nyc: configured(nyc, "pop", "[listen]", '[node]\ndrain-timeout = "60s"\n[listen]')),
    ("budgets", lambda nyc: without(nyc, "PodDisruptionBudget", "pop")),
    ("budgets", lambda nyc: nyc.of_kind("PodDisruptionBudget")[0]["spec"].update(maxUnavailable=0)),
    ("anti_affinity", lambda nyc: workload(nyc, "message-store")[1].pop("affinity")),
    ("anti_affinity", lambda nyc: workload(nyc, "push")[1]["topologySpreadConstraints"].pop()),
    ("services", lambda nyc: nyc.of_kind("Service")[0]["spec"]["selector"].update({rules.COMPONENT: "proxy"})),
    ("services", lambda nyc: nyc.of_kind("Service")[0]["spec"]["ports"][0].update(targetPort=80)),
    ("default_deny", lambda nyc: without(nyc, "NetworkPolicy", "nothing")),
    ("names", lambda nyc: workload(nyc, "message-id")[0]["spec"].update(replicas=4)),
    ("names", lambda nyc: workload(nyc, "message-id")[0]["spec"].pop("ordinals")),
    ("names", lambda nyc: configured(nyc, "message-id", "nyc-message-store-2", "nyc-message-store-9")),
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
