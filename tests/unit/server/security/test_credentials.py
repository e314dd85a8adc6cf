"""Tests join tokens, node certificates and the server's credentials."""

import pytest
from cryptography import x509

from edgekube.config.joining.join_tokens import InvalidToken, JoinToken, build_token_secret
from edgekube.config.membership import Membership, NotJoined, load, save
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import copy_of
from edgekube.server.app.signing import board_signer
from edgekube.server.security import credentials
from tests.support.joining import FACTS


def test_node_gets_separate_certificates_for_the_api_server_and_the_broker(tmp_path):
    """The API certificate identifies a node, never a user who has the same name.

    Such a user may have been granted other permissions.
    """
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


def test_join_token_round_trips_and_malformed_tokens_are_rejected():
    token = JoinToken.new("ab" * 32)
    assert JoinToken.parse(f" {token}\n") == token
    assert build_token_secret(token, description="d").string_data["token-secret"] == token.secret
    for wrong in ("", "edge1::x::y", str(token)[:-1], f"{token}x", str(token).replace("edge1", "edge2")):
        with pytest.raises(InvalidToken):
            JoinToken.parse(wrong)


def test_cluster_membership_file_round_trips_and_a_damaged_file_raises_not_joined_error(tmp_path):
    save(tmp_path / "m.json", Membership("pi", FACTS))
    assert load(tmp_path / "m.json") == Membership("pi", FACTS)
    (tmp_path / "m.json").write_text("{")
    assert load(tmp_path / "m.json") == Membership("pi", FACTS)
    copy_of(tmp_path / "m.json").write_text("{")
    with pytest.raises(NotJoined):
        load(tmp_path / "m.json")


def test_server_reuses_its_credentials_and_reissues_its_certificate_when_its_address_changes(tmp_path):
    paths = ServerPaths(tmp_path)
    first = credentials.prepare(ServerOptions(data_dir=tmp_path, advertise="10.0.0.1"), paths)
    certificate = (paths.tls / "apiserver.crt").read_bytes()
    assert credentials.prepare(ServerOptions(data_dir=tmp_path, advertise="10.0.0.1"), paths) == first
    assert (paths.tls / "apiserver.crt").read_bytes() == certificate
    credentials.prepare(ServerOptions(data_dir=tmp_path, advertise="10.0.0.2"), paths)
    assert "10.0.0.2" in pki.hosts_of((paths.tls / "apiserver.crt").read_bytes())
    assert first.node_token.authority == pki.fingerprint(first.authorities.server.certificate)


def test_each_server_certificate_is_issued_by_the_ca_that_its_verifiers_trust(tmp_path):
    paths = ServerPaths(tmp_path)
    authorities = credentials.prepare(ServerOptions(data_dir=tmp_path), paths).authorities
    issuers = {
        name: getattr(authorities, name).certificate for name in ("server", "client", "broker", "front_proxy")
    }
    audiences = {
        "apiserver": "server",
        "admin": "client",
        "broker": "broker",
        "hub": "broker",
        "hub-down": "broker",
        "front-proxy-client": "front_proxy",
    }
    for stem, audience in audiences.items():
        leaf = (paths.tls / f"{stem}.crt").read_bytes()
        assert [name for name, issuer in issuers.items() if pki.is_issued_by(leaf, issuer)] == [audience], (
            stem
        )


def test_certificate_follows_the_host_name_unless_it_is_no_dns_name(tmp_path, monkeypatch):
    paths = ServerPaths(tmp_path)
    for name, is_listed in (("pi", True), ("Kitchen_Pi", True), ("küche", False), ("", False)):
        monkeypatch.setattr("socket.gethostname", lambda name=name: name)
        credentials.prepare(ServerOptions(data_dir=tmp_path), paths)
        assert any(name in pki.hosts_of(each.read_bytes()) for each in paths.tls.glob("*.crt")) == is_listed


def test_certificates_keep_an_earlier_address_only_if_the_machine_still_has_it(tmp_path, monkeypatch):
    paths = ServerPaths(tmp_path)
    for advertised in ("192.0.2.1", "192.0.2.2", "192.0.2.3"):
        monkeypatch.setattr(credentials, "own_addresses", {"192.0.2.1", "192.0.2.9", advertised}.copy)
        credentials.prepare(ServerOptions(data_dir=tmp_path, advertise=advertised), paths)
    for name in ("apiserver", "broker", "dashboard-broker"):
        hosts = pki.hosts_of((paths.tls / f"{name}.crt").read_bytes())
        assert {each for each in hosts if each.startswith("192.")} == {"192.0.2.1", "192.0.2.3"}, name
