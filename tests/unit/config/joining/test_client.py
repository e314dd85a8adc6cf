"""Tests that a joining machine sends its token only to a server with the expected CA."""

import ssl
from unittest.mock import Mock

import pytest

from edgekube.config.joining import client
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.joining.messages import JoinRequest
from edgekube.config.options import ServerOptions
from edgekube.lib import pki
from edgekube.server.ha import joining
from edgekube.server.ha.state import MembershipError
from tests.support.join_objects import AUTHORITY, NOW

IMPOSTOR = pki.new_authority("impostor", NOW).certificate


def assert_verifies_with_only_the_real_ca(context):
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)
    assert context.get_ca_certs(binary_form=True) == [
        ssl.PEM_cert_to_DER_cert(AUTHORITY.certificate.decode())
    ]


def test_node_verifies_the_server_of_its_join_request(monkeypatch):
    call = Mock(return_value=(403, b"denied"))
    monkeypatch.setattr(client, "_call", call)
    with pytest.raises(client.JoinRefused, match="denied"):
        client.send_request("server", AUTHORITY.certificate, request=JoinRequest(csr=""))
    assert_verifies_with_only_the_real_ca(call.call_args.kwargs["context"])


async def test_new_server_trusts_only_the_ca_in_its_token(tmp_path, monkeypatch):
    call = Mock(side_effect=[(200, IMPOSTOR), (200, IMPOSTOR + AUTHORITY.certificate), (403, b"denied")])
    monkeypatch.setattr(client, "_call", call)
    (tmp_path / "token").write_text(str(JoinToken.new(pki.fingerprint(AUTHORITY.certificate))))
    options = ServerOptions(data_dir=tmp_path, server="https://127.0.0.1:1", token_file=tmp_path / "token")
    for reason in ("does not match", "denied"):
        with pytest.raises(MembershipError, match=reason):
            await joining.join(options, None)
    assert_verifies_with_only_the_real_ca(call.call_args.kwargs["context"])
