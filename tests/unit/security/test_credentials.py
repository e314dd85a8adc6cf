"""Tokens, certificates of boards, and the server's credentials."""

import pytest
from cryptography import x509

from edgekube.app.server.signing import board_signer
from edgekube.config.membership import Membership, NotJoined, load, save
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.security import credentials
from edgekube.security.join_tokens import InvalidToken, JoinToken, secret_of
from tests.support.joining import FACTS


def test_a_board_gets_a_certificate_for_each_audience(tmp_path):
    """At the API it is a node, never the user of that name whom somebody gave rights."""
    authorities = credentials.prepare(ServerOptions(data_dir=tmp_path), ServerPaths(tmp_path)).authorities
    request = pki.request(
        pki.new_key(), pki.Subject(name="system:node:dev", organizations=("system:masters",))
    )
    begin = b"-----BEGIN CERTIFICATE-----"
    api, broker = (
        begin + part for part in board_signer(authorities)("dev", "ab" * 16, request).split(begin)[1:]
    )
    assert subject_of(api) == f"CN=system:node:dev,{pki.USER_UID.dotted_string}={'ab' * 16},O=system:nodes"
    assert subject_of(broker) == f"CN={'ab' * 16}"
    assert pki.is_issued_by(api, authorities.client.certificate)
    assert pki.is_issued_by(broker, authorities.broker.certificate)


def subject_of(pem):
    return x509.load_pem_x509_certificate(pem).subject.rfc4514_string()


def test_tokens_read_back():
    token = JoinToken.new("ab" * 32)
    assert JoinToken.parse(f" {token}\n") == token
    assert secret_of(token, description="d").string_data["token-secret"] == token.secret
    for wrong in ("", "edge1::x::y", str(token)[:-1], f"{token}x", str(token).replace("edge1", "edge2")):
        with pytest.raises(InvalidToken):
            JoinToken.parse(wrong)


def test_membership_survives_on_disk(tmp_path):
    save(tmp_path / "m.json", Membership("pi", FACTS))
    assert load(tmp_path / "m.json") == Membership("pi", FACTS)
    (tmp_path / "m.json").write_text("{")
    with pytest.raises(NotJoined):
        load(tmp_path / "m.json")


def test_credentials_stay_and_follow_a_new_address(tmp_path):
    paths = ServerPaths(tmp_path)
    first = credentials.prepare(ServerOptions(data_dir=tmp_path, advertise="10.0.0.1"), paths)
    certificate = (paths.tls / "apiserver.crt").read_bytes()
    assert credentials.prepare(ServerOptions(data_dir=tmp_path, advertise="10.0.0.1"), paths) == first
    assert (paths.tls / "apiserver.crt").read_bytes() == certificate
    credentials.prepare(ServerOptions(data_dir=tmp_path, advertise="10.0.0.2"), paths)
    assert "10.0.0.2" in pki.hosts_of((paths.tls / "apiserver.crt").read_bytes())
    assert first.node_token.authority == pki.fingerprint(first.authorities.server.certificate)


def test_each_certificate_of_the_server_is_of_its_audiences_authority(tmp_path):
    paths = ServerPaths(tmp_path)
    authorities = credentials.prepare(ServerOptions(data_dir=tmp_path), paths).authorities
    issuers = {
        name: getattr(authorities, name).certificate for name in ("server", "client", "broker", "front_proxy")
    }
    made = {
        "apiserver": "server",
        "admin": "client",
        "broker": "broker",
        "hub": "broker",
        "hub-down": "broker",
        "front-proxy-client": "front_proxy",
    }
    for stem, audience in made.items():
        leaf = (paths.tls / f"{stem}.crt").read_bytes()
        assert [name for name, issuer in issuers.items() if pki.is_issued_by(leaf, issuer)] == [audience], (
            stem
        )
