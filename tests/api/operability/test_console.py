"""The web console, used over HTTP as a browser without scripts would. test_in_chromium.py has the tests that need a browser."""

import dataclasses
import html
import http.client
import re
from urllib.parse import urlencode

import pytest
from client import MIB, TIMEOUT, ids, payloads, seconds, stays, tokens, wait_until
from cluster import Dev, http_get
from credentials import PLAINTEXT, Credential

SCRIPT = '"><script>alert(1)</script>'


@dataclasses.dataclass
class Page:
    status: int
    headers: http.client.HTTPMessage
    source: str

    @property
    def text(self):
        return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", self.source)).split())

    def link(self, text):
        """The address of the first link whose text starts with `text`."""
        return html.unescape(re.search(rf'href="([^"]*)">{re.escape(text)}', self.source)[1])

    def hidden_fields(self):
        fields = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', self.source)
        return {name: html.unescape(value) for name, value in fields}


class Console:
    """Keeps the cookie, and sends the `Origin` header with forms. It does not follow redirects."""

    def __init__(self, address, credential=PLAINTEXT):
        self.address, self.credential, self.cookie = address, credential, None
        self.origin = f"{'https' if credential.ca else 'http'}://{address}"
        if credential.token:
            assert self.post("/session/sign-in", token=credential.token).status == 303

    def request(self, method, path, body=None, headers=None):
        if self.credential.ca:
            connection = http.client.HTTPSConnection(self.address, timeout=TIMEOUT, context=self.credential.ssl_context())
        else:
            connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT)
        try:
            connection.request(method, path, body, ({"Cookie": self.cookie} if self.cookie else {}) | (headers or {}))
            response = connection.getresponse()
            if cookie := response.headers["Set-Cookie"]:
                self.cookie = None if "Max-Age=0" in cookie else cookie.split(";")[0]
            return Page(response.status, response.headers, response.read().decode())
        finally:
            connection.close()

    def get(self, path, **query):
        return self.request("GET", f"{path}?{urlencode(query)}" if query else path)

    def post(self, path, headers=None, **fields):
        headers = {"Origin": self.origin} if headers is None else headers
        return self.request("POST", path, urlencode(fields), headers | {"Content-Type": "application/x-www-form-urlencoded"})

    def submit(self, path, **fields):
        """Posts a form, and returns the page to which it redirects."""
        response = self.post(path, **fields)
        assert response.status == 303, response.text
        return self.get(response.headers["Location"])

    def wait_for(self, text, path="/", **query):
        pages = [None]

        def shows():
            pages[0] = self.get(path, **query)
            return text in pages[0].text

        try:
            wait_until(shows, 2 * TIMEOUT)
        except AssertionError:
            pytest.fail(f"{text!r} is not in: {pages[0].text[:3000]}")
        return pages[0]


@pytest.fixture
def console(shared):
    return Console(shared.admins["nyc"])


def test_address_is_printed_and_pages_load_nothing_from_elsewhere(shared, console):
    assert f"Web console: {console.origin}/" in shared.log("dev")
    for path in ("/", "/topics", "/subscriptions", "/dead-letters", "/slos", "/push"):
        page = console.wait_for("Trunkline", path)
        assert page.status == 200, page.text
        assert "default-src 'none'" in page.headers["Content-Security-Policy"]
        assert all(address.startswith("/") for address in re.findall(r'(?:src|href)="([^"]*)"', page.source))
    for asset in re.findall(r'"(/assets/[^"]*)"', page.source):
        assert console.get(asset).status == 200


def test_other_sites_can_neither_submit_nor_read(console, nyc, topic):
    nyc.subscribe()
    fields = {"topic": topic, "consumer": "c", "to": 1, "payload": "forged", "token": "x"}
    for path in ("/push", "/seek", "/redrive", "/start-probes", "/session/sign-in", "/session/sign-out"):
        for headers in ({}, {"Origin": "http://attacker.example"}, {"Origin": "http://127.0.0.1:1"}):
            assert console.post(path, headers, **fields).status == 403, (path, headers)
    assert nyc.push(b"first") == [1]
    rebound = {"Host": "attacker.example", "Origin": "http://attacker.example"}
    assert console.request("GET", "/topics", headers=rebound).status == 403
    assert console.request("GET", "/metrics", headers={"Host": "attacker.example", "Content-Type": "application/grpc"}).status == 403
    assert console.post("/push", rebound, **fields).status == 403
    assert console.request("POST", "/trunkline.internal.v1.AdminService/Status", bytes(5), rebound).status == 403


def test_untrusted_text_is_escaped(console, nyc, topic):
    nyc.subscribe()
    nyc.push({"payload": SCRIPT.encode(), "key": SCRIPT, "attributes": {SCRIPT: SCRIPT}})
    nyc.pop(client_id=SCRIPT)
    for page in (
        console.wait_for(SCRIPT, "/topic", topic=topic),
        console.wait_for(SCRIPT, "/message", topic=topic, id=1),
        console.wait_for(SCRIPT, "/subscription", topic=topic, consumer="c"),
        console.get("/topics", q=SCRIPT),
        console.get("/topic", topic=SCRIPT),
        console.post("/push", topic=SCRIPT, payload="</textarea>" + SCRIPT),
    ):
        assert "<script>alert" not in page.source


def test_binary_and_large_payloads_keep_pages_small(console, nyc, topic):
    nyc.push(b"\x00\xff\x10", *[b"m" * MIB] * 4, batch=2)
    assert nyc.push_large(b"L" * 3 * MIB) == 6
    browser = console.wait_for("Large payload", "/topic", topic=topic)
    assert "Binary 00 ff 10" in browser.text and browser.text.count("1.0 MiB") == 4 and len(browser.source) < 20_000
    large = console.get("/message", topic=topic, id=6)
    assert "LLLL" in large.text and f"trunkline fetch {topic} 6" in large.text and len(large.source) < 100_000


def test_message_browser_pages_through_a_topic(console, nyc, topic):
    def shown(page):
        return [int(number) for number in re.findall(r"body-(\d+)", page.text)]

    nyc.push(*(b"body-%d" % number for number in range(1, 46)))
    latest = console.wait_for("body-45", "/topic", topic=topic)
    assert shown(latest) == list(range(45, 25, -1))
    assert shown(console.get(latest.link("Older"))) == list(range(25, 5, -1))
    assert shown(console.get("/topic", topic=topic, **{"from": "1h ago"})) == list(range(20, 0, -1))
    assert "From: expected" in console.get("/topic", topic=topic, **{"from": "soon"}).text


def test_push_and_seek(console, nyc, topic):
    nyc.subscribe()
    assert "Pushed message 1" in console.submit("/push", topic=topic, payload="a\r\nb", key="k", attributes="x = y").text
    [pushed] = nyc.read(1)
    assert (pushed.message.payload, pushed.message.key, dict(pushed.message.attributes)) == (b"a\nb", "k", {"x": "y"})
    nyc.push(b"2", b"3")
    skip = console.wait_for("will skip 3 messages (IDs 1 to 3)", "/seek", topic=topic, consumer="c", to="latest")
    assert nyc.position() == 0
    nyc.push(b"pushed after the preview")
    assert "moved to message 4" in console.submit("/seek", **skip.hidden_fields()).text
    assert ids(nyc.pop()) == [4]
    console.wait_for("will receive 2 messages (IDs 2 to 3) again", "/seek", topic=topic, consumer="c", to=2)
    beyond = console.get("/seek", topic=topic, consumer="c", to=99)
    assert beyond.status == 400 and "at most 5 is allowed" in beyond.text, beyond.text


def test_delayed_messages_are_listed(console, nyc, topic):
    nyc.subscribe()
    nyc.push({"payload": b"tomorrow", "delay": {"seconds": 86400}})
    console.wait_for("tomorrow", "/topic/delayed", topic=topic)
    console.wait_for("stay scheduled: 1", "/seek", topic=topic, consumer="c", to="latest")


def test_dead_letters_are_listed_and_redriven(console, nyc, topic):
    nyc.subscribe(dead_letter={"topic": f"{topic}.dead", "attempts": 1})
    nyc.push(b"bad-1", b"bad-2")

    def reject():
        for delivery in nyc.poll():
            nyc.Nack(tokens=[delivery.token])
        return nyc.position() == 2

    wait_until(reject)
    console.wait_for(f"{topic}.dead 2 dead letters", "/dead-letters")
    page = console.wait_for("bad-2", "/subscription/dead-letters", topic=topic, consumer="c")
    first = re.search(r'name="id" value="(\d+)"', page.source)[1]
    assert "Redrove 1 dead letter" in console.submit("/redrive", id=first, **page.hidden_fields()).text
    one = payloads(nyc.pop())
    assert "Redrove 1 dead letter" in console.submit("/redrive", **page.hidden_fields()).text
    assert sorted(one + payloads(nyc.pop())) == [b"bad-1", b"bad-2"]
    console.wait_for("No dead letters are waiting", "/subscription/dead-letters", topic=topic, consumer="c")

    attributes = {"trunkline-dead-letter-topic": topic, "trunkline-dead-letter-consumer": "c"}
    nyc.using(topic=f"{topic}.dead").push({"payload": b"forged", "attributes": attributes})
    page = console.wait_for("Unverified", "/subscription/dead-letters", topic=topic, consumer="c")
    assert "Left out 1 unverified dead letter" in console.submit("/redrive", **page.hidden_fields()).text


def test_sign_in_and_out(secured):
    console, token = Console(secured.admins["nyc"], Credential(secured.ca)), secured.admin().token
    assert console.get("/topics").status == 401
    for wrong in ("", "not a token", token[:-4] + "AAAA", secured.certs.token("admin", ttl=-3_600)):
        assert console.post("/session/sign-in", token=wrong).status == 401 and not console.cookie
    signed_in = console.post("/session/sign-in", token=token, **console.get("/topics").hidden_fields())
    assert signed_in.headers["Location"] == "/topics"
    assert {"Secure", "HttpOnly", "SameSite=Strict"} <= set(signed_in.headers["Set-Cookie"].split("; "))
    assert token not in console.wait_for("nyc-store-1").source
    assert console.post("/push", {"Origin": "https://attacker.example"}, topic="t").status == 403
    assert console.submit("/session/sign-out").status == 401
    assert http_get(secured.admins["nyc"], "/")[0] == 400


def test_certificates_do_not_sign_in(secured):
    for role in ("message-id", "operator"):
        assert Console(secured.admins["nyc"], secured.certs.node(role)).get("/").status == 401


def test_user_has_only_the_permissions_of_the_token(secured, topic):
    own, other = (secured.client(topic=f"{topic}.{name}") for name in ("own", "other"))
    for client in (own, other):
        client.subscribe()
        client.push(b"secret")
    secured.change_policy(f"acl grant {topic} consume --prefix {own.topic}")
    admin, user = (Console(secured.admins["nyc"], credential) for credential in (secured.admin(), secured.principal(topic)))
    for path in ("/topics", "/subscriptions", "/"):
        assert other.topic not in user.wait_for(own.topic, path).text
    overview = user.get("/")
    assert "does not have the admin permission" in overview.text and "nyc-store-1" not in overview.text
    assert "secret" in user.get("/message", topic=own.topic, id=1).text
    for denied in (
        user.get("/slos"),
        user.post("/start-probes"),
        user.get("/message", topic=other.topic, id=1),
        user.get("/subscription", topic=other.topic, consumer="c"),
        user.post("/push", topic=own.topic, payload="x"),
        user.post("/seek", topic=own.topic, consumer="c", to=2),
    ):
        assert denied.status == 403 and "permission" in denied.text, denied.text
    admin.submit("/seek", topic=own.topic, consumer="c", to=2)

    def seeks():
        lines = (secured.directory / "data/audit.log").read_text().splitlines()
        return [line for line in lines if "PopService/Seek" in line and topic in line]

    wait_until(lambda: len(seeks()) == 2)
    assert f'"principal":"{topic}"' in seeks()[0] and '"principal":"admin"' in seeks()[1]


def test_dev_console_can_be_turned_off(tmp_path):
    with Dev(tmp_path) as cluster:
        cluster.launch("none", "--no-console")
        assert [http_get(cluster.admins["nyc"], path)[0] for path in ("/", "/topics", "/metrics")] == [404, 404, 200]
        assert "Web console" not in cluster.log("dev")


def test_console_of_any_process_reaches_the_client_address(processes):
    processes.launch(["nyc"], secure=True).client(topic="orders").push(b"x")
    processes.flags["nyc-id"].append(f"--set=console.endpoints=nyc={processes.endpoints['nyc']}")
    processes.flags["nyc-position"].append("--set=console.enabled=false")
    processes.restart("nyc-id", "nyc-position")
    address = {name: processes.listen[f"nyc-{name}"]["admin"] for name in ("front", "id", "position", "store1")}
    for name in ("front", "id"):
        Console(address[name], processes.admin()).wait_for("orders", "/topics")
    overview = Console(address["store1"], processes.admin()).wait_for("nyc-store2")
    assert "console.endpoints" in overview.text
    assert http_get(address["position"], "/", processes.admin())[0] == 404


def test_5000_topics(dev):
    client, console = dev.client(), Console(dev.admins["nyc"])
    for first in range(0, 5_000, 250):
        for call in [client.begin("CreateTopic", topic=f"topic-{number:04}") for number in range(first, first + 250)]:
            call.result()
    client.using(topic="topic-4321").push(b"x" * 1_000)
    page = console.wait_for("1–50 of 5,000", "/topics")
    assert len(page.source) < 50_000 and "topic-0049" in page.text and "topic-0050" not in page.text
    assert "topic-0050" in console.get(page.link("Next")).text
    assert "topic-4999" in console.get("/topics", offset=10**9).text
    assert re.findall(r"topic-\d+", console.get("/topics", q="C-499").text) == [f"topic-499{n}" for n in range(10)]
    console.wait_for("Size topic-4321", "/topics", sort="size")


def test_overview_names_a_datacenter_that_is_cut_off(dev):
    nyc, sea = Console(dev.admins["nyc"]), Console(dev.admins["sea"])
    nyc.wait_for("sea Healthy")
    dev.cli("cut", "sea")
    assert "sea Unreachable" in nyc.wait_for("atacenter sea is unreachable").text
    sea.wait_for("atacenter sea is cut off")
    dev.cli("heal", "sea")
    nyc.wait_for("sea Healthy")


def test_overview_names_a_stuck_consumer_and_a_poison_message(dev):
    console, stuck, poisoned = Console(dev.admins["nyc"]), dev.client(topic="orders"), dev.client(topic="emails")
    stuck.subscribe(ack_deadline=seconds(10))
    poisoned.subscribe()
    stuck.push(b"order")
    poisoned.push(b"not json")

    def overview_has(text):
        if deliveries := poisoned.poll():
            poisoned.Nack(tokens=tokens(deliveries))
        return text in console.get("/").text

    with stuck.consume(client_id="frozen-worker") as stream:
        stream.take(1)
        wait_until(lambda: overview_has("Subscription c of orders: stuck consumer"))
        details = "/subscription?topic=orders&consumer=c"
        assert f'href="{html.escape(details)}">Details' in console.get("/").source
        assert "frozen-worker" in console.get(details).text
        wait_until(lambda: overview_has("Subscription c of emails: poison message"))
        stays(lambda: not overview_has("has no problems"), 0.2)
    details = console.get("/subscription", topic="emails", consumer="c")
    assert "not json" in console.get(details.link("Oldest message")).text


def test_overview_names_a_full_disk(processes):
    processes.launch(["nyc"], '[storage]\ndisk-reserve = "1000000GiB"\n')
    overview = Console(processes.admins["nyc"]).wait_for("Disk left full")
    assert re.search(r"Critical The disks? of nyc-\S+ .*?full", overview.text), overview.text


def test_slos_appear_after_the_probes_are_started(dev):
    console = Console(dev.admins["nyc"])
    assert "Start probes" in console.wait_for("No probe is running", "/slos").text
    console.submit("/start-probes")
    console.wait_for("99% within 1 s", "/slos")
    assert "trunkline-probe." not in console.get("/topics").text + console.get("/subscriptions").text
