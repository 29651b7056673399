"""The audit log has a record of each administrative call and of denials. No log contains a secret or a payload."""

import json
import time

import pytest
from harness.client import api_errors, messages, outcome, tokens, wait_until
from harness.cluster import Processes, http_get
from harness.credentials import HOUR, Authority, Credential, TokenKey
from rpcs import call
from harness.web import Web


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
        yield cluster.launch(["nyc"], "[auth]\ntrust-forwarded-for = true\n", secure=True)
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


def test_growth_needs_manage_and_is_recorded(secured, tenant):
    user, producer = tenant.user("manage"), tenant.user("push,consume")
    user.CreateTopic()
    assert outcome(lambda: producer.update_topic(partitions=2)) == "PERMISSION_DENIED"
    user.update_topic(partitions=3)
    [record] = wait_until(lambda: secured.records(principal=user.name, action="TopicService/UpdateTopic"))
    assert record["resource"] == f"topic={user.topic} partitions=3"


def test_automatic_creation_has_a_record(secured, tenant):
    user = tenant.user("push,manage")
    user.push(b"creates the topic")
    user.push(b"finds the topic")
    [record] = wait_until(lambda: secured.records(principal=user.name))
    assert user.topic in record["resource"] and record["outcome"] == "Ok"


def test_record_names_the_destination_of_a_webhook_without_its_secret(secured, tenant):
    user, webhook = tenant.user("consume,manage"), {"url": "https://example.com:8443/hook-secret?hook-secret"}
    user.CreateTopic(), user.subscribe()
    # By default, a cluster allows no destination.
    assert outcome(lambda: user.using(consumer="d").subscribe(webhook=webhook)) == "FAILED_PRECONDITION"
    assert outcome(lambda: user.UpdateSubscription(options={"webhook": webhook})) == "FAILED_PRECONDITION"
    wait_until(lambda: secured.records(principal=user.name, action="PopService/UpdateSubscription"))
    records = secured.records(principal=user.name, outcome="FailedPrecondition")
    assert [record["resource"].split()[-1] for record in records] == ["webhook=https://example.com:8443"] * 2
    assert "hook-secret" not in secured.log("nyc-front")


def test_records_name_the_dead_letter_topic(secured, tenant):
    user, first, second = tenant.user("push,consume,manage"), f"{tenant.prefix}first", f"{tenant.prefix}second"
    user.subscribe(dead_letter={"topic": first})
    user.UpdateSubscription(options={"dead_letter": {"topic": second}})
    # The mask leaves this policy out, so the record must not name it.
    user.UpdateSubscription(options={"dead_letter": {"topic": first}}, update_mask={"paths": ["labels"]})
    user.RedriveDeadLetters(ids=[1], force=True)

    wait_until(lambda: secured.records(principal=user.name, action="PopService/RedriveDeadLetters"))
    records = [one for one in secured.records(principal=user.name, outcome="Ok") if one["action"].startswith("PopService")]
    rests = [record["resource"].removeprefix(f"topic={user.topic} consumer=c ") for record in records]
    assert rests == [f"dead_letter_topic={first}", *[f"dead_letter_topic={second}"] * 2, f"force=true dead_letter_topic={second}"]


def test_denied_update_names_the_dead_letter_topic(secured, tenant):
    user = tenant.user("push,consume,manage")
    user.subscribe()
    assert outcome(lambda: user.UpdateSubscription(options={"dead_letter": {"topic": "foreign"}})) == "PERMISSION_DENIED"
    [record] = wait_until(lambda: secured.records(principal=user.name, outcome="PermissionDenied"))
    assert record["resource"] == f"topic={user.topic} consumer=c dead_letter_topic=foreign"


def test_cancelled_push_cannot_hide_the_topic_that_it_creates(secured, tenant):
    user = tenant.user("push,manage")
    user.push(b"opens the connection")
    for number in range(40):
        call = user.begin("Push", topic=f"{tenant.prefix}{number}", messages=messages(b"x"))
        time.sleep(number / 4_000)
        call.cancel()
    user.push(b"x")
    created = {f"topic={tenant.prefix}{name}" for name in tenant.topics()}
    wait_until(lambda: created <= {record["resource"] for record in secured.records(principal=user.name)})


def test_client_of_the_edge_cannot_choose_its_address(secured, topic):
    client = secured.client(topic=topic, address=secured.start_edge().edge)
    with api_errors():
        client.method("CreateTopic")[0](client.request("CreateTopic"), metadata=[("x-forwarded-for", "192.0.2.1")])
    [record] = wait_until(lambda: secured.records(resource=f"topic={topic}"))
    assert record["forwarded_for"] == "127.0.0.1"


def test_policy_changes_have_records(secured, tenant):
    secured.change_policy(f"acl grant {tenant.name} admin")
    prefix = f"--prefix {tenant.prefix}"
    for command in (f"acl grant bob push {prefix}", f"quota set {prefix} --topics 3", "acl revoke bob --all"):
        secured.cli(*command.split(), credential=secured.principal(tenant.name))
    wait_until(lambda: secured.records("nyc-id", principal=tenant.name, action="AccessService/Revoke"))
    grant, quota, revoke = secured.records("nyc-id", principal=tenant.name, outcome="Ok")
    assert (grant["action"], quota["action"]) == ("AccessService/Grant", "AccessService/SetPrefixQuota")
    assert all(word in grant["resource"].lower() for word in ("bob", "push", tenant.prefix))
    assert {f"prefix={tenant.prefix}", "topics=3"} <= set(quota["resource"].split()), quota
    assert "bob" in revoke["resource"]


def test_bootstrap_has_a_record(secured):
    assert "operator" in secured.records("nyc-id", action="NodeService/Bootstrap", outcome="Ok")[0]["principal"]


def test_denials_have_records(secured, tenant, tmp_path):
    outsider = tenant.user("push,consume,manage", "elsewhere.")
    for client in (outsider, tenant.client(tenant.name)):
        outcome(lambda: client.Push(messages=messages(b"x"))), outcome(client.DeleteTopic), outcome(client.Read), outcome(client.Subscribe)
    outcome(tenant.client(tenant.name, ttl=-HOUR).Seek)
    untrusted = Credential(secured.ca, certificate=Authority.generate().issue(tmp_path, tenant.name))
    outcome(secured.client(credential=untrusted).GetTopic)
    outcome(lambda: call(secured.certs.node("push"), secured.address("nyc-id"), "RaftService/Exchange"))

    [expired] = wait_until(lambda: secured.records(action="PopService/Seek", outcome="Unauthenticated"))
    assert "expired" in expired["error"]
    # The requests of a principal without grants are not read.
    for name, is_read in ((outsider.name, True), (tenant.name, False)):
        records = secured.records(principal=name, outcome="PermissionDenied")
        assert [record["action"] for record in records] == ["PushService/Push", "TopicService/DeleteTopic", "PopService/Read", "PopService/Subscribe"]
        assert [f"topic={tenant.topic}" in record["resource"] for record in records] == [is_read] * 4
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
    assert secured.records(action="suppressed denials", caller=tenant.name)
    # Nor does it hide the flooder's own attempt to change something.
    outcome(flooder.DeleteTopic)
    wait_until(lambda: secured.records(principal=tenant.name, action="TopicService/DeleteTopic"))


def test_http_calls_have_the_records_of_their_methods_and_no_ticket(secured, tenant):
    name = tenant.principal("consume,manage")
    web, browser = (Web(secured.endpoints["nyc"], tenant.topic, one) for one in (secured.principal(name), Credential(secured.ca)))
    web.ok("PUT", "")
    ticket = web.ok("POST", "tickets")["ticket"]
    with browser.events(ticket=ticket) as events:
        next(events)
    requests = [("GET", "events", ticket[9:]), ("GET", "/v1/topics/other/events", ticket), ("POST", "messages", ticket), ("GET", "none", ticket)]
    responses = [browser.call(method, path, ticket=sent) for method, path, sent in requests]
    assert [response.status for response in responses] == [401, 403, 401, 404]
    web.ok("DELETE", "")

    wait_until(lambda: secured.records(principal=name, action="TopicService/DeleteTopic"))
    assert [(record["action"], record["resource"], record["outcome"]) for record in secured.records(principal=name)] == [
        ("TopicService/CreateTopic", f"topic={tenant.topic}", "Ok"),
        ("PopService/Consume", "", "PermissionDenied"),
        ("TopicService/DeleteTopic", f"topic={tenant.topic}", "Ok"),
    ]
    texts = [path.read_text() for pattern in ("*.log", "*.audit") for path in secured.directory.glob(pattern)]
    assert not any(ticket.split(".")[1] in text for text in texts + [response.body.decode() for response in responses])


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
    keys = [path.read_text().splitlines()[1 if path.name == "archive.key" else 2] for path in secured.directory.rglob("*.key")]
    payload_forms = [payload, payload.encode().hex(), str(list(payload.encode()))[1:-1]]
    assert " DEBUG " in secured.log("nyc-front")
    assert not [secret for secret in signatures + keys + payload_forms if any(secret in text for text in texts)]
