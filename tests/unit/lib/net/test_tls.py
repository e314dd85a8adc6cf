"""Tests that a TLS client without a reliable clock verifies everything except the validity dates."""

import ssl
from datetime import UTC, datetime, timedelta

import pytest

from edgekube.lib import pki
from edgekube.lib.net.tls import ignore_dates


@pytest.mark.parametrize("days", [-5000, 5000])
def test_tls_client_that_ignores_certificate_dates_still_verifies_the_ca_and_host_name(tmp_path, days):
    then = datetime.now(UTC) + timedelta(days=days)
    own = pki.new_authority("ca", then)
    other = pki.new_authority("ca", then)
    pki.issue(own, pki.Subject(name="s", hosts=("server",)), then).save(tmp_path / "crt", tmp_path / "key")
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(tmp_path / "crt", tmp_path / "key")

    def trusting(authority):
        return ssl.create_default_context(cadata=authority.certificate.decode())

    def accepts(context, name="server"):
        up = ssl.MemoryBIO()
        down = ssl.MemoryBIO()
        client = context.wrap_bio(down, up, server_hostname=name)
        for side in (client, serving.wrap_bio(up, down, server_side=True)):
            with pytest.raises(ssl.SSLWantReadError):
                side.do_handshake()
        try:
            client.do_handshake()
        except ssl.SSLCertVerificationError:
            return False
        return True

    assert not accepts(trusting(own))
    assert accepts(ignore_dates(trusting(own)))
    assert not accepts(ignore_dates(trusting(own)), "impostor")
    assert not accepts(ignore_dates(trusting(other)))
