"""Signing in to the web console at an identity provider. tests/clients/keycloak does it with a real provider and a real browser."""

import html
import re
import time
from urllib.parse import parse_qs, urlsplit

import pytest
from harness.client import outcome, wait_until
from harness.cluster import Dev
from harness.credentials import HOUR, Credential
from harness.identity_provider import CLIENT_ID, Provider
from operability.test_console import Console

# Seconds. The console renews a token that has less than a minute left.
EXPIRING = 55


@pytest.fixture(scope="module")
def provider():
    with Provider() as server:
        yield server


@pytest.fixture(scope="module")
def cluster(provider, tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("sso")) as cluster:
        cluster.launch("none", "--secure", "--issuer", f"corp={provider.url}", "--console-client-id", CLIENT_ID)
        cluster.change_policy("acl grant corp:alice consume --prefix t", "acl grant group:corp:ops consume --prefix t")
        cluster.client(topic="tickets").CreateTopic()
        alice = Credential(cluster.ca, provider.token())
        wait_until(lambda: outcome(cluster.client(topic="tickets", credential=alice).GetTopic) == "OK")
        for address in cluster.admins.values():
            wait_until(lambda: Console(address, Credential(cluster.ca)).post("/session/sign-in", token=alice.token).status == 303)
        yield cluster
        cluster.assert_no_panic()


def forwarded_to(page):
    """The address that a page opens by itself. A redirect would break the form's policy, or lose the strict cookie."""
    assert page.status == 200, page.text
    return html.unescape(re.search(r'<meta http-equiv="refresh" content="0; url=([^"]*)"', page.source)[1])


class Browser(Console):
    def __init__(self, cluster, provider):
        super().__init__(cluster.admins["nyc"], Credential(cluster.ca))
        self.provider = provider

    def leave(self, page="/", **claims):
        """Signs in at the provider, and returns the path and query with which it sends the browser back."""
        callback = self.provider.authorize(forwarded_to(self.post("/session/sso", next=page)), **claims)
        assert callback.startswith(f"{self.origin}/session/callback?")
        return callback.removeprefix(self.origin)

    def sign_in(self, page="/", **claims):
        return self.get(self.leave(page, **claims))

    def is_signed_in(self):
        return self.get("/topics").status == 200


@pytest.fixture
def browser(cluster, provider):
    provider.refresh_tokens.clear()
    return Browser(cluster, provider)


def test_each_step_can_reach_another_node(cluster, provider, browser):
    first = browser.get("/topics", q="tick")
    assert first.status == 401 and "Sign in with corp" in first.text
    callback = browser.leave(first.hidden_fields()["next"])
    browser.address = cluster.admins["mci"]
    returned = browser.get(callback)
    assert forwarded_to(returned) == "/topics?q=tick" and list(browser.cookies) == ["__Host-trunkline-session"]
    assert {"Secure", "HttpOnly", "SameSite=Strict", f"Max-Age={8 * HOUR}"} <= set(returned.headers["Set-Cookie"].split("; "))
    browser.address = cluster.admins["sea"]
    assert "corp:alice" in browser.wait_for("tickets", "/topics").text
    assert browser.post("/push", {"Sec-Fetch-Site": "same-origin"}, topic="tickets", payload="x").status == 403

    browser.address, [refresh] = cluster.admins["nyc"], provider.refresh_tokens
    assert browser.submit("/session/sign-out").status == 401
    assert not browser.cookies and not provider.refresh_tokens
    logs = cluster.log("dev") + (cluster.directory / "data/audit.log").read_text()
    assert refresh.split(";")[0] not in logs and parse_qs(urlsplit(callback).query)["code"][0] not in logs


def test_sign_in_returns_to_the_edge_proxy(cluster, browser):
    browser.address = cluster.start_edge().edge_admin
    browser.origin = f"https://{browser.address}"
    assert forwarded_to(browser.sign_in("/topics")) == "/topics"
    assert "corp:alice" in browser.wait_for("tickets", "/topics").text


def test_another_site_can_neither_sign_in_nor_redirect(cluster, provider, browser):
    assert browser.post("/session/sso", {"Origin": "https://attacker.example"}).status == 403 and not browser.cookies
    attacker = Browser(cluster, provider)
    foreign = attacker.leave()
    assert browser.get(foreign).status == 401
    own = browser.leave()
    for path in (foreign, foreign.split("&state")[0], "/session/callback?error=call-this-number"):
        page = browser.get(path)
        assert "started elsewhere" in page.text and "call-this-number" not in page.text
    assert not browser.is_signed_in()
    # A stolen code is worthless without the verifier in the victim's cookie.
    assert "invalid_grant" in attacker.get(own.split("&")[0] + "&" + foreign.split("&")[1]).text
    assert forwarded_to(browser.get(own)) == "/" and browser.is_signed_in()
    assert browser.get(own).status == 401 and browser.is_signed_in()
    for page in ("//attacker.example", "/\\attacker.example", "https://attacker.example", "/\t/attacker.example", "/" + "x" * 2_000):
        assert forwarded_to(browser.sign_in(page)) == "/", page


def test_failed_sign_in_is_explained(cluster, browser):
    for claims, expected in [
        ({"sub": "newcomer"}, "Ask an administrator for a grant corp:newcomer does not have a permission"),
        ({"aud": "account"}, 'audience does not include "trunkline"'),
        ({"padding": "x" * 13_000}, "larger than 16 KiB"),
        ({"padding": "x" * 20_000}, "the limit is 24000"),
    ]:
        page = browser.sign_in(**claims)
        assert page.status == 401 and expected in page.text and not browser.cookies, page.text
    assert "corp reports access_denied (Not now)" in browser.get(browser.leave() + "&error=access_denied&error_description=Not+now").text
    audit = cluster.directory / "data/audit.log"
    wait_until(lambda: any("console sign-in" in line and "corp:newcomer" in line for line in audit.read_text().splitlines()))


def test_revoked_principal_cannot_renew_its_session(cluster, provider, browser):
    def credential(**claims):
        return Credential(cluster.ca, provider.token(sub="carol", groups=["ops"], **claims))

    # The access token has expired while the browser was idle. Its replacement is issued after the revocation.
    now = int(time.time())
    browser.sign_in(sub="carol", groups=["ops"], auth_time=now - 60, renewed={"iat": now + HOUR})
    [(name, value)] = browser.cookies.items()
    browser.cookies[name] = value.replace(parse_qs(value)["access"][0], credential(ttl=-HOUR).token)
    cluster.cli("token", "revoke", "--principal", "corp:carol")
    renewed = credential(iat=now + HOUR, auth_time=now - 60)
    wait_until(lambda: outcome(cluster.client(topic="tickets", credential=renewed).GetTopic) == "UNAUTHENTICATED")
    assert "has been revoked" in browser.get("/topics").text and not browser.cookies
    browser.sign_in(sub="carol", groups=["ops"], auth_time=int(time.time()))
    assert browser.is_signed_in()


def test_group_is_enough_to_sign_in(browser):
    browser.sign_in(sub="bob", groups=["ops"])
    assert "corp:bob" in browser.wait_for("tickets", "/topics").text


def test_large_token_is_split_into_cookies(provider, browser):
    browser.sign_in(padding="x" * 11_000)
    assert len(browser.cookies) == 4 and all(len(name + value) < 4_096 for name, value in browser.cookies.items())
    browser.wait_for("tickets", "/topics")
    browser.post("/session/sign-in", token=provider.token())
    assert len(browser.cookies) == 1 and browser.is_signed_in()


def test_token_is_renewed_until_the_provider_ends_the_session(cluster, provider, browser):
    def session():
        return parse_qs(browser.cookies["__Host-trunkline-session"])

    def expire_token():
        [token] = session()["access"]
        browser.cookies = {name: value.replace(token, provider.token(ttl=-HOUR)) for name, value in browser.cookies.items()}

    browser.sign_in(ttl=EXPIRING, renewed={"ttl": HOUR})
    first, other_tab = session(), Browser(cluster, provider)
    other_tab.cookies = dict(browser.cookies)
    assert browser.is_signed_in()
    second = session()
    assert second["access"] != first["access"] and second["ends"] == first["ends"]
    assert browser.is_signed_in() and session() == second
    # Its refresh token is used up, but its access token is still valid.
    page = other_tab.get("/topics")
    assert page.status == 200 and "Set-Cookie" not in page.headers

    expire_token()
    provider.is_down = True
    try:
        page = browser.get("/topics")
    finally:
        provider.is_down = False
    assert page.status == 503 and "corp is unavailable" in page.text and "Paste the contents" in page.text
    assert browser.is_signed_in()

    expire_token()
    provider.refresh_tokens.clear()
    assert "invalid_grant" in browser.get("/topics").text and not browser.cookies


def test_copied_cookie_does_not_outlast_the_session(cluster, provider, browser):
    # The cookie's own deadline is far away, as it is in a forged one.
    recent, old = ({"azp": CLIENT_ID, "auth_time": int(time.time() - hours * HOUR)} for hours in (7, 8))
    browser.sign_in(ttl=EXPIRING, renewed=old, **recent)
    assert browser.cookies
    assert "expired" in browser.get("/topics").text and not browser.cookies
    # The thief could also take the refresh token to the provider, and the new access token to another API.
    for claims, expected in (recent, "OK"), (old, "UNAUTHENTICATED"), (old | {"azp": "shop"}, "OK"):
        assert outcome(cluster.client(topic="tickets", credential=Credential(cluster.ca, provider.token(**claims))).GetTopic) == expected


def test_rejected_token_is_not_replaced(provider, browser):
    browser.sign_in()
    [(name, value)] = browser.cookies.items()
    browser.cookies[name] = value.replace(parse_qs(value)["access"][0], provider.token(ttl=EXPIRING, aud="account"))
    assert not browser.is_signed_in() and not browser.cookies
