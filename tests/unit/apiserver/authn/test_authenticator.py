"""Tests of token files, tokens in WebSocket subprotocols, and anonymous requests."""

import base64
import os

import pytest

from edgekube.api.errors import Unauthorized
from edgekube.apiserver.authn.authenticator import AuthenticatorChain, Credentials, credentials_of
from edgekube.apiserver.authn.token_file import (
    CHECK_SECONDS,
    InvalidTokenFile,
    TokenFileAuthenticator,
    read_tokens,
)
from edgekube.apiserver.base.user import ANONYMOUS, User

PROTOCOL = "base64url.bearer.authorization.k8s.io."


def test_token_file_is_parsed_into_users_and_groups():
    text = 'abc,ann,1,"dev,ops"\n\n# none\nxyz, bob ,2\n'
    assert read_tokens(text) == {"abc": User("ann", ("dev", "ops"), "1"), "xyz": User("bob", (), "2")}


@pytest.mark.parametrize("text", ["abc", "abc,ann", ",ann,1", "abc,,1"])
def test_malformed_token_file_line_is_reported_with_its_number(text):
    with pytest.raises(InvalidTokenFile, match="line 1"):
        read_tokens(text)


async def test_reloading_the_static_token_file_keeps_the_last_valid_content_on_error(tmp_path):
    path = tmp_path / "tokens"
    now = [0.0]
    path.write_text("one,ann,1\n")
    tokens = TokenFileAuthenticator(path, lambda: now[0])
    one = Credentials(token="one")
    two = Credentials(token="two")
    assert (await tokens.authenticate(one)).name == "ann"

    def write(text):
        path.write_text(text)
        now[0] += CHECK_SECONDS
        os.utime(path, (now[0], now[0]))

    write("two,bob,2\n")
    assert await tokens.authenticate(one) is None
    assert (await tokens.authenticate(two)).name == "bob"
    write("broken\n")
    assert (await tokens.authenticate(two)).name == "bob"
    path.unlink()
    now[0] += CHECK_SECONDS
    assert await tokens.authenticate(two) is None, "deleting the file revokes its tokens"
    write("two,bob,2\n")
    assert (await tokens.authenticate(two)).name == "bob"


async def test_request_without_credentials_is_rejected_when_anonymous_access_is_disabled():
    assert await AuthenticatorChain(()).user_of(Credentials()) == ANONYMOUS
    with pytest.raises(Unauthorized):
        await AuthenticatorChain((), anonymous=False).user_of(Credentials())


def test_bearer_token_is_read_from_websocket_subprotocol():
    encoded = base64.urlsafe_b64encode(b"tok?en~").decode().rstrip("=")
    headers = {"sec-websocket-protocol": f"v4.channel.k8s.io, {PROTOCOL}{encoded}"}
    assert credentials_of(headers, None).token == "tok?en~"
    both = {**headers, "authorization": "Bearer other"}
    assert credentials_of(both, None).token == "other"
    assert credentials_of({"sec-websocket-protocol": "v4.channel.k8s.io"}, None).token == ""
    with pytest.raises(Unauthorized):
        credentials_of({"sec-websocket-protocol": f"{PROTOCOL}_w"}, None)
