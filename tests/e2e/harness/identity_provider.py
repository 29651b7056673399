"""A small OpenID Connect provider. It requires PKCE, and accepts each code and each refresh token once."""

import base64
import hashlib
import http.server
import json
import secrets
import threading
from urllib.parse import parse_qsl, urlencode, urlsplit

from harness.credentials import TokenKey

CLIENT_ID = "console"


class Provider(http.server.ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url, self.keys, self.is_down, self.requests = f"http://127.0.0.1:{self.server_port}", [TokenKey.rsa()], False, 0
        # The claims of the tokens that a code or a refresh token is good for. A code's key has its redirect URI and challenge.
        self.codes, self.refresh_tokens = {}, {}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def token(self, key=None, **claims):
        return (key or self.keys[0]).sign(**{"iss": self.url, "aud": "trunkline", "sub": "alice"} | claims)

    def authorize(self, url, renewed=None, **claims):
        """Plays a user who signs in at `url`, and returns the address to which the browser returns.

        `renewed` changes the claims of the tokens after the first.
        """
        query, code = dict(parse_qsl(urlsplit(url).query)), secrets.token_hex()
        assert url.startswith(f"{self.url}/authorize?tenant=1&")
        expected = {"client_id": CLIENT_ID, "response_type": "code", "scope": "openid", "audience": "trunkline", "code_challenge_method": "S256", "max_age": "28800"}
        assert expected.items() <= query.items()
        self.codes[code, query["redirect_uri"], query["code_challenge"]] = claims, claims | (renewed or {})
        return f"{query['redirect_uri']}?{urlencode({'code': code, 'state': query['state']})}"

    def grant(self, form):
        """Returns the status code and the body of the token endpoint's response."""
        if form["grant_type"] == "authorization_code":
            challenge = base64.urlsafe_b64encode(hashlib.sha256(form["code_verifier"].encode()).digest()).decode().rstrip("=")
            claims, later = self.codes.pop((form["code"], form["redirect_uri"], challenge), (None, None))
        else:
            claims = later = self.refresh_tokens.pop(form["refresh_token"], None)
        if claims is None:
            return 400, {"error": "invalid_grant"}
        # A refresh token may have characters that a cookie may not.
        refresh = f'{secrets.token_hex()}; "a=b&c+d"'
        self.refresh_tokens[refresh] = later
        return 200, {"access_token": self.token(jti=secrets.token_hex(), **claims), "token_type": "Bearer", "refresh_token": refresh}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        provider = self.server
        provider.requests += 1
        paths = {"jwks_uri": "keys", "authorization_endpoint": "authorize?tenant=1", "token_endpoint": "token", "revocation_endpoint": "revoke"}
        documents = {
            "/.well-known/openid-configuration": {"issuer": provider.url} | {name: f"{provider.url}/{path}" for name, path in paths.items()},
            "/keys": {"keys": [key.jwk for key in provider.keys]},
        }
        if provider.is_down:
            return self.send_error(503)
        self.respond(200, documents[self.path])

    def do_POST(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        assert (self.headers["Content-Type"], form["client_id"]) == ("application/x-www-form-urlencoded", CLIENT_ID)
        if self.path == "/revoke":
            self.server.refresh_tokens.pop(form["token"], None)
            return self.respond(200, {})
        self.respond(*self.server.grant(form))

    def respond(self, status, document):
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass
