"""The permission that each call needs, also for the topics that it reaches indirectly."""

import base64

import pytest
from harness.client import MIB, ApiError, fails, ids, messages, outcome, payloads, seconds, stays, tokens, wait_until
from harness.kafka.wire import connect
from rpcs import BACKUP_CALLS, BY_NAME, DEAD_LETTER_TOPIC, LISTS, PERMISSIONS, PUBLIC_METHODS, Target, commit_offset
from trunkline.v1.message_pb2 import ACK_LEVEL_ORDERED

DENIED = "PERMISSION_DENIED", "PERMISSION_DENIED"


@pytest.fixture(scope="module")
def holders(secured_cluster):
    """For each permission, a client that has only this one, on the prefix `table.`."""
    permissions = ("push", "consume", "create", "manage", "group", "delete-group", "transaction")
    secured_cluster.change_policy(*(f"acl grant only-{one} {one} --prefix table." for one in permissions))
    secured_cluster.change_policy(*(f"acl grant only-{one} consume --prefix {DEAD_LETTER_TOPIC}" for one in permissions))
    redrive_grants = ("manage,push --prefix table.", f"consume --prefix {DEAD_LETTER_TOPIC}")
    secured_cluster.change_policy(*(f"acl grant manage-and-push {grant}" for grant in redrive_grants))
    secured_cluster.change_policy(*(f"acl grant group-and-consume {one} --prefix table." for one in ("group", "consume")))
    secured_cluster.change_policy("acl grant group-and-manage group,manage --prefix table.")
    secured_cluster.client(topic=DEAD_LETTER_TOPIC).CreateTopic()
    return {one: secured_cluster.client(credential=secured_cluster.principal(f"only-{one}")) for one in permissions}


@pytest.mark.parametrize("method", PUBLIC_METHODS, ids=lambda method: method.name)
def test_call_needs_its_permission(secured, holders, method):
    def result(client):
        try:
            response = method.call(client.channel, target.public_requests()[method.name])
        except ApiError as error:
            return error.code
        return "PERMISSION_DENIED" if method.name in LISTS and target.topic not in str(response) else "OK"

    target = Target(secured, "table.", holders["consume"], with_large_message=method.name == "PopService/Fetch")
    before = target.topic_state()
    for permission in holders.keys() - PERMISSIONS[method.name]:
        assert result(holders[permission]) == "PERMISSION_DENIED", permission
    target.assert_unchanged(before, target.topic_state)
    if method.name == "PopService/RedriveDeadLetters":
        both = secured.principal("manage-and-push")
        assert (result(holders["manage"]), result(secured.client(credential=both))) == ("PERMISSION_DENIED", "OK")
        return
    if method.name == "ConsumerGroupService/ResetOffsets":
        assert result(holders["group"]) == "PERMISSION_DENIED"
        assert result(secured.client(credential=secured.principal("group-and-consume"))) == "OK"
        return
    if PERMISSIONS[method.name] == {"delete-group"}:
        assert result(secured.client(credential=secured.principal("group-and-manage"))) == "OK"
        target = Target(secured, "table.", holders["consume"], with_large_message=False)
    if method.name == "PopService/GetKey":
        target.client.update_topic(cleanup_policy="CLEANUP_POLICY_COMPACT")
        wait_until(lambda: result(holders["consume"]) == "OK")
    for permission in PERMISSIONS[method.name] & holders.keys():
        assert result(holders[permission]) == "OK", permission


def test_backup_calls_need_admin(secured):
    def results(principal):
        with secured.principal(principal).channel(secured.edge) as channel:
            return [outcome(lambda: BY_NAME[name].call(channel, requests[name])) for name in BACKUP_CALLS]

    secured.change_policy("acl grant backup-admin admin", "acl grant backup-user push,consume,manage --prefix backup.")
    requests = Target(secured, "backup.", with_large_message=False).public_requests()
    assert results("backup-user") == ["PERMISSION_DENIED"] * 13
    # The last six calls name a topic that is not being restored.
    assert results("backup-admin") == ["OK"] * 7 + ["FAILED_PRECONDITION"] * 6


def test_denial_does_not_reveal_whether_a_topic_exists(secured, tenant):
    def error(method, request):
        with fails(*DENIED) as raised:
            method.call(outsider.channel, request)
        return raised.value.message

    outsider, target = tenant.user("push,consume,manage"), Target(secured, with_large_message=False)
    methods = [method for method in PUBLIC_METHODS if method.name not in (*LISTS, "PushService/GetReceipt")]
    existing = [error(method, target.public_requests()[method.name]) for method in methods]
    target.client.DeleteTopic()
    assert [error(method, target.public_requests()[method.name]) for method in methods] == existing


def test_grant_covers_only_names_with_its_prefix(tenant):
    user = tenant.user("push,manage")
    user.push(b"x")
    for topic in (tenant.name, f"{tenant.name}-orders", tenant.topic.upper(), f"x{tenant.topic}"):
        with fails(*DENIED, not_stored=True) as raised:
            user.Push(topic=topic, messages=messages(b"x"))
        assert all(word in raised.value.message for word in (user.name, "push", topic))


def test_transactional_ids_are_limited_and_listed_per_principal(secured, tenant):
    def init(credential, name, timeout_ms=2_000):
        with connect(secured, credential=credential) as connection:
            return connection.InitProducerId(transactional_id=name, transaction_timeout_ms=timeout_ms).error_code

    name = tenant.name
    secured.change_policy(f"acl grant {name} transaction --prefix {name}.", f"quota set --principal {name} --transactional-ids 1 --transaction-timeout 2s")
    user, credential = tenant.client(name), secured.principal(name)
    assert [init(credential, f"{name}.a", timeout_ms) for timeout_ms in (0, 2_001, 2_000)] == [*["INVALID_TRANSACTION_TIMEOUT"] * 2, "NONE"]
    assert init(credential, f"{name}.b") == "POLICY_VIOLATION"
    assert init(secured.admin(), f"{name}-other") == "NONE"
    listed = BY_NAME["TransactionService/ListTransactions"].call(user.channel, {}).transactions
    assert [(one.transactional_id, one.principal) for one in listed] == [(f"{name}.a", name)]


def test_exact_grant_covers_no_longer_name(secured, tenant):
    def listed():
        groups = BY_NAME["ConsumerGroupService/ListConsumerGroups"].call(user.channel, {}).consumer_groups
        subscriptions = user.ListSubscriptions(topic="", consumer="").subscriptions
        return [one.name for one in (*user.ListTopics().topics, *groups)] + [one.topic for one in subscriptions]

    name, topic, longer = tenant.name, tenant.topic, f"{tenant.topic}2"
    for one in (topic, longer):
        tenant.admin.using(topic=one).subscribe()
        commit_offset(tenant.admin, one, topic)
    secured.change_policy(f"acl grant {name} push,consume --topic {topic}", f"acl grant {name} group --consumer-group {topic}")
    user = tenant.client(name)
    wait_until(lambda: listed() == [topic] * 3)
    assert user.push(b"x") == [1]
    other = user.using(topic=longer)
    assert {outcome(call) for call in (other.GetTopic, other.Read, lambda: other.Push(messages=messages(b"x")))} == {"PERMISSION_DENIED"}
    assert outcome(lambda: commit_offset(user, longer, topic)) == "PERMISSION_DENIED"

    assert secured.cli("acl", "revoke", name, "push", "--prefix", topic, check=False).returncode
    secured.change_policy(f"acl revoke {name} push --topic {topic}")
    assert outcome(lambda: user.Push(messages=messages(b"x"))) == "PERMISSION_DENIED"


def test_content_of_delayed_messages_needs_consume(tenant):
    tenant.admin.push({"payload": b"secret", "key": "secret", "attributes": {"a": "secret"}, "delay": seconds(3600)})
    listed = tenant.user("manage").ListDelayedMessages()
    assert listed.content_hidden and len(listed.messages) == 1 and b"secret" not in listed.SerializeToString()
    assert tenant.admin.ListDelayedMessages().messages[0].message.message.payload == b"secret"


@pytest.mark.parametrize("missing", ["push", "manage"])
def test_dead_letters_wait_while_a_permission_is_revoked(secured, tenant, neighbor, missing):
    def failures():
        samples = secured.metrics(secured.admins["nyc"]).items()
        return sum(value for name, value in samples if name.startswith("trunkline_pop_dead_letters_total") and "failed" in name)

    user, dead, before = tenant.user("consume,manage"), neighbor.admin, failures()
    secured.change_policy(f"acl grant {user.name} push,manage --prefix {neighbor.prefix}")
    user.subscribe(dead_letter={"topic": dead.topic, "attempts": 1})
    secured.change_policy(f"acl revoke {user.name} {missing} --prefix {neighbor.prefix}")
    if missing == "manage":
        dead.DeleteTopic()
    tenant.admin.push(b"poison")
    # The permissions of the policy's owner count, and not those of the consumer.
    tenant.admin.Nack(tokens=tokens(tenant.admin.pop()))

    wait_until(lambda: not user.poll() and failures() > before)
    stays(lambda: neighbor.topics() == [] if missing == "manage" else dead.GetTopic().watermark == 0, 1)
    assert user.position() == 0
    secured.change_policy(f"acl grant {user.name} {missing} --prefix {neighbor.prefix}")
    wait_until(lambda: not user.poll() and user.position() == 1)
    assert payloads(dead.read(1)) == [b"poison"]


def pages(list_call, **fields):
    found = [list_call(page_size=1, **fields)]
    while found[-1].next_page_token:
        found.append(list_call(page_size=1, page_token=found[-1].next_page_token, **fields))
    return found


def readings(page_token):
    """The text of a page token, and its decodings as hexadecimal and as base64."""
    yield page_token.encode()
    for decode in (bytes.fromhex, lambda text: base64.urlsafe_b64decode(text + "==")):
        try:
            yield decode(page_token)
        except ValueError:
            pass


def test_lists_and_page_tokens_hide_other_topics(secured, tenant):
    names = ["a-hidden", "b-1", "b-2", "c-hidden", "d-1", "e-hidden"]
    for name in names:
        tenant.admin.using(topic=tenant.prefix + name).subscribe()
    user = tenant.user("consume", f"{tenant.prefix}b")
    secured.change_policy(f"acl grant {user.name} manage --prefix {tenant.prefix}d")
    visible = [tenant.prefix + name for name in names if "hidden" not in name]

    for prefix in ("", tenant.prefix):
        topic_pages = pages(user.ListTopics, prefix=prefix)
        assert [topic.name for page in topic_pages for topic in page.topics] == visible
    subscription_pages = pages(user.ListSubscriptions, topic="", consumer="", with_status=True)
    assert [one.topic for page in subscription_pages for one in page.subscriptions] == visible
    assert sum(len(page.statuses) for page in subscription_pages) == len(visible)
    for page in topic_pages + subscription_pages:
        assert not any(b"hidden" in text for text in readings(page.next_page_token))

    # The page token of another principal gives no access.
    token = tenant.admin.ListTopics(prefix=tenant.prefix, page_size=3).next_page_token
    assert [topic.name for topic in user.ListTopics(prefix=tenant.prefix, page_token=token).topics] == visible[2:]


def test_ping_of_the_rust_client_needs_no_push_permission(tenant):
    with fails("INVALID_ARGUMENT"):
        tenant.user("consume").GetReceipt(receipt="")


def test_admin_grant_can_be_revoked(secured, tenant):
    name, credential = tenant.name, secured.principal(tenant.name)
    secured.change_policy(f"acl grant {name} admin")
    secured.cli("acl", "grant", f"{name}-2", "push", "--prefix", tenant.prefix, credential=credential)
    tenant.client(name).push(b"x")
    secured.change_policy(f"acl revoke {name} --all")
    assert secured.cli("acl", "grant", name, "admin", credential=credential, check=False).returncode
    assert outcome(tenant.client(name).GetTopic) == "PERMISSION_DENIED"


@pytest.mark.parametrize("large", [False, True])
def test_push_stream_checks_every_topic(tenant, neighbor, large):
    neighbor.admin.CreateTopic()
    content = {"large": {"message": {}, "payload_bytes": 2 * MIB}} if large else {"messages": messages(b"intruder")}
    with tenant.user("push,manage").push_stream() as stream:
        stream.send(topic=tenant.topic, messages=messages(b"own"), ack_level=ACK_LEVEL_ORDERED)
        assert ids(stream.results(1)) == [1]
        stream.send(topic=neighbor.topic, **content)
        with fails(*DENIED, not_stored=False) as raised:
            stream.wait_for_end()
    assert raised.value.metadata["accepted"] == "1"
    assert neighbor.admin.push(b"first") == [1]


def test_redrive_needs_consume_on_dead_letters_and_push_on_the_topic(secured, tenant, neighbor):
    tenant.admin.subscribe(dead_letter={"topic": neighbor.topic})
    forged = {"trunkline-dead-letter-topic": tenant.topic, "trunkline-dead-letter-consumer": "c"}
    neighbor.admin.push({"payload": b"forged", "attributes": forged})
    user = tenant.user("push,consume,manage")
    for call in (user.ListDeadLetters, lambda: user.RedriveDeadLetters(ids=[1])):
        with fails(*DENIED) as raised:
            call()
        assert neighbor.topic in raised.value.message

    secured.change_policy(f"acl grant {user.name} consume --prefix {neighbor.prefix}")
    wait_until(lambda: user.RedriveDeadLetters(ids=[1]).unverified == [1])
    secured.change_policy(f"acl revoke {user.name} push --prefix {tenant.prefix}")
    for force in (False, True):
        with fails(*DENIED):
            user.RedriveDeadLetters(ids=[1], force=force)
    assert user.poll() == []

    secured.change_policy(f"acl grant {user.name} push --prefix {tenant.prefix}")
    assert user.RedriveDeadLetters(ids=[1], force=True).redriven == [1]
    assert payloads(user.pop()) == [b"forged"]


def test_topic_id_does_not_select_another_topic(tenant, neighbor):
    user = tenant.user("push,consume,manage")
    user.push(b"own")
    neighbor.admin.push(b"secret")
    own_id, foreign_id = (one.GetTopic().topic.topic_id for one in (user, neighbor.admin))
    for topic, topic_id, code in ((user.topic, foreign_id, "NOT_FOUND"), (neighbor.topic, own_id, "PERMISSION_DENIED")):
        with fails(code):
            user.Read(topic=topic, topic_id=topic_id)
        with user.consume(topic=topic, consumer="", client_id="", topic_id=topic_id) as stream, fails(code):
            stream.take(1)


def test_dead_letter_target_needs_push(secured, tenant, neighbor):
    user, policy = tenant.user("consume,manage"), {"dead_letter": {"topic": neighbor.topic}}
    neighbor.admin.CreateTopic()
    user.subscribe()
    update = {"options": policy, "update_mask": {"paths": ["dead_letter"]}}
    for attempt in (
        lambda: user.Subscribe(consumer="new", options=policy),
        lambda: user.UpdateSubscription(**update),
        lambda: user.UpdateSubscription(options=policy),
    ):
        with fails(*DENIED):
            attempt()
    [subscription] = user.ListSubscriptions(consumer="").subscriptions
    assert not subscription.options.dead_letter.topic

    secured.change_policy(f"acl grant {user.name} push --prefix {neighbor.prefix}")
    user.Subscribe(consumer="new", options=policy)
    user.UpdateSubscription(**update)


def test_topic_deletion_warns_of_subscriptions_that_the_caller_cannot_see(secured, holders):
    target = Target(secured, "table.", with_large_message=False)
    done = secured.cli("topics", "delete", target.topic, credential=secured.principal("only-manage"), check=False)
    assert done.returncode == 2 and "may still use this topic for its dead letters" in done.stderr, done.stderr
