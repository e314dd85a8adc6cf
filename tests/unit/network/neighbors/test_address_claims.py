"""When an address is claimed, asked for, given up and taken again."""

from hypothesis import given
from hypothesis import strategies as st

from edgekube.network.neighbors import arp
from edgekube.network.neighbors.address_claims import (
    AGAIN,
    ANNOUNCEMENTS,
    PATIENCE,
    AddressClaims,
    OutgoingPacket,
    PacketKind,
)

A = "192.0.2.1"


def played(claims, seconds, *, start=0.0):
    """Return (time, what) of all that is said, in steps of half a second."""
    said = []
    for step in range(int(seconds * 2)):
        now = start + step / 2
        said += [(now, packet.kind) for packet in claims.due(now)]
    return said


def test_after_a_start_it_asks_and_then_announces():
    claims = AddressClaims()
    claims.set_addresses([A], 0.0)
    assert claims.due(0.0) == [OutgoingPacket(PacketKind.PROBE, A)]
    assert not claims.is_held(A)
    said = played(claims, 7)
    assert said == [(PATIENCE + number, PacketKind.ANNOUNCE) for number in range(ANNOUNCEMENTS)]
    assert claims.is_held(A)
    assert claims.next_due() == PATIENCE + ANNOUNCEMENTS


def test_an_owner_asks_now_and_then():
    claims = AddressClaims()
    claims.set_addresses([], 0.0)
    claims.set_addresses([A], 0.0)
    said = played(claims, 150)
    assert said[ANNOUNCEMENTS:] == [(ANNOUNCEMENTS + number * AGAIN, PacketKind.PROBE) for number in range(3)]
    assert claims.is_held(A)
    claims.probe_again(151.0)
    assert claims.due(151.0) == [OutgoingPacket(PacketKind.PROBE, A)]


def test_told_later_it_announces_at_once():
    claims = AddressClaims()
    claims.set_addresses([], 0.0)
    claims.set_addresses([A], 7.0)
    assert claims.is_held(A)
    assert [say for _, say in played(claims, 4.5, start=7.0)] == [PacketKind.ANNOUNCE] * ANNOUNCEMENTS
    claims.set_addresses([A], 11.5)
    assert claims.due(11.5) == []


def test_who_hears_another_gives_way_and_asks_again_later():
    claims = AddressClaims()
    claims.set_addresses([], 0.0)
    claims.set_addresses([A], 0.0)
    assert claims.conflict(A, 1.0)
    assert not claims.conflict(A, 2.0)
    assert not claims.conflict("192.0.2.9", 2.0)
    assert not claims.is_held(A)
    said = played(claims, 200)
    assert said[0] == (2.0 + AGAIN, PacketKind.PROBE)
    assert claims.is_held(A)


@given(
    st.lists(st.tuples(st.sampled_from(["wish", "drop", "heard", "time"]), st.integers(0, 100)), max_size=60)
)
def test_it_speaks_only_for_what_was_wished_and_always_ends_in_one_state(steps):
    claims = AddressClaims()
    now = 0.0
    wished = False
    for what, number in steps:
        now += number
        if what == "wish":
            claims.set_addresses([A], now)
            wished = True
        elif what == "drop":
            claims.set_addresses([], now)
            wished = False
        elif what == "heard":
            claims.conflict(A, now)
        else:
            claims.due(now)
        assert wished or not claims.is_held(A)
    for _ in range(400):
        now += 1
        claims.due(now)
    assert claims.is_held(A) is wished


def test_packets():
    mac = bytes(range(6))
    other = bytes(range(6, 12))
    claim = arp.parse(arp.Arp().broadcast(PacketKind.ANNOUNCE, A, mac))
    assert claim == arp.ArpPacket(arp.REQUEST, mac, A, bytes(6), A)
    asked = arp.parse(arp.Arp().broadcast(PacketKind.PROBE, A, other))
    assert asked.sender == "0.0.0.0"
    assert arp.parse(arp.answer(asked, mac)) == arp.ArpPacket(arp.REPLY, mac, A, other, "0.0.0.0")
    assert arp.parse(b"\0" * 60) is None
    assert arp.parse(b"short") is None
