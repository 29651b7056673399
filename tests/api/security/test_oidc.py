"""Tokens of an external identity provider, whose keys the nodes find by OpenID Connect discovery."""

import pytest
from client import outcome, wait_until
from cluster import Dev, Processes
from credentials import HOUR, Credential, TokenKey
from identity_provider import Provider


@pytest.fixture(scope="module")
def provider():
    with Provider() as server:
        yield server


@pytest.fixture(scope="module")
def cluster(provider, tmp_path_factory):
    settings = f'[[auth.issuers]]\nname = "corp"\nissuer = "{provider.url}"\naudience = "trunkline"\n'
    with Processes(tmp_path_factory.mktemp("oidc")) as cluster:
        cluster.launch(["nyc"], settings, secure=True).change_policy("acl grant corp:alice push --prefix t")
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


def test_claims_are_checked(attempt):
    assert attempt(aud=["billing", "trunkline"]) == "OK"
    assert attempt(sub="bob") == "PERMISSION_DENIED"
    for claims in ({"aud": "billing"}, {"ttl": -HOUR}, {"iss": "https://id.example.com"}):
        assert attempt(**claims) == attempt(TokenKey(), **claims) == "UNAUTHENTICATED", claims


def test_issuers_cannot_speak_for_each_other(cluster, attempt, tmp_path):
    own = cluster.certs.issuer
    assert attempt(sub="admin") == "PERMISSION_DENIED"
    assert attempt(sub="admin", iss=own, aud=own) == "UNAUTHENTICATED"
    assert attempt(cluster.certs.token_key()) == "UNAVAILABLE"
    certificate = Credential(cluster.ca, certificate=cluster.certs.authority().issue(tmp_path, "corp:alice"))
    assert outcome(cluster.client(credential=certificate).GetTopic) == "UNAUTHENTICATED"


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
