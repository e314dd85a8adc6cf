"""Holds a virtual IP address that can move between the machines on a LAN.

The address is assigned to the loopback interface, so that no program mistakes it for the machine's own
address. It has a short lifetime (`valid_lft` in ip-address(8)), so the kernel removes it if the process that
holds it is killed or hangs.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from ipaddress import ip_address
from pathlib import Path

from edgekube.host.network.neighbors.address_claims import (
    ANNOUNCEMENT_COUNT,
    AddressClaims,
    OutgoingPacket,
    PacketKind,
)
from edgekube.host.network.neighbors.lan_interfaces import read_lans
from edgekube.host.network.neighbors.packet_socket import dual_stack_socket
from edgekube.host.network.netlink.rtnetlink import Rtnetlink, address_bits
from edgekube.lib.net.reserved_addresses import find_reservation
from edgekube.lib.problems import Problem
from edgekube.lib.supervisor import current_problems

LOOPBACK_INDEX = 1
LIFETIME_SECONDS = 3
RENEW_SECONDS = 0.5
RENEWALS_PER_CHECK = 30
_UNUSABLE = "VirtualIpUnusable"
LABEL = "ekvip"
"""The label of the virtual IP. Agents ignore changes to addresses whose label starts with `ek`."""


class _ElectedClaims(AddressClaims):
    """Tracks a virtual IP address that this machine holds because it won a leader election.

    The address is never yielded to another machine. This machine stops answering ARP and NDP requests for the
    address as soon as its term as leader may have expired.
    """

    def __init__(self, is_entitled: Callable[[], bool]) -> None:
        super().__init__()
        self._is_entitled = is_entitled

    def is_held(self, address: str) -> bool:
        return address in self.addresses and self._is_entitled()


class _Usability:
    """Checks whether the virtual IP can work in this machine's current LANs."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._had_conflict = False
        self.has_conflict = False
        """Whether another device has claimed the address since the last check."""
        self.is_taken = False
        self.is_reserved = False

    def check(self) -> list[Problem]:
        address = self._address
        lans = read_lans(ipv6=":" in address)
        reservation = find_reservation(address, lans.reservations())
        self.is_reserved = reservation is not None
        # A single conflict is normal, because the previous leader keeps the address for a few seconds.
        self.is_taken = self._had_conflict and self.has_conflict
        self._had_conflict = self.has_conflict
        self.has_conflict = False
        if reservation:
            cause = reservation.description
        elif self.is_taken:
            cause = "used by another device on the LAN"
        elif lans.subnets and not lans.contains(address) and not ip_address(address).is_link_local:
            cause = "in no subnet of this server"
        else:
            return []
        return [Problem(reason=_UNUSABLE, message=f"The virtual IP {address} is {cause}.")]


async def hold(address: str, is_entitled: Callable[[], bool]) -> None:
    """Assign a virtual IP to this machine and announce it while `is_entitled()` returns true.

    The address is removed when the function returns or is canceled. An address that is reserved in the LAN
    is only reported. Taking the address of the router would disconnect the whole LAN.

    Raises:
        NetlinkError: The address cannot be added or removed.
        OSError: The ARP or NDP socket cannot be opened.
    """
    usability = _Usability(address)
    claims = _ElectedClaims(lambda: is_entitled() and not usability.is_reserved)
    renewals = 0
    announcements = ANNOUNCEMENT_COUNT
    claims.set_addresses((address,), 0)

    def announce_again() -> None:
        nonlocal announcements
        announcements = ANNOUNCEMENT_COUNT

    def on_conflict(_address: str) -> None:
        usability.has_conflict = True
        if not usability.is_taken:
            announce_again()

    with closing(Rtnetlink()) as kernel, closing(dual_stack_socket()) as lan:
        lan.open(claims, on_conflict, announce_again)
        try:
            # Check on every iteration, because a process that was paused resumes here before it is canceled.
            while is_entitled():
                if renewals % RENEWALS_PER_CHECK == 0:
                    current_problems().update(_UNUSABLE, usability.check())
                renewals += 1
                if renewals % RENEWALS_PER_CHECK == RENEWALS_PER_CHECK // 2:
                    lan.send(OutgoingPacket(PacketKind.PROBE, address))
                if claims.is_held(address):
                    await _renew(kernel, address)
                if announcements and claims.is_held(address):
                    announcements -= 1
                    lan.send(OutgoingPacket(PacketKind.ANNOUNCE, address))
                await asyncio.sleep(RENEW_SECONDS)
        finally:
            current_problems().update(_UNUSABLE, ())
            _close_connections(address)
            await kernel.remove_address(LOOPBACK_INDEX, address)


def _close_connections(address: str) -> None:
    """Shut down this process's TCP connections on an IP address that is about to be removed.

    Once the address is removed, the clients could not be notified and would have to wait for a timeout.
    """
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if str(entry.readlink()).startswith("socket:"):
                with socket.socket(fileno=os.dup(int(entry.name))) as sock:
                    is_ip = sock.family in {socket.AF_INET, socket.AF_INET6}
                    # getpeername raises an error for a listening socket, which therefore stays open.
                    if (
                        is_ip
                        and sock.getsockname()[0].removeprefix("::ffff:") == address
                        and sock.getpeername()
                    ):
                        sock.shutdown(socket.SHUT_RDWR)


async def _renew(kernel: Rtnetlink, address: str) -> None:
    # The preferred lifetime is 0 so that the address is never the source of outgoing connections.
    await kernel.request(
        f"add address {address}",
        "addr",
        "replace",
        index=LOOPBACK_INDEX,
        address=address,
        prefixlen=address_bits(address),
        valid_lft=LIFETIME_SECONDS,
        preferred_lft=0,
        **({} if ":" in address else {"label": LABEL}),
    )
