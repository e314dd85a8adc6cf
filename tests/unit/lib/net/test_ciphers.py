"""Tests which cipher a TLS connection uses."""

import re
import ssl
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from edgekube.lib import pki
from edgekube.lib.net.tls import empty_context, unverified_context, verifying_context
from tests.support.ciphers import EITHER_SIDE, created_on
from tests.support.paths import REPO_ROOT


@EITHER_SIDE
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_connection_uses_chacha_if_either_side_lacks_aes(
    tmp_path, version, is_client_slow, is_server_slow, expected
):
    now = datetime.now(UTC)
    authority = pki.new_authority("ca", now)
    pki.issue(authority, pki.Subject(name="s", hosts=("s",)), now).save(tmp_path / "crt", tmp_path / "key")
    server = created_on(lambda: empty_context(is_server=True), is_slow=is_server_slow)
    server.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    server.maximum_version = version
    client = created_on(
        lambda: verifying_context(cadata=authority.certificate.decode()), is_slow=is_client_slow
    )
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    sides = (client.wrap_bio(down, up, server_hostname="s"), server.wrap_bio(up, down, server_side=True))
    for side in sides * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert expected in sides[0].cipher()[0]


def test_order_of_the_suites_changes_neither_their_set_nor_the_security_level():
    plain = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    ordered = created_on(unverified_context, is_slow=True)
    assert {each["id"] for each in ordered.get_ciphers()} == {each["id"] for each in plain.get_ciphers()}
    assert ordered.security_level == plain.security_level


def test_only_one_module_creates_tls_contexts():
    creates = re.compile(r"\bSSLContext\(|\bssl=(False|True)")
    found = [each.name for each in (REPO_ROOT / "edgekube").rglob("*.py") if creates.search(each.read_text())]
    assert found == ["tls.py"]
