"""With `--json`, every command prints all that its text shows, errors included."""

import json
import re
import subprocess

import pytest
from harness.client import TIMEOUT
from harness.cluster import BINARY, ROOT
from upgrade import surface
from harness.web import Web

# At least one line for each command, in an order in which they succeed. Those that start with "!" fail, and "?" may.
# Each line runs as text and as JSON, with different values for NAME and DC.
SCRIPT = f"""
certs init --dir NAME-certs --cluster NAME --host NAME.example
certs renew --dir NAME-certs
certs client --dir NAME-certs --subject NAME --out NAME-client
certs rotate-ca start --dir NAME-certs
certs add-archive-key --dir NAME-certs
certs show --dir NAME-certs
token create --dir NAME-certs --subject NAME
token rotate-key start --dir NAME-certs
config show --config {ROOT}/deploy/examples/nyc.toml --set node.name=NAME
!config check --config NAME.toml
!serve push --config NAME.toml
!dev --base-port 65535
profile set NAME --endpoints NAME.example:7101 --admin NAME.example:7120 --ca NAME-certs/ca.pem
profile use NAME
profile show NAME
profile list
profile delete NAME
plan --datacenters NAME,DC --emit cluster
plan --retention 1d
cluster generate {ROOT}/deploy/systemd/cluster.toml --out NAME-generated
completions bash
!man-pages /dev/null/NAME
topics create NAME --label team=NAME-team
topics update NAME --retention-age 200d
subscribe NAME NAME-c --ack-mode explicit --dead-letter NAME-dead --label team=NAME-team --filter attributes:NAME
subscriptions update NAME NAME-c --ack-deadline 2m
push NAME NAME-1 --ack ordered --key NAME-key --attribute NAME=NAME-value
push NAME NAME-2 --ack ordered --attribute NAME=NAME-value
push NAME-new NAME-3
topics create NAME-table --cleanup-policy compact
push NAME-table NAME-5 --key NAME-key
get NAME-table NAME-key --consistent
!get NAME-table NAME-absent
topics create NAME-wide --partitions 2
!topics update NAME-wide --partitions 3
subscribe NAME-wide NAME-c
topics describe NAME-wide
subscriptions describe NAME-wide NAME-c
seek NAME-wide NAME-c --partition 1 --to earliest --yes
push NAME NAME-4 --ack ordered --delay 1h
topics list
topics describe NAME
!topics describe NAME2
subscriptions list
subscriptions describe NAME NAME-c
lag NAME
consumer-groups reset NAME-g NAME --to latest --dry-run
!consumer-groups reset NAME-g NAME --to earliest
consumer-groups reset NAME-g NAME --offset 1 --yes
consumer-groups list --topic NAME
consumer-groups describe NAME-g
consumer-groups delete-offsets NAME-g NAME --yes
consumer-groups delete NAME-g --yes
!consumer-groups describe NAME-g
transactions list --topic NAME
!transactions describe NAME
!transactions abort NAME --yes
tail NAME --from earliest --max 1
oldest NAME
fetch NAME 1 --output NAME.bin
pop NAME NAME-c --wait 30s
!pop NAME NAME-x
consume NAME NAME-c --max 1
!seek NAME NAME-c --to earliest
seek NAME NAME-c --to earliest --yes
dead-letters list NAME NAME-c
dead-letters redrive NAME NAME-c --all
delayed list NAME
delayed cancel NAME --all --yes
export NAME --to NAME.jsonl
import NAME-copy --from NAME.jsonl
backup create --to NAME-backups
backup list --from NAME-backups
backup verify --from NAME-backups
backup restore --from NAME-backups --topic NAME-new --as NAME-restored
!backup restore --from NAME-backups --no-acls
backup prune --from NAME-backups --keep 1
subscriptions delete NAME NAME-c --yes
topics trim NAME --below 2 --yes
topics delete NAME --yes
acl grant NAME push --prefix NAME.
acl list
whoami
acl revoke NAME push --prefix NAME.
certs revoke NAME-client/tls.crt
token revoke --principal NAME
revocations list
revocations delete --principal NAME
quota set --prefix NAME. --topics 5
quota list
dump --prefix NAME-wide
apply -f NAME-topics.toml
quota delete --prefix NAME.
?status
!slo
!health --address 127.0.0.1:1
!probe --dc NAME
!bench --dc NAME
scrub --status
archive set
upgrade status
upgrade finalize
commit-time confirm
datacenters declare-recovered DC
!datacenters declare-lost DC
!cluster init --map NAME.toml
!cluster add --map NAME.toml
!cluster apply --map NAME.toml
cluster remove DC --dry-run
!cluster recover DC --dry-run
cluster change status
!cluster change cancel
!cluster change set-rate 1MB
!stores add NAME
!stores drain NAME
stores rebalance --dry-run
!nodes replace NAME NAME
stop DC-store-2
start DC-store-2
cut DC
heal DC
""".strip().splitlines()
TEXT = {"NAME": "alpha", "DC": "mci"}
JSON = {"NAME": "bravo", "DC": "sea"}


def trunkline(*arguments, **options):
    return subprocess.run([BINARY, *arguments], capture_output=True, text=True, timeout=TIMEOUT, **options)


def commands(*group):
    """The names of all commands that have no subcommands, from the help."""
    text = trunkline(*group, "--help").stdout
    if not re.search(r"^Usage: .*<COMMAND>", text, re.MULTILINE):
        return [" ".join(group)]
    names = re.findall(r"^  ([a-z][a-z-]*)  ", text.split("\nOptions:")[0], re.MULTILINE)
    return [leaf for name in names if name != "help" for leaf in commands(*group, name)]


@pytest.fixture(scope="module")
def all_commands():
    found = commands()
    assert {"push", "certs show", "cluster change status"} <= set(found)
    return found


def objects(output):
    lines = [json.loads(line) for line in output.splitlines()]
    assert all(isinstance(line, dict) for line in lines), output
    return lines


def errors(done):
    return [line["error"] for line in objects(done.stdout) if line.get("kind") == "error" and line["error"]["message"]]


def off_form(value):
    """The fields that are null or unspecified, or whose names are not in camel case. Metrics and settings keep their own form."""
    if isinstance(value, list):
        return [name for item in value for name in off_form(item)]
    fields = {name: inner for name, inner in value.items() if name not in ("stats", "value", "metadata")} if isinstance(value, dict) else {}
    return [name for name, inner in fields.items() if "_" in name or inner in (None, "unspecified") or off_form(inner)]


def surface_items(command, done, is_stable):
    if is_stable:
        yield command, f"exit code {done.returncode}"
    for line in objects(done.stdout):
        kind = line.get("kind")
        if is_stable or kind not in ("problem", "error"):
            yield from surface.json_fields(line, f"{command} ({kind})" if kind else command)


def test_commands_print_the_objects_of_the_http_api(shared, nyc):
    def run(*arguments):
        return json.loads(shared.cli(*arguments, "--dc", "nyc", "--json").stdout)

    web = Web(shared.endpoints["nyc"], nyc.topic)
    assert web.ok("POST", "messages", b"hello").keys() == {"receipt", "reached", "partition", "duplicate"}
    [message] = web.ok("GET", "messages", wait="30s")["messages"]
    assert run("oldest", nyc.topic) == message | {"topic": nyc.topic}
    assert run("topics", "describe", nyc.topic)["topic"] == web.ok("GET", "")["topic"]
    assert run("subscribe", nyc.topic, "c")["subscription"] == web.ok("GET", "subscriptions/c")["subscription"]


def test_script_has_every_command(all_commands):
    assert [name for name in all_commands if not any(f"{line.lstrip('!?')} ".startswith(f"{name} ") for line in SCRIPT)] == []


def test_usage_errors_are_json(all_commands):
    for name in [*all_commands, "nonsense", "topics"]:
        done = trunkline(*name.split(), "--no-such-flag", "--json")
        assert (done.returncode, [error["status"] for error in errors(done)]) == (2, ["INVALID_ARGUMENT"]), name
        assert objects(done.stderr)


@pytest.mark.gate
def test_json_has_what_the_text_has(dev, tmp_path, all_commands):
    """Also compares the fields and the exit codes with those of the last release."""

    def run(line, values, *flags):
        words = re.sub("NAME|DC", lambda found: values[found[0]], line.lstrip("!?")).split()
        env = dev.cli_env() | {"TRUNKLINE_ENDPOINTS": f"nyc={dev.endpoints['nyc']}", "XDG_CONFIG_HOME": str(tmp_path)}
        return trunkline(*words, *flags, cwd=tmp_path, env=env)

    for values in TEXT, JSON:
        (tmp_path / f"{values['NAME']}-topics.toml").write_text(f'[[topics]]\nname = "{values["NAME"]}-applied"\npartitions = 2\n')
    items = []
    for line in SCRIPT:
        text, done = run(line, TEXT), run(line, JSON, "--json")
        printed = json.dumps(objects(done.stdout) + objects(done.stderr))
        # The exit code of `status` depends on how full this machine's disk is.
        if not line.startswith("?"):
            assert (text.returncode != 0, done.returncode) == (line.startswith("!"), text.returncode), (line, text.stderr, done.stderr)
            assert bool(errors(done)) == line.startswith("!"), (line, done.stdout)
        assert done.stdout or done.stderr, line
        assert off_form(objects(done.stdout)) == [], (line, done.stdout)
        # The names that the command was given, and those of nodes and addresses.
        shown = re.findall(r"\balpha(?:[.-]\w+)?|\bnyc-[\w-]+|127\.0\.0\.1:\d+", text.stdout + text.stderr)
        assert [word for word in shown if word.replace("alpha", "bravo") not in printed] == [], (line, printed)
        command = max((name for name in all_commands if f"{line.lstrip('!?')} ".startswith(f"{name} ")), key=len)
        items += surface_items(command, done, is_stable=not line.startswith("?"))
    surface.check("json", items)
