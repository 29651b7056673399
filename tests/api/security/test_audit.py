"""The audit log has a record of each administrative call and of denials. No log contains a secret or a payload."""

import json
import time

import pytest
from client import messages, outcome, tokens, wait_until
from cluster import Processes, http_get
from credentials import HOUR, Authority, Credential, TokenKey
from rpcs import call


class Audited(Processes):
    """Each process writes an audit file, and logs the server's debug messages."""

    def start(self, *names, env=None):
        for name in names:
            settings = {"TRUNKLINE_TELEMETRY__AUDIT_FILE": str(self.directory / f"{name}.audit"), "RUST_LOG": "debug,h2=info"}
            super().start(name, env=settings)

    def records(self, name="nyc-front", **expected):
        complete_lines = (self.directory / f"{name}.audit").read_text().split("\n")[:-1]
        return [record for record in map(json.loads, complete_lines) if expected.items() <= record.items()]


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with Audited(tmp_path_factory.mktemp("audited")) as cluster:
        yield cluster.launch(["nyc"], secure=True)
        cluster.assert_no_panic()


def test_each_administrative_call_has_one_record(secured, tenant):
    user = tenant.user("push,consume,manage")
    user.CreateTopic()
    user.update_topic(labels={"a": "b"})
    user.subscribe()
    user.push(b"x")
    user.Ack(tokens=tokens(user.pop()))
    user.Read(), user.GetTopic(), user.GetSubscription(), user.ListTopics()
    user.Seek(to={"earliest": {}})
    user.UpdateSubscription()
    user.RedriveDeadLetters(dead_letter_topic=user.topic, ids=[1])
    user.DeleteSubscription()
    assert outcome(lambda: user.Seek(to={"earliest": {}})) == "NOT_FOUND"
    user.DeleteTopic()

    wait_until(lambda: secured.records(principal=user.name, action="TopicService/DeleteTopic"))
    records = secured.records(principal=user.name)
    assert [(record["action"], record["outcome"]) for record in records] == [
        ("TopicService/CreateTopic", "Ok"),
        ("TopicService/UpdateTopic", "Ok"),
        ("PopService/Subscribe", "Ok"),
        ("PopService/Seek", "Ok"),
        ("PopService/UpdateSubscription", "Ok"),
        ("PopService/RedriveDeadLetters", "Ok"),
        ("PopService/DeleteSubscription", "Ok"),
        ("PopService/Seek", "NotFound"),
        ("TopicService/DeleteTopic", "Ok"),
    ]
    for record in records:
        assert f"topic={user.topic}" in record["resource"] and record["address"].startswith("127.0.0.1:") and record["timestamp"]
        assert ("consumer=c" in record["resource"]) == record["action"].startswith("PopService")


def test_cancellation_names_its_messages(secured, tenant):
    user = tenant.user("manage")
    user.CreateTopic()
    user.CancelDelayedMessages(delay_ids=[7, 8])
    user.CancelDelayedMessages(all=True)

    def resources():
        return [record["resource"] for record in secured.records(principal=user.name, action="PopService/CancelDelayedMessages")]

    wait_until(lambda: len(resources()) == 2)
    assert resources() == [f"topic={user.topic} delay_ids={ids}" for ids in ("7,8", "all")]


def test_automatic_creation_has_a_record(secured, tenant):
    user = tenant.user("push,manage")
    user.push(b"creates the topic")
    user.push(b"finds the topic")
    [record] = wait_until(lambda: secured.records(principal=user.name))
    assert user.topic in record["resource"] and record["outcome"] == "Ok"


def test_policy_changes_have_records(secured, tenant):
    secured.change_policy(f"acl grant {tenant.name} admin")
    prefix = f"--prefix {tenant.prefix}"
    for command in (f"acl grant bob push {prefix}", f"quota set {prefix} --topics 3", "acl revoke bob --all"):
        secured.cli(*command.split(), credential=secured.principal(tenant.name))
    wait_until(lambda: secured.records("nyc-id", principal=tenant.name, action="AccessService/Revoke"))
    grant, quota, revoke = secured.records("nyc-id", principal=tenant.name, outcome="Ok")
    assert (grant["action"], quota["action"]) == ("AccessService/Grant", "AccessService/SetPrefixQuota")
    assert all(word in grant["resource"].lower() for word in ("bob", "push", tenant.prefix))
    assert tenant.prefix in quota["resource"] and "bob" in revoke["resource"]


def test_bootstrap_has_a_record(secured):
    assert "operator" in secured.records("nyc-id", action="NodeService/Bootstrap", outcome="Ok")[0]["principal"]


def test_denials_have_records(secured, tenant, tmp_path):
    outcome(lambda: tenant.client(tenant.name).Push(messages=messages(b"x")))
    outcome(tenant.client(tenant.name).DeleteTopic)
    outcome(tenant.client(tenant.name).Read)
    outcome(tenant.client(tenant.name).Subscribe)
    outcome(tenant.client(tenant.name, ttl=-HOUR).Seek)
    untrusted = Credential(secured.ca, certificate=Authority.generate().issue(tmp_path, tenant.name))
    outcome(secured.client(credential=untrusted).GetTopic)
    outcome(lambda: call(secured.certs.node("push"), secured.address("nyc-id"), "RaftService/Exchange"))

    [expired] = wait_until(lambda: secured.records(action="PopService/Seek", outcome="Unauthenticated"))
    assert "expired" in expired["error"]
    records = secured.records(principal=tenant.name, outcome="PermissionDenied")
    assert [record["action"] for record in records] == ["PushService/Push", "TopicService/DeleteTopic", "PopService/Read", "PopService/Subscribe"]
    assert all(f"topic={tenant.topic}" in record["resource"] for record in records)
    wait_until(lambda: secured.records(action="TLS handshake"))
    [vote] = wait_until(lambda: secured.records("nyc-id", action="RaftService/Exchange", outcome="PermissionDenied"))
    assert "push" in vote["principal"]


def test_denials_are_rate_limited(secured, tenant):
    def suppressed():
        return sum(record["suppressed"] for record in secured.records(action="suppressed denials"))

    user, flooder, before, start = tenant.user("manage"), tenant.client(tenant.name), suppressed(), time.monotonic()
    for _ in range(500):
        assert outcome(flooder.GetTopic) == "PERMISSION_DENIED"
    elapsed = time.monotonic() - start
    # The flood hides neither another principal's denial nor an administrative call.
    outcome(user.Read), user.CreateTopic()
    wait_until(lambda: len(secured.records(principal=user.name)) == 2)
    written = len(secured.records(principal=tenant.name))
    assert 0 < written <= min(499, 51 + 5 * elapsed)
    wait_until(lambda: written + suppressed() - before == 500)


def test_no_log_contains_a_secret_or_a_payload(secured, tenant):
    user, payload = tenant.user("push,consume,manage"), "confidential-content"
    message = {"payload": payload.encode(), "key": payload, "attributes": {"name": payload}}
    user.subscribe()
    user.push(message)
    user.Ack(tokens=tokens(user.pop()))
    credentials = [user.credential, secured.principal("stranger"), secured.principal(user.name, ttl=-HOUR)]
    credentials += [secured.principal(user.name, key=TokenKey()), user.credential.but(token=user.credential.token + "!")]
    texts = []
    for credential in credentials:
        outcome(lambda: secured.client(topic="forbidden", credential=credential).Push(messages=[message]))
        texts.append(http_get(secured.admins["nyc"], "/metrics", credential)[1])
        texts.append(secured.cli("push", "forbidden", "x", credential=credential, check=False, env={"RUST_LOG": "debug"}).stderr)
    texts.append(secured.cli("push", "--help").stdout)
    user.DeleteTopic()
    wait_until(lambda: secured.records(principal=user.name, action="TopicService/DeleteTopic"))

    texts += [path.read_text() for pattern in ("*.log", "*.audit") for path in secured.directory.glob(pattern)]
    signatures = [credential.token.split(".")[2][:40] for credential in (*credentials, secured.admin())]
    keys = [path.read_text().splitlines()[2] for path in secured.directory.rglob("*.key")]
    payload_forms = [payload, payload.encode().hex(), str(list(payload.encode()))[1:-1]]
    assert " DEBUG " in secured.log("nyc-front")
    assert not [secret for secret in signatures + keys + payload_forms if any(secret in text for text in texts)]
