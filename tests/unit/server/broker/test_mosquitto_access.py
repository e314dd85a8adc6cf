"""Tests of the files that limit a node to its own identity and topics."""

import pytest
from cryptography import x509

from edgekube.server.broker.mosquitto import Broker, BrokerOptions, access, configuration
from tests.support.join_objects import AUTHORITY


@pytest.fixture
def options(tmp_path):
    return BrokerOptions(
        directory=tmp_path,
        cluster="home",
        port=8883,
        authority=tmp_path,
        certificate=tmp_path,
        key=tmp_path,
        bind=("127.0.0.1", "::1"),
    )


def test_node_may_write_only_its_own_topics():
    blocks = [block.splitlines() for block in access("home", {"a1": "pi", "b2": "other"}).split("\n\n")]
    assert ["user a1", "topic readwrite ek/home/n/pi/#", "topic read ek/home/all/#"] in blocks
    for first, *rules in blocks:
        assert first.startswith("user ")
        assert all(rule.startswith("topic ") for rule in rules)


def test_each_listener_identifies_clients_by_an_unrevoked_certificate(options):
    common, *listeners = (set(part.splitlines()) for part in configuration(options).split("\nlistener "))
    assert common >= {"allow_anonymous false", "acl_file acl", "retain_available false"}
    assert {line.split()[0] for line in common} >= {"max_packet_size", "max_queued_bytes", "memory_limit"}
    assert len(listeners) == 2
    for listener in listeners:
        assert listener >= {
            "require_certificate true",
            "use_identity_as_username true",
            "use_username_as_clientid true",
            "crlfile revoked.crl",
            "tls_version tlsv1.3",
        }


@pytest.mark.parametrize("restarts", [False, True])
def test_removed_node_stays_revoked_until_it_joins_again(options, monkeypatch, restarts):
    files = {}
    monkeypatch.setattr(Broker, "_share", lambda _self, name, content: files.update({name: content}))
    broker = Broker(options)
    for boards, revoked in (({"a1": "pi"}, []), ({}, [0xA1]), ({"b2": "pi"}, [0xA1]), ({"a1": "pi"}, [0xB2])):
        if restarts:
            broker = Broker(options)
        broker.write_boards(boards, AUTHORITY)
        assert [each.serial_number for each in x509.load_pem_x509_crl(files["revoked.crl"])] == revoked
        assert (b"user a1\n" in files["acl"]) == ("a1" in boards)


def test_start_writes_the_revocation_list_only_if_it_is_outdated_or_damaged(options):
    file = options.directory / "revoked.crl"

    def start(boards, *authorities):
        Broker(options).write_boards(boards, AUTHORITY, *authorities)
        return file.read_bytes()

    first = start({"a1": "pi"})
    assert start({"a1": "pi"}) == first
    file.write_bytes(first.replace(b"BEGIN", b"BEGAN"))
    assert not list(x509.load_pem_x509_crl(start({"a1": "pi"})))
    assert [each.serial_number for each in x509.load_pem_x509_crl(start({}))] == [0xA1]
    assert start({}, AUTHORITY).count(b"BEGIN") == 2
