"""Tests that a namespace cannot evade its share of the server with unusual names, URLs or headers."""

import base64
import time
from types import SimpleNamespace

import pytest

from edgekube.apiserver.authn.authenticator import PROTOCOLS_HEADER, TOKEN_SUBPROTOCOL, credentials_of
from edgekube.apiserver.base.negotiation import offers
from edgekube.apiserver.base.offload import owner_of
from edgekube.apiserver.base.user import User, service_account
from tests.support.apiserver.connections import MAPS, listening

pytestmark = pytest.mark.attack("user", "takes more than its share of the API server")


def test_impersonated_account_with_a_colon_counts_against_its_namespace():
    shop = owner_of(User("system:serviceaccount:shop:app"))
    assert owner_of(User("system:serviceaccount:shop:a:b")) == shop
    assert owner_of(User("system:serviceaccount:other:app")) != shop


async def test_long_urls_without_parameters_or_escapes_are_throttled(api, monkeypatch):
    # On a slow machine, the allowance would grow as fast as the requests use it.
    now = time.monotonic()
    stopped = SimpleNamespace(monotonic=lambda: now, time=time.time)
    monkeypatch.setattr("edgekube.apiserver.serving.server.time", stopped)
    async with listening(api.server) as connect:

        async def get(namespace):
            token = api.server.loopback_token(service_account(namespace, "app", "uid", {}))
            path = f"{MAPS}?fieldSelector={',' * 250_000}"
            client = await connect()
            client.writer.write(
                f"GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\n\r\n".encode()
            )
            code, _, body = await client.answer()
            return code, body["message"]

        results = [await get("shop") for _ in range(30)]
        assert results[0][0] == 403
        assert any(code == 429 and "too many long URLs" in message for code, message in results)
        assert (await get("other"))[0] == 403


def test_only_the_start_of_a_long_accept_header_is_parsed():
    assert len(offers("a," * 3)) == 3
    assert len(offers("a," * 35_000)) == 2048


@pytest.mark.parametrize(("position", "token"), [(10, "secret"), (70_000, "")])
def test_only_the_first_websocket_subprotocols_are_searched_for_a_token(position, token):
    header = "," * position + TOKEN_SUBPROTOCOL + base64.urlsafe_b64encode(b"secret").decode()
    assert credentials_of({PROTOCOLS_HEADER: header}, None).token == token
