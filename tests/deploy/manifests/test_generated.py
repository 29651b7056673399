"""Checks the files of `trunkline cluster generate` with the programs that read them."""

import os
import re
import subprocess
import tempfile
import tomllib
import unittest
from pathlib import Path

import rules
import yaml
from test_manifests import ROOT, TRUNKLINE, render, workload

# YAML reads the second name as a boolean, unless it is quoted.
NAMES = ("eu-west-1", "no", "lon", "par", "waw")
SETTINGS = '[config.pop]\nwebhook-hosts = ["*.example.com"]\n[role-config.message-store.storage]\nblock-cache = "1GiB"\n'
ARCHIVE = 'archive = "s3://bucket/prefix?region=a&endpoint=https://s3.example"\narchive-credentials = "credentials.toml"'
MACHINE = 'machine = "10.{index}.0.1"'
FLEET = "\n".join(
    ['client-address = "{name}.example.com"']
    + [f'frontends.{{name}}-frontend-{number} = "10.{{index}}.0.{number}"' for number in range(1, 5)]
    + [f'stores.{{name}}-store-{number} = "10.{{index}}.1.{number}"' for number in range(1, 3)]
)
# Answers the script `machine`, and has Compose print the merged file in place of starting it.
DOCKER = '#!/bin/sh\n[ "$1" = compose ] || exit 0\nshift\nexec docker-compose "$@"\n'


def description(count, head="", machines=""):
    text = f'name = "prod"\n{head}\n{ARCHIVE if count > 1 else ""}\n'
    for index, name in enumerate(NAMES[:count]):
        times = ", ".join(f"{other} = 20" for other in NAMES[index + 1 : count])
        text += f'[[datacenters]]\nname = "{name}"\nround-trip-ms = {{ {times} }}\n{machines.format(name=name, index=index)}\n'
    return text + SETTINGS


class Generated(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def output(self, *command, **options):
        done = subprocess.run(command, capture_output=True, text=True, **options)
        self.assertEqual(done.returncode, 0, f"{command}: {done.stderr}")
        return done.stdout

    def generate(self, text, encoding="utf-8"):
        file = Path(tempfile.mkdtemp(dir=self.directory)) / "cluster.toml"
        file.write_bytes(text.encode(encoding))
        file.with_name("credentials.toml").write_bytes('AWS_ACCESS_KEY_ID = "a"\r\nAWS_SECRET_ACCESS_KEY = "b"'.encode(encoding))
        self.output(TRUNKLINE, "cluster", "generate", file)
        return file.with_name(tomllib.loads(text)["name"])

    def test_examples_are_current(self):
        self.output(ROOT / "scripts/deploy-examples", TRUNKLINE, self.directory)
        files = [file.relative_to(self.directory) for file in self.directory.rglob("*") if file.is_file()]
        self.assertIn(Path("compose/nyc.yml"), files)
        for file in files:
            expected = (self.directory / file).read_text()
            self.assertEqual((ROOT / "deploy" / file).read_text(), expected, f"run scripts/deploy-examples for {file}")

    def test_every_process_passes_config_check_and_is_in_the_map(self):
        for count, machines in ((1, MACHINE), (2, FLEET), (3, MACHINE), (5, MACHINE)):
            with self.subTest(count=count):
                output, nodes = self.generate(description(count, machines=machines)), []
                for unit in output.glob("machines/*/*.service"):
                    roles = re.search(r"ExecStart=\S+ serve (\S+)", unit.read_text())[1]
                    text = unit.with_name(unit.stem.removeprefix("trunkline@") + ".toml").read_text()
                    (self.directory / "node.toml").write_text(text.replace("/etc/trunkline", str(unit.parent)))
                    self.output(TRUNKLINE, "config", "check", roles, "--config", self.directory / "node.toml")
                    config = tomllib.loads(text)
                    self.assertEqual(list(rules.weaknesses(config)), [])
                    self.assertEqual("storage" in config, "message-store" in roles)
                    self.assertEqual(len(config.get("archive", {})), 2 if count > 1 and "message-store" in roles else 0)
                    nodes += [(role, address) for role, address in config["advertise"].items() if role not in ("push", "pop", "probe")]
                listed = tomllib.loads((output / "map.toml").read_text())["nodes"]
                self.assertCountEqual([(node["role"], node["address"]) for node in listed], nodes)

    def test_systemd_accepts_and_enables_the_units(self):
        output = self.generate((ROOT / "deploy/cluster.example.toml").read_text())
        folder = self.directory / "etc/systemd/system"
        folder.mkdir(parents=True)
        for unit in output.glob("machines/fra-frontend-1/*.service"):
            (folder / unit.name).write_text(unit.read_text().replace("/usr/local/bin/trunkline", "/bin/true"))
        units = list(folder.iterdir())
        self.output("systemd-analyze", "verify", "--man=no", *units)
        self.output("systemctl", f"--root={self.directory}", "enable", *(unit.name for unit in units))
        self.assertEqual(len(list(folder.glob("multi-user.target.wants/*"))), 4)

    def test_compose_machines_know_each_other(self):
        docker = self.directory / "docker"
        docker.write_text(DOCKER)
        docker.chmod(0o755)
        environment = os.environ | {"PATH": f"{self.directory}:{os.environ['PATH']}", "OPEN_FILES": "65536"}
        for count in (1, 5):
            head = 'platform = "compose"\nstores-per-datacenter = 3\nmemory-limits.message-store = "8GiB"'
            machine = self.generate(description(count, head, MACHINE)) / "machines/eu-west-1"
            services = yaml.safe_load(self.output(machine / "machine", "eu-west-1", "config", env=environment))["services"]
            store, edge = services["eu-west-1-message-store-3"], services["eu-west-1-edge"]
            self.assertEqual((store["ports"][0]["target"], int(store["mem_limit"])), (7306, 8 << 30))
            self.assertEqual("waw-message-id-3=10.4.0.1" in store.get("extra_hosts", []), count == 5)
            self.assertEqual(max(port["target"] for port in edge["ports"]), 9092 + count)
            for line in (f"bind :9092-{9092 + count}\n", "presetenv CLUSTER prod\n"):
                self.assertIn(line, (machine / "config/edge.cfg").read_text())
            for name, service in services.items():
                mounts = {volume["target"]: volume["source"] for volume in service["volumes"]}
                self.assertTrue(Path(mounts[rules.CERTS], "tls.key").exists(), name)
                if name.endswith("-1"):
                    _, roles, _, file = service["command"]
                    text = (machine / "config" / Path(file).name).read_text()
                    (self.directory / "node.toml").write_text(text.replace(rules.CERTS, mounts[rules.CERTS]))
                    self.output(TRUNKLINE, "config", "check", roles, "--config", self.directory / "node.toml", env=service["environment"])

    def test_chart_derives_the_generated_map_from_the_values(self):
        def nodes_by_name(text):
            found = tomllib.loads(text)
            return found | {"nodes": sorted(found["nodes"], key=lambda node: node["name"])}

        texts = [description(count, 'platform = "kubernetes"\ndomain = "example.com"') for count in (1, 2, 5)]
        for text in (*texts, (ROOT / "tests/deploy/kubernetes/cluster.toml").read_text()):
            output = self.generate(text)
            name = tomllib.loads(text)["datacenters"][-1]["name"]
            datacenter = render(name, (output / f"values/{name}.yaml").read_text())
            self.assertEqual(nodes_by_name(datacenter.map()), nodes_by_name((output / "map.toml").read_text()))
            if text in texts:
                self.assertEqual(rules.check(datacenter), [])

    def test_chart_keeps_the_position_of_a_removed_datacenter(self):
        text = description(3, 'platform = "kubernetes"\ndomain = "example.com"').replace('name = "no"', 'name = "no"\nremoved = true')
        lon = render("lon", (self.generate(text) / "values/lon.yaml").read_text())
        brokers = lon.config(*workload(lon, "pop", "lon")[1:])["kafka"]["brokers"]
        self.assertEqual(brokers, ",".join(f"{name}={name}-edge.example.com:9092" for name in NAMES[:3]))
        self.assertEqual([found["name"] for found in tomllib.loads(lon.map())["datacenters"]], ["eu-west-1", "lon"])

    def test_files_from_windows_give_the_same_result(self):
        text = description(3, machines=MACHINE)
        forms = ((text, "utf-8"), (text.replace("\n", "\r\n"), "utf-8-sig"), (text.replace("\n", "\r\n"), "utf-16"))
        configs = {(self.generate(*form) / "machines/lon/lon.toml").read_text() for form in forms}
        self.assertEqual(len(configs), 1)

    def test_invalid_setting_names_its_line_and_writes_nothing(self):
        file = self.directory / "cluster.toml"
        for setting, cause in (("calls-max = 0", "at least 1"), ("call-max = 1", "unknown field"), ('calls-max = "a"', "calls-max")):
            text = description(1, machines=MACHINE) + f"[config.clients]\n{setting}\n"
            file.write_text(text)
            done = subprocess.run([TRUNKLINE, "cluster", "generate", file], capture_output=True, text=True)
            self.assertEqual(done.returncode, 2)
            self.assertRegex(done.stderr, f"cluster.toml, line {len(text.splitlines())}: .*{cause}")
            self.assertEqual(list(self.directory.iterdir()), [file])
