"""Tests for when a node probes for, announces, gives up and reclaims an IP address."""

from hypothesis import given
from hypothesis import strategies as st

from edgekube.host.network.neighbors import arp
from edgekube.host.network.neighbors.address_claims import (
    ANNOUNCEMENT_COUNT,
    PROBE_TIMEOUT_SECONDS,
    REPROBE_INTERVAL_SECONDS,
    AddressClaims,
    OutgoingPacket,
    PacketKind,
)

ADDRESS = "192.0.2.1"


def simulate(claims, seconds, *, start=0.0):
    """Advance time in steps of half a second, and return (time, kind) for each packet sent."""
    sent = []
    for step in range(int(seconds * 2)):
        now = start + step / 2
        sent += [(now, packet.kind) for packet in claims.due(now)]
    return sent


def test_node_checks_an_ip_address_for_conflicts_before_announcing_it_on_the_lan_at_startup():
    claims = AddressClaims()
    claims.set_addresses([ADDRESS], 0.0)
    assert claims.due(0.0) == [OutgoingPacket(PacketKind.PROBE, ADDRESS)]
    assert not claims.is_held(ADDRESS)
    sent = simulate(claims, 7)
    assert sent == [
        (PROBE_TIMEOUT_SECONDS + number, PacketKind.ANNOUNCE) for number in range(ANNOUNCEMENT_COUNT)
    ]
    assert claims.is_held(ADDRESS)
    assert claims.next_due() == PROBE_TIMEOUT_SECONDS + ANNOUNCEMENT_COUNT


def test_node_periodically_checks_that_no_other_host_uses_an_ip_address_that_it_holds():
    claims = AddressClaims()
    claims.set_addresses([], 0.0)
    claims.set_addresses([ADDRESS], 0.0)
    sent = simulate(claims, 150)
    assert sent[ANNOUNCEMENT_COUNT:] == [
        (ANNOUNCEMENT_COUNT + number * REPROBE_INTERVAL_SECONDS, PacketKind.PROBE) for number in range(3)
    ]
    assert claims.is_held(ADDRESS)
    claims.probe_again(151.0)
    assert claims.due(151.0) == [OutgoingPacket(PacketKind.PROBE, ADDRESS)]


def test_node_immediately_announces_an_ip_address_on_the_lan_if_it_is_assigned_after_startup():
    claims = AddressClaims()
    claims.set_addresses([], 0.0)
    claims.set_addresses([ADDRESS], 7.0)
    assert claims.is_held(ADDRESS)
    assert [kind for _, kind in simulate(claims, 4.5, start=7.0)] == [
        PacketKind.ANNOUNCE
    ] * ANNOUNCEMENT_COUNT
    claims.set_addresses([ADDRESS], 11.5)
    assert claims.due(11.5) == []


def test_node_releases_an_ip_address_that_another_host_uses_and_reclaims_it_when_it_is_free():
    claims = AddressClaims()
    claims.set_addresses([], 0.0)
    claims.set_addresses([ADDRESS], 0.0)
    assert claims.conflict(ADDRESS, 1.0)
    assert not claims.conflict(ADDRESS, 2.0)
    assert not claims.conflict("192.0.2.9", 2.0)
    assert not claims.is_held(ADDRESS)
    sent = simulate(claims, 200)
    assert sent[0] == (2.0 + REPROBE_INTERVAL_SECONDS, PacketKind.PROBE)
    assert claims.is_held(ADDRESS)


@given(
    st.lists(
        st.tuples(st.sampled_from(["add", "drop", "conflict", "time"]), st.integers(0, 100)), max_size=60
    )
)
def test_node_eventually_holds_an_ip_address_if_and_only_if_the_address_is_assigned_to_it(steps):
    claims = AddressClaims()
    now = 0.0
    is_desired = False
    for action, number in steps:
        now += number
        if action == "add":
            claims.set_addresses([ADDRESS], now)
            is_desired = True
        elif action == "drop":
            claims.set_addresses([], now)
            is_desired = False
        elif action == "conflict":
            claims.conflict(ADDRESS, now)
        else:
            claims.due(now)
        assert is_desired or not claims.is_held(ADDRESS)
    for _ in range(400):
        now += 1
        claims.due(now)
    assert claims.is_held(ADDRESS) is is_desired


def test_arp_packets_round_trip_and_invalid_frames_are_rejected():
    mac = bytes(range(6))
    other = bytes(range(6, 12))
    claim = arp.parse(arp.Arp().broadcast(PacketKind.ANNOUNCE, ADDRESS, mac))
    assert claim == arp.ArpPacket(arp.REQUEST, mac, ADDRESS, bytes(6), ADDRESS)
    probe = arp.parse(arp.Arp().broadcast(PacketKind.PROBE, ADDRESS, other))
    assert probe.sender == "0.0.0.0"
    assert arp.parse(arp.answer(probe, mac)) == arp.ArpPacket(arp.REPLY, mac, ADDRESS, other, "0.0.0.0")
    assert arp.parse(b"\0" * 60) is None
    assert arp.parse(b"short") is None
