"""`trunkline apply` and `trunkline dump`, with TLS and tokens. The rules of the comparison have their own tests in bin/cli."""

import json
import socket
import subprocess

import pytest
from harness.client import wait_until
from harness.web import Web

DIFFERENCES = 5

# In all files, P. stands for the prefix of a tenant, and P- starts the names of its principals.
TOPICS = """
[[topics]]
name = "P.orders"
partitions = 2
labels = { team = "shop", "cost.center" = "é \\"7\\"" }

[[subscriptions]]
topic = "P.orders"
consumer = "billing"
dead-letter = { topic = "P.dead" }

[[topics]]
name = "P.dead"
"""

EVERYTHING = """
prefix = "P."
grants = [
  { principal = "P-app", permissions = ["push", "consume", "group"], prefix = "P." },
  { principal = "group:corp:/P-team", permissions = ["consume"], name = "P.log" },
]
quotas = [{ prefix = "P.", topics = 50, subscriptions = 50, stored-bytes = "1TiB" }]

[[topics]]
name = "P.log"
default-ack-level = "everywhere"
message-bytes-max = "2MB"
labels = { team = "shop" }
retention-age = "36h"
retention-bytes = "1GiB"
retain-until-acknowledged = "7d"
retain-within-limits = true
local-retention-age = "6h"
local-retention-bytes = "10MiB"
keep-local = true
default-ttl = "1h 30m"
compression = "zstd"
partitions = 3
kafka-local-acks = true
kafka-settings = { "segment.ms" = "1000" }

[[topics]]
name = "P.table"
cleanup-policy = "compact"
tombstone-retention = "2d"
compaction-lag-min = "1m"
compaction-lag-max = "1h"

[[topics]]
name = "P.dead"
retain-forever = true

[[subscriptions]]
topic = "P.log"
consumer = "worker"
start = "earliest"
ack-deadline = "2m"
ack-mode = "explicit"
retry = { min = "1s", max = "5m" }
dead-letter = { topic = "P.dead", attempts = 3, ttl-expired = true }
filter = 'attributes.region = "eu"'
processing-time-max = "2h"
delete-after-idle = "30d"
key-delivery = "one-at-a-time"
labels = { tier = "1" }
principals = ["P-app"]

[[subscriptions]]
topic = "P.table"
consumer = "@P-hook"
start = 2020-01-01T00:00:00Z
webhook = { url = "http://HOOK/SECRET?key=SECRET", concurrency-max = 2, format = "pubsub", audience = "SECRET" }
"""


@pytest.fixture
def apply(secured, tenant):
    """Applies a text from standard input, and checks the exit code."""

    def run(text, *flags, code=0, **options):
        text = text.replace("P.", tenant.prefix).replace("P-", f"{tenant.name}-")
        done = secured.cli("apply", "-f", "-", *flags, input=text, check=False, **options)
        assert done.returncode == code, done.stdout + done.stderr
        return done

    return run


@pytest.fixture
def everything():
    """A file with every kind of option. Its webhook is a socket that accepts nothing."""
    with socket.create_server(("127.0.0.1", 0)) as hook:
        yield EVERYTHING.replace("HOOK", f"127.0.0.1:{hook.getsockname()[1]}")


def hide_admin_address(secured, monkeypatch):
    environment = secured.cli_env
    monkeypatch.setattr(secured, "cli_env", lambda one=None: {k: v for k, v in environment(one).items() if k != "TRUNKLINE_ADMIN"})


def test_dump_changes_nothing_and_reproduces_the_state(secured, tenant, apply, everything):
    def dump(*flags):
        return secured.cli("dump", "--prefix", tenant.prefix, *flags).stdout

    empty = dump()
    planned = apply(everything, "--dry-run", "--json", code=DIFFERENCES)
    assert dump() == empty
    made = apply(everything, "--json")
    changes = [json.loads(line) for line in made.stdout.splitlines()]
    assert [change["kind"] for change in changes] == 2 * ["grant"] + 3 * ["topic"] + 2 * ["subscription"] + ["quota"]
    hidden, whole = dump(), dump("--show-secrets")
    assert "SECRET" not in planned.stdout + made.stdout + hidden and "/SECRET?key=SECRET" in whole
    for text in everything, hidden:
        assert apply(text, "--prune").stdout.startswith("no changes")

    apply(empty, "--prune", "--yes")
    assert dump() == empty
    assert "webhook.url has <hidden>" in apply(hidden, code=2).stderr
    apply(whole)
    assert dump("--show-secrets") == whole


def test_tenant_applies_its_prefix_without_the_admin_address(secured, tenant, neighbor, apply, monkeypatch):
    secured.cli("quota", "set", "--prefix", tenant.prefix, "--retention-age", "7d", "--retention-bytes", "1GiB")
    credential = secured.principal(tenant.principal("push,consume,manage"))
    with_admin = secured.cli("dump", credential=credential)
    omitted = "Grants and quotas are left out, because they need the permission backup or admin."
    assert omitted in with_admin.stderr and with_admin.stdout == f'# {omitted}\nprefix = "{tenant.prefix}"\n\ntopics = []\n'
    neighbor.admin.CreateTopic()
    hide_admin_address(secured, monkeypatch)

    apply(TOPICS, "--prune", credential=credential)
    assert (tenant.topics(), neighbor.topics()) == (["dead", "orders"], ["orders"])
    dumped = secured.cli("dump", credential=credential).stdout
    assert 'retention-age = "7d"' in dumped and "principals" not in dumped
    assert dumped.startswith("# This dump has only the topics and subscriptions that its author may see")
    for text in TOPICS, dumped:
        apply(text, "--dry-run", "--prune", credential=credential)
    assert "need the admin addresses" in apply("grants = []", code=2, credential=credential).stderr
    too_long = TOPICS.replace("partitions", 'retention-age = "8d"\npartitions')
    assert "line 4: retention-age is 8 days, but the quota" in apply(too_long, code=2, credential=credential).stderr


def test_tenant_is_warned_of_subscriptions_that_it_cannot_see(secured, tenant, apply):
    apply(TOPICS)
    credential = secured.principal(tenant.principal("consume,manage"))
    warning, empty = "Only the subscriptions that you may see were checked", 'prefix = "P."\ntopics = []'
    assert warning in apply(empty, "--prune", code=2, credential=credential).stderr
    assert warning not in apply(empty, "--prune", code=2).stderr


def test_removed_settings_go_and_losses_need_a_confirmation(secured, tenant, apply):
    grants = 'prefix = "P."\ngrants = [{ principal = "P-app", permissions = ["push", "consume"], prefix = "P." }]\n'
    apply(grants + TOPICS)
    reduced = grants.replace('"push", ', "") + TOPICS.replace('team = "shop", ', "")
    apply(reduced)
    assert [grant["permission"] for grant in secured.json("acl", "list", f"{tenant.name}-app")] == ["consume"]
    assert list(tenant.admin.GetTopic().topic.options.labels) == ["cost.center"]

    lossy = reduced.split("[[subscriptions]]")[0] + 'retention-age = "1d"\n[[topics]]\nname = "P.new"\n'
    refused = apply(lossy, "--prune", code=2).stderr
    for loss in f"shortens the retention of {tenant.topic}", f"deletes topic {tenant.prefix}dead", "deletes the subscription of billing":
        assert loss in refused
    assert "add --yes" in refused and tenant.topics() == ["dead", "orders"]
    apply(lossy, "--yes")
    assert tenant.topics() == ["dead", "new", "orders"]
    apply(lossy, "--yes", "--prune")
    apply(lossy, "--dry-run", "--prune")
    assert tenant.topics() == ["new", "orders"]


def test_missing_permission_is_found_before_any_change(secured, tenant, apply):
    credential = secured.principal(tenant.principal("consume,manage"))
    for flags, code in ((), 2), (("--dry-run",), DIFFERENCES):
        error = apply(TOPICS, *flags, code=code, credential=credential).stderr
        assert "line 7: cannot create subscription billing" in error and f"the push permission on {tenant.prefix}dead" in error
    assert tenant.topics() == []


def test_second_run_finishes_after_a_failure(secured, tenant, apply, monkeypatch):
    name = tenant.principal("consume,manage")
    with monkeypatch.context() as patch:
        hide_admin_address(secured, patch)
        failed = apply(TOPICS, code=1, credential=secured.principal(name))
    assert failed.stdout.count("created topic") == 2
    assert "line 7: cannot create subscription billing" in failed.stderr and "made 2 of 3 changes" in failed.stderr
    assert "correct the cause first" in failed.stderr
    secured.change_policy(f"acl grant {name} push --prefix {tenant.prefix}")
    assert apply(TOPICS, credential=secured.principal(name)).stdout.endswith("made 1 change\n")


def test_change_of_an_outdated_policy_is_rejected(secured, tenant):
    web = Web(secured.admins["nyc"], credential=secured.admin())
    version = web.ok("GET", "/v1/admin/grants")["policyVersion"]
    web.ok("POST", "/v1/admin/quotas/prefix", {"prefix": tenant.prefix, "topics": {"value": 9}, "ifPolicyVersion": version})
    grant = {"principal": tenant.name, "permissions": ["push"], "prefix": tenant.prefix, "ifPolicyVersion": version}
    assert web.call("POST", "/v1/admin/grants", grant).status == 409
    assert secured.json("acl", "list", tenant.name) == []


@pytest.mark.nightly
def test_line_ends_and_encodings_do_not_matter(secured, tenant, apply, tmp_path):
    apply(TOPICS)
    text, file = TOPICS.replace("P.", tenant.prefix).replace("\n", "\r\n"), tmp_path / "topics.toml"
    for encoding in "utf-8", "utf-8-sig", "utf-16":
        file.write_bytes(text.encode(encoding))
        secured.cli("apply", "-f", file, "--dry-run")
        file.write_bytes(text.replace("partitions", "Partitions").encode(encoding))
        assert f"{file}, line 4: unknown key" in secured.cli("apply", "-f", file, check=False).stderr


def test_whole_cluster_keeps_its_administrator_and_its_own_topics(secured_dev):
    secured_dev.change_policy("acl grant alice admin", "quota set --default --streams 50", "quota set --principal bob --streams unlimited")
    for topic in "trunkline-probe.x", "jobs", "other":
        secured_dev.cli("topics", "create", topic)
    secured_dev.cli("subscribe", "jobs", "share.workers")

    def run(*arguments, **options):
        return secured_dev.cli(*arguments, credential=secured_dev.principal("alice"), **options)

    dumped = run("dump").stdout
    assert run("apply", "-f", "-", "--prune", input=dumped).stdout.startswith("no changes")
    assert "take the admin permission from you" in run("apply", "-f", "-", "--yes", input="grants = []", check=False).stderr
    assert run("apply", "-f", "-", "--yes", "--prune", input="", check=False).returncode == 2
    run("apply", "-f", "-", "--yes", "--prune", input="topics = []\nquotas = []")
    wait_until(lambda: [topic.name for topic in secured_dev.client().ListTopics().topics] == ["jobs", "trunkline-probe.x"])
    run("apply", "-f", "-", input=dumped)
    assert run("dump").stdout == dumped


@pytest.mark.slow
def test_fifty_thousand_subscriptions(dev):
    text = "".join(f'[[topics]]\nname = "t{topic}"\n' for topic in range(500))
    text += "".join(f'[[subscriptions]]\ntopic = "t{number % 500}"\nconsumer = "c{number}"\n' for number in range(50_000))
    # Not with `cli`, whose timeout is too short for a busy machine.
    made = subprocess.run([dev.binary, "apply", "-f", "-"], input=text, env=dev.cli_env(), capture_output=True, text=True)
    assert made.stdout.endswith("made 50500 changes\n"), made.stderr
    dumped = dev.cli("dump").stdout
    assert dumped.count("[[subscriptions]]") == 50_000
    dev.cli("apply", "-f", "-", "--prune", "--dry-run", input=dumped)
