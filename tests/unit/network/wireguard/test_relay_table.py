"""The relay passes WireGuard's messages between admitted boards, and nothing else."""

from hashlib import blake2s

from hypothesis import given
from hypothesis import strategies as st

from edgekube.network.wireguard.relay_table import PING, REGISTER, RelayTable, control_message

A, B, THIEF, STRANGER = ((name, 1) for name in "abts")


def secret(board):
    return board[0].encode() * 32


def initiation(receiver, index):
    head = b"\1\0\0\0" + index + bytes(108)
    return (
        head
        + blake2s(head, key=blake2s(b"mac1----" + secret(receiver)).digest(), digest_size=16).digest()
        + bytes(16)
    )


def data(index):
    return b"\4\0\0\0" + index + bytes(24)


def goes_to(table, message, source, now=0.0):
    delivery = table.route(message, source, now=now)
    return delivery and delivery[1]


def in_session():
    table = RelayTable()
    for board in (A, B, THIEF):
        table.add(secret(board), secret(board))
        goes_to(table, control_message(REGISTER, secret(board), counter=1), board)
    assert goes_to(table, initiation(B, b"aaaa"), A) == B
    assert goes_to(table, b"\2\0\0\0bbbbaaaa" + bytes(80), B) == A
    return table


def test_only_the_partner_sends_into_a_session():
    table = in_session()
    assert [goes_to(table, data(b"bbbb"), each) for each in (A, THIEF, STRANGER)] == [B, None, None]
    assert goes_to(table, initiation(B, b"ssss"), STRANGER) is None
    assert goes_to(table, control_message(PING, secret(STRANGER), counter=0), STRANGER) is None


def test_a_board_moves_by_a_new_registration_and_not_by_a_replayed_or_forged_one():
    table = in_session()
    new = control_message(REGISTER, secret(A), counter=2)
    goes_to(table, control_message(REGISTER, secret(A), counter=1), STRANGER)
    goes_to(table, new[:13] + bytes(16), STRANGER)
    assert goes_to(table, data(b"aaaa"), B) == A
    goes_to(table, new, ("a", 2))
    assert (goes_to(table, data(b"aaaa"), B), goes_to(table, data(b"bbbb"), A)) == (("a", 2), None)


def test_a_stolen_board_neither_takes_nor_displaces_a_session():
    table = in_session()
    indexes = [b"aaaa", *(number.to_bytes(4) for number in range(500))]
    assert sum(goes_to(table, initiation(B, index), THIEF) == B for index in indexes) == 200
    assert goes_to(table, data(b"aaaa"), B) == A
    assert sum(goes_to(table, data(index), B) == THIEF for index in indexes) == 32


def test_a_removed_board_is_shut_out():
    table = in_session()
    table.remove(secret(A))
    goes_to(table, control_message(REGISTER, secret(A), counter=9), A)
    assert (goes_to(table, data(b"aaaa"), B), goes_to(table, data(b"bbbb"), A)) == (None, None)


@given(st.integers(0, 5), st.binary(max_size=40), st.sampled_from((0, 29, 32, 92, 148)))
def test_any_datagram_is_dropped_without_an_error(kind, rest, size):
    assert goes_to(in_session(), (bytes([kind]) + rest).ljust(size)[:size], THIEF) is None
