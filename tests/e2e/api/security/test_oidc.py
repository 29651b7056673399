"""Tokens of an external identity provider, whose keys the nodes find by OpenID Connect discovery."""

import json
import os

import pytest
from harness.client import MIB, fails, messages, outcome, payloads, seconds, wait_until
from harness.cluster import Dev, Processes, http_get
from harness.credentials import Credential, TokenKey
from harness.identity_provider import Provider
from harness.kafka.wire import batch, connect
from operability.test_console import Console
from harness.web import Web, last_error, take


@pytest.fixture(scope="module")
def provider():
    with Provider() as server:
        yield server


@pytest.fixture(scope="module")
def cluster(provider, tmp_path_factory):
    settings = f'[[auth.issuers]]\nname = "corp"\nissuer = "{provider.url}"\naudience = "trunkline"\n'
    settings += 'groups-claims = ["groups", "realm_access.roles"]\n[pop]\nlag-refresh-interval = "1s"\n'
    with Processes(tmp_path_factory.mktemp("oidc")) as cluster:
        cluster.launch(["nyc"], settings, secure=True, kafka=True).change_policy("acl grant corp:alice push --prefix t")
        cluster.client().CreateTopic()
        yield cluster
        cluster.assert_no_panic()


@pytest.fixture
def attempt(cluster, provider):
    """Returns the status code of a call. By default, it has a new, valid token of the provider."""

    def call(key=None, token=None, **claims):
        client = cluster.client(credential=Credential(cluster.ca, token or provider.token(key, **claims)))
        with client.channel:
            return outcome(client.GetTopic)

    wait_until(lambda: call() == "OK")
    return call


def verdict(call):
    """The first status code of `call` that Google's libraries would not retry."""
    return wait_until(lambda: (code := call()) != "UNAVAILABLE" and code, 90)


def test_issuers_cannot_speak_for_each_other(cluster, attempt, tmp_path):
    own = cluster.certs.issuer
    assert attempt(sub="admin") == "PERMISSION_DENIED"
    assert attempt(sub="admin", iss=own, aud=own) == "UNAUTHENTICATED"
    assert attempt(cluster.certs.token_key()) == "UNAVAILABLE"
    certificate = Credential(cluster.ca, certificate=cluster.certs.authority().issue(tmp_path, "corp:alice"))
    assert outcome(cluster.client(credential=certificate).GetTopic) == "UNAUTHENTICATED"


@pytest.fixture
def member(cluster, provider, attempt):
    """Returns a credential of corp:carol, who has no grant of her own, with these groups and further claims."""

    def credential(*groups, **claims):
        return Credential(cluster.ca, provider.token(**{"sub": "carol", "groups": groups} | claims))

    # The process that serves the commands also needs the provider's current keys.
    wait_until(lambda: http_get(cluster.admins["nyc"], "/metrics", credential())[0] == 200)
    return credential


def test_identity_groups_come_only_from_their_issuer(cluster, attempt, member, tmp_path):
    grants = ("group:corp:/shop/eu push", "group:corp:reader consume", "group:other:ops push")
    cluster.change_policy(*(f"acl grant {grant} --topic t" for grant in grants))
    assert attempt(sub="bob", groups=["/shop/eu"]) == attempt(sub="bob", realm_access={"roles": ["reader"]}) == "OK"
    for claims in ({"groups": ["/shop", "/shop/eu/x", "ops", "other:ops", "group:other:ops"]}, {"roles": ["reader"]}):
        assert attempt(sub="bob", **claims) == "PERMISSION_DENIED", claims
    assert attempt(groups=[str(number) for number in range(257)]) == "UNAUTHENTICATED"
    certificate = Credential(cluster.ca, certificate=cluster.certs.authority().issue(tmp_path, "group:corp:reader"))
    for credential in (certificate, cluster.principal("group:corp:reader")):
        assert outcome(cluster.client(credential=credential).GetTopic) == "UNAUTHENTICATED"
    assert outcome(cluster.client(credential=cluster.principal("bob", groups=["reader"])).GetTopic) == "PERMISSION_DENIED"

    shown = json.loads(cluster.cli("whoami", "--json", credential=member("reader", "idle")).stdout)
    assert (shown["principal"], shown["identityGroups"]) == ("corp:carol", ["group:corp:idle", "group:corp:reader"])
    assert shown["grants"] == [{"principal": "group:corp:reader", "permission": "consume", "prefix": "t", "exact": True}]
    assert "group:corp:idle" in cluster.cli("whoami", credential=member("idle"), check=False).stderr


def test_identity_groups_hold_in_every_api(cluster, member):
    for topic in ("shop", "shop2"):
        cluster.client(topic=topic).subscribe()
    cluster.client(topic="shop2").push(b"secret")
    grants = ("/shop push,consume --topic shop", "/shop group --consumer-group shop", "/other consume --topic other")
    cluster.change_policy(*(f"acl grant group:corp:{grant}" for grant in grants))
    # A ticket with all these groups would not fit into a URL.
    carol, address = member("/shop", *(f"/department/{number}" for number in range(190))), cluster.endpoints["nyc"]
    client = cluster.client(topic="shop", credential=carol)
    assert client.push(b"grpc") == [1]
    Web(address, "shop", carol).push(b"http")
    assert Web(address, "shop", member("/other")).call("GET", "messages/1").status == 403
    assert [Web(address, credential=carol).call("GET", f"/v1/topics/{name}").status for name in ("shop", "shop2")] == [200, 403]

    with connect(cluster, credential=member("/shop", "/other")) as kafka:
        assert kafka.write("shop", b"kafka") == 2 and kafka.commit("shop", "shop", 1) == "NONE"
        assert kafka.produce("shop2", batch([b"x"])).error_code == "TOPIC_AUTHORIZATION_FAILED"
        assert [one.name for one in kafka.Metadata(topics=None).topics] == ["shop"]
        assert kafka.authenticate(member("/other", "/shop", jti="again").token).error_code == "NONE"
        # With other groups, the client must connect again. A failed authentication would stop it for good.
        with pytest.raises(OSError):
            kafka.authenticate(member("/other").token)

    console = Console(cluster.listen["nyc-front"]["admin"], member("/shop"))
    assert "shop2" not in console.wait_for("shop", "/topics").text

    def named(credential):
        series = "".join(cluster.metrics(cluster.listen["nyc-front"]["admin"], credential))
        return [topic for topic in ("shop", "shop2") if f'topic="{topic}"' in series]

    wait_until(lambda: named(cluster.admin()) == ["shop", "shop2"])
    assert named(carol) == ["shop"]

    ticket = Web(address, "shop", carol).ok("POST", "tickets")["ticket"]
    assert len(ticket) < 2_500
    with Web(address, "shop", Credential(cluster.ca)).events(ticket=ticket, lastEventId="2") as events:
        assert take(events, 2) == [("start", "2"), ("message", "3")]
        cluster.cli("acl", "revoke", "group:corp:/shop", "--all")
        assert last_error(events) == ("PERMISSION_DENIED", None)


def test_largest_token_works_in_every_api(cluster, member):
    cluster.client(topic="entra").subscribe()
    cluster.change_policy("acl grant group:corp:/entra push,consume --topic entra")
    carol = member("/entra", *(f"{number:036}" for number in range(200)), padding="x" * 3_700)
    assert 15_500 < len(carol.token) <= 16 * 1024
    assert cluster.client(topic="entra", credential=carol).push(b"grpc") == [1]
    Web(cluster.endpoints["nyc"], "entra", carol).push(b"http")
    with connect(cluster, credential=carol) as kafka:
        assert kafka.write("entra", b"kafka") == 2
    assert json.loads(cluster.cli("whoami", "--json", credential=carol).stdout)["principal"] == "corp:carol"
    Console(cluster.listen["nyc-front"]["admin"], carol).wait_for("entra", "/topics")


def test_dead_letters_and_webhooks_need_grants_to_the_principal(cluster, member):
    cluster.change_policy("acl grant group:corp:/jobs push,consume,manage --prefix jobs")
    client = cluster.client(topic="jobs", credential=member("/jobs", sub="dave"))
    client.subscribe()
    policy = {"dead_letter": {"topic": "jobs.dead"}}
    for options in (policy, {"webhook": {"url": "https://example.com/"}}):
        for call in (lambda: client.Subscribe(consumer="new", options=options), lambda: client.UpdateSubscription(options=options)):
            with fails("PERMISSION_DENIED") as raised:
                call()
            assert "only through an identity group" in raised.value.message
    cluster.change_policy("acl grant corp:dave consume --topic jobs", "acl grant corp:dave push --topic jobs.dead")
    client.UpdateSubscription(options=policy)
    assert not client.GetSubscription().status.dead_letters_blocked


def test_monitor_sees_no_message_and_backup_job_saves_all(cluster, member, tmp_path):
    cluster.change_policy("acl grant group:corp:watchers monitor", "acl grant group:corp:savers backup")
    admin, large = cluster.client(topic="saved"), os.urandom(MIB + 1)
    admin.subscribe()
    admin.push(b"secret")
    admin.push_large(large)
    admin.push({"payload": b"later", "delay": seconds(3600)})

    console = Console(cluster.listen["nyc-front"]["admin"], member("watchers"))
    assert "No access" not in console.wait_for("nyc-store1").text
    assert "secret" not in console.wait_for("saved", "/topic", topic="saved").text
    assert [console.get("/message", topic="saved", id=1).status, console.get("/access").status] == [403, 403]
    with connect(cluster, credential=member("watchers")) as kafka:
        assert (kafka.offset("saved").offset, kafka.fetch("saved").error_code) == (2, "TOPIC_AUTHORIZATION_FAILED")
        assert kafka.commit("saved", "saved", 1) == "GROUP_AUTHORIZATION_FAILED"

    job, location = member("savers"), tmp_path / "backups"
    assert cluster.cli("backup", "create", "--to", location, credential=member("watchers"), check=False).returncode
    cluster.cli("backup", "create", "--to", location, "--keep", "1", credential=job)
    restore = ("backup", "restore", "--from", location, "--topic", "saved", "--as", "copy")
    assert "admin permission" in cluster.cli(*restore, credential=job, check=False).stderr
    assert outcome(lambda: cluster.client(topic="saved", credential=job).Push(messages=messages(b"x"))) == "PERMISSION_DENIED"
    cluster.cli(*restore)
    assert payloads(cluster.client(topic="copy").read(1)) == [b"secret"]


def test_read_of_an_administrator_by_identity_group_is_recorded(cluster, member):
    cluster.change_policy("acl grant group:corp:root admin")
    cluster.client(topic="audited").push(b"secret")
    cluster.client(topic="audited", credential=member("root", sub="erin")).read(1)
    wait_until(lambda: any("administrator read" in line and "corp:erin" in line for line in cluster.log("nyc-front").splitlines()))


def test_tokens_are_verified_locally(provider, attempt):
    before = provider.requests
    for number in range(30):
        assert [attempt(jti=str(number)), attempt(TokenKey())] == ["OK", "UNAVAILABLE"]
    assert provider.requests - before < 15


@pytest.mark.parametrize("keeps_key_id", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_token_of_a_new_key_is_never_unauthenticated(provider, attempt, keeps_key_id):
    [old] = provider.keys
    new = TokenKey(TokenKey.rsa().key, old.id if keeps_key_id else None)
    forged, valid = provider.token(TokenKey(key_id=new.id)), provider.token(new)
    provider.keys = [new]
    assert attempt(token=forged) == "UNAVAILABLE"
    assert verdict(lambda: attempt(token=valid)) == "OK"
    assert verdict(lambda: attempt(token=forged)) == "UNAUTHENTICATED"
    assert attempt(old) != "OK"


@pytest.mark.nightly
def test_dev_accepts_the_tokens_of_an_issuer(provider, tmp_path):
    with Dev(tmp_path) as dev:
        dev.launch("none", "--secure", "--issuer", f"corp={provider.url}").change_policy("acl grant corp:alice push --prefix t")
        client = dev.client(credential=Credential(dev.ca, provider.token()))
        assert verdict(lambda: outcome(client.GetTopic)) == "NOT_FOUND"


def test_known_keys_work_while_the_provider_is_down(cluster, provider, attempt):
    def failures():
        return cluster.metrics(cluster.listen["nyc-front"]["admin"])["trunkline_auth_key_refresh_failures_total"]

    before, provider.is_down = failures(), True
    try:
        # An unknown key makes the server ask for the provider's keys. Without them, it cannot reject the token for good.
        unknown = provider.token(TokenKey())
        assert attempt(token=unknown) == "UNAVAILABLE"
        wait_until(lambda: failures() > before, 90)
        assert [attempt(token=unknown), attempt(jti="while down")] == ["UNAVAILABLE", "OK"]
        cluster.restart("nyc-front")
        assert verdict(lambda: attempt(jti="after a restart")) == "OK" and attempt(token=unknown) == "UNAVAILABLE"
        assert cluster.client().push(b"x") == [1]
    finally:
        provider.is_down = False
