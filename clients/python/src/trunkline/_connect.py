"""Creates clients from arguments and environment variables."""

import inspect
import json
import os
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import ParamSpec, TypeVar

import grpc

from ._client import AsyncClient, Client
from ._connection import Connection
from ._proto import Seconds, to_count, to_seconds

P = ParamSpec("P")
C = TypeVar("C")

DEV_ENDPOINTS = "127.0.0.1:7101,127.0.0.1:7201,127.0.0.1:7301"
# Three Base64 parts, of which the first encodes a JSON object.
JWT = re.compile(rb"e[wy][\w=-]+\.[\w=-]+\.[\w=-]*")

FilePath = str | os.PathLike[str]
Opener = Callable[[], Connection]


def _opener(
    endpoints: str | Sequence[str] | None = None,
    *,
    ca: FilePath | None = None,
    token: FilePath | Callable[[], str] | None = None,
    cert: FilePath | None = None,
    cert_key: FilePath | None = None,
    timeout: Seconds = 30,
    resend_bytes_max: int = 64 << 20,
) -> Opener:
    """Returns a client: `connect` one that blocks, and `connect_async` one for asyncio. Its first call connects.

    Each argument up to `cert_key` defaults to an environment variable, such as TRUNKLINE_CERT_KEY for that one. Any
    of `ca`, `token` and `cert` turns TLS on.

    Args:
        endpoints: One `[NAME=]HOST:PORT` per datacenter, nearest first, as a list or separated by commas. Defaults to
            the addresses of `trunkline dev`.
        ca: A PEM file with the CAs to trust. Defaults to the public CAs that grpcio trusts.
        token: A bearer token, a file that contains it, or a function that returns it. The file is read, and the
            function is called, for every attempt of a call.
        cert: A PEM file with a client certificate. With a certificate, TRUNKLINE_TOKEN is ignored.
        cert_key: A PEM file with the private key of `cert`.
        timeout: The seconds that a call may take, including its retries. Each MB of payload adds one second.
            Waiting for the principal's quota on a rate or on open streams does not count.
        resend_bytes_max: The memory for copies of messages that were acknowledged at "local" and have no IDs yet. If
            their datacenter fails, the client resends them to another one, ahead of newer messages. At the bound,
            pushes wait for IDs. If none can come, or none has for 10 s, they go on without copies. 0 keeps none.
    """
    seconds = to_seconds("timeout", timeout, least=0.001)
    resend_bytes_max = to_count("resend_bytes_max", resend_bytes_max, sys.maxsize, 0)
    if endpoints is None:
        endpoints = os.environ.get("TRUNKLINE_ENDPOINTS") or DEV_ENDPOINTS
    ca = ca or os.environ.get("TRUNKLINE_CA")
    cert = cert or os.environ.get("TRUNKLINE_CERT")
    cert_key = cert_key or os.environ.get("TRUNKLINE_CERT_KEY")
    token = token or (None if cert else os.environ.get("TRUNKLINE_TOKEN"))
    if bool(cert) != bool(cert_key):
        raise ValueError("cert and cert_key must be given together")
    files = [_read_pem(file) if file else None for file in (ca, cert_key, cert)]
    addresses, token_source = _addresses(endpoints), _token_source(token)

    def open_connection() -> Connection:
        tls = grpc.ssl_channel_credentials(*files) if ca or token or cert else None
        return Connection(addresses, tls, token_source, seconds, resend_bytes_max)

    return open_connection


def _factory(name: str, client: Callable[[Opener], C], opener: Callable[P, Opener]) -> Callable[P, C]:
    """Returns a function that creates a `client`, with the arguments and the documentation of `opener`."""

    def create(*args: P.args, **kwargs: P.kwargs) -> C:
        return client(opener(*args, **kwargs))

    signature = inspect.signature(opener).replace(return_annotation=client)
    create.__dict__["__signature__"], create.__doc__ = signature, opener.__doc__
    create.__name__ = create.__qualname__ = name
    return create


connect = _factory("connect", Client, _opener)
connect_async = _factory("connect_async", AsyncClient, _opener)


def _addresses(endpoints: str | Sequence[str]) -> list[str]:
    addresses = []
    for entry in filter(str.strip, endpoints.split(",") if isinstance(endpoints, str) else endpoints):
        match = re.fullmatch(r"(?:[^=]+=)?([^/=\s]+:\d+)", entry.strip())
        if not match:
            raise ValueError(f"endpoint {entry!r} is not HOST:PORT or NAME=HOST:PORT")
        addresses.append(match[1])
    if not addresses:
        raise ValueError("endpoints is empty; pass at least one HOST:PORT")
    return addresses


def _token_source(token: FilePath | Callable[[], str] | None) -> Callable[[], str | None]:
    if not token:
        return lambda: None
    if callable(token):
        return lambda: token().strip()
    if isinstance(token, str) and JWT.fullmatch(token.strip().encode()):
        return token.strip
    if not os.path.exists(token):
        # The error does not quote the value, because it may be secret.
        raise ValueError("token (TRUNKLINE_TOKEN) is neither a JSON Web Token nor the name of an existing file")
    path = Path(token).absolute()
    if path.is_dir() or not JWT.fullmatch(_read_text(path).strip().encode()):
        raise ValueError(f"token (TRUNKLINE_TOKEN) names {path}, which must contain only a JSON Web Token")
    return lambda: _read_text(path).strip()


def _read_pem(file: FilePath) -> bytes:
    text = _read_text(file)
    # grpcio would report only that it cannot connect.
    if "-----BEGIN " not in text:
        raise ValueError(f"{file} contains no certificate or key in PEM format")
    return text.encode()


def _read_text(file: FilePath) -> str:
    """Reads certificates, a key or a token in UTF-8 or UTF-16, and removes the white space around each line."""
    content = Path(file).read_bytes()
    text = content.decode(json.detect_encoding(content), errors="replace")
    # A bundle that was concatenated from several files has the byte order mark of each.
    return "".join(f"{line.strip()}\n" for line in text.replace("\ufeff", "").splitlines())
