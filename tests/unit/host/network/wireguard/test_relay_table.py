"""Tests that the relay forwards WireGuard messages between admitted nodes and drops everything else."""

from hashlib import blake2s

from hypothesis import given
from hypothesis import strategies as st

from edgekube.host.network.wireguard.relay_table import PING, REGISTER, RelayTable, control_message

A, B, ATTACKER, UNKNOWN_HOST = ((name, 1) for name in "abts")


def secret(node):
    return node[0].encode() * 32


def initiation(receiver, index):
    head = b"\1\0\0\0" + index + bytes(108)
    return (
        head
        + blake2s(head, key=blake2s(b"mac1----" + secret(receiver)).digest(), digest_size=16).digest()
        + bytes(16)
    )


def data(index):
    return b"\4\0\0\0" + index + bytes(24)


def destination_of(table, message, source, now=0.0):
    delivery = table.route(message, source, now=now)
    return delivery and delivery[1]


def table_with_session():
    table = RelayTable()
    for node in (A, B, ATTACKER):
        table.add(secret(node), secret(node))
        destination_of(table, control_message(REGISTER, secret(node), counter=1), node)
    assert destination_of(table, initiation(B, b"aaaa"), A) == B
    assert destination_of(table, b"\2\0\0\0bbbbaaaa" + bytes(80), B) == A
    return table


def test_wireguard_relay_forwards_session_data_only_from_the_other_node_of_that_session():
    table = table_with_session()
    assert [destination_of(table, data(b"bbbb"), each) for each in (A, ATTACKER, UNKNOWN_HOST)] == [
        B,
        None,
        None,
    ]
    assert destination_of(table, initiation(B, b"ssss"), UNKNOWN_HOST) is None
    assert destination_of(table, control_message(PING, secret(UNKNOWN_HOST), counter=0), UNKNOWN_HOST) is None


def test_wireguard_relay_updates_a_node_address_only_on_a_fresh_authenticated_registration():
    table = table_with_session()
    new = control_message(REGISTER, secret(A), counter=2)
    destination_of(table, control_message(REGISTER, secret(A), counter=1), UNKNOWN_HOST)
    destination_of(table, new[:13] + bytes(16), UNKNOWN_HOST)
    assert destination_of(table, data(b"aaaa"), B) == A
    destination_of(table, new, ("a", 2))
    assert (destination_of(table, data(b"aaaa"), B), destination_of(table, data(b"bbbb"), A)) == (
        ("a", 2),
        None,
    )


def test_compromised_node_cannot_hijack_or_evict_the_wireguard_relay_session_of_another_node():
    table = table_with_session()
    indexes = [b"aaaa", *(number.to_bytes(4) for number in range(500))]
    assert sum(destination_of(table, initiation(B, index), ATTACKER) == B for index in indexes) == 200
    assert destination_of(table, data(b"aaaa"), B) == A
    assert sum(destination_of(table, data(index), B) == ATTACKER for index in indexes) == 32


def test_wireguard_relay_drops_traffic_of_a_removed_node():
    table = table_with_session()
    table.remove(secret(A))
    destination_of(table, control_message(REGISTER, secret(A), counter=9), A)
    assert (destination_of(table, data(b"aaaa"), B), destination_of(table, data(b"bbbb"), A)) == (None, None)


@given(st.integers(0, 5), st.binary(max_size=40), st.sampled_from((0, 29, 32, 92, 148)))
def test_wireguard_relay_drops_arbitrary_datagrams_without_raising(kind, rest, size):
    assert destination_of(table_with_session(), (bytes([kind]) + rest).ljust(size)[:size], ATTACKER) is None
