"""
An address that moves between the machines of a LAN.

It is on the loopback interface, so that nothing takes it for the machine's own, and has a short lifetime
(ip-address(8), valid_lft), so that the kernel gives it up when its holder is killed or stands still.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from edgekube.network.neighbors.address_claims import ANNOUNCEMENTS, AddressClaims, OutgoingPacket, PacketKind
from edgekube.network.neighbors.packet_socket import dual_stack_socket
from edgekube.network.netlink.rtnetlink import Rtnetlink, size_of

LOOPBACK_INDEX = 1
LIFETIME_SECONDS = 3
RENEW_SECONDS = 0.5
LABEL = "ekvip"
"""Agents do not wake up for changes of addresses whose label begins with `ek`."""


class _ElectedClaims(AddressClaims):
    """Holds its address by election: it never gives way, and is silent from the moment the term may be over."""

    def __init__(self, is_entitled: Callable[[], bool]) -> None:
        super().__init__()
        self._is_entitled = is_entitled

    def is_held(self, address: str) -> bool:
        return address in self.addresses and self._is_entitled()


async def hold(address: str, is_entitled: Callable[[], bool]) -> None:
    """Have the address and announce it by ARP or NDP while `is_entitled`; raises NetlinkError, OSError."""
    claims = _ElectedClaims(is_entitled)
    announcements = ANNOUNCEMENTS
    claims.set_addresses((address,), 0)

    def announce_again(heard: str = address) -> None:
        nonlocal announcements
        if heard == address:
            announcements = ANNOUNCEMENTS

    with closing(Rtnetlink()) as kernel, closing(dual_stack_socket()) as lan:
        lan.open(claims, announce_again, announce_again)
        try:
            # Asked each time: a process that stood still gets here before it is cancelled.
            while is_entitled():
                await _renew(kernel, address)
                if announcements and is_entitled():
                    announcements -= 1
                    lan.send(OutgoingPacket(PacketKind.ANNOUNCE, address))
                await asyncio.sleep(RENEW_SECONDS)
        finally:
            _end_connections(address)
            await kernel.remove_address(LOOPBACK_INDEX, address)


def _end_connections(address: str) -> None:
    """End this process's connections at the address while it can still be said: clients would wait for their time-outs."""
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if str(entry.readlink()).startswith("socket:"):
                with socket.socket(fileno=os.dup(int(entry.name))) as sock:
                    is_ip = sock.family in {socket.AF_INET, socket.AF_INET6}
                    # getpeername raises for a listener, which stays.
                    if (
                        is_ip
                        and sock.getsockname()[0].removeprefix("::ffff:") == address
                        and sock.getpeername()
                    ):
                        sock.shutdown(socket.SHUT_RDWR)


async def _renew(kernel: Rtnetlink, address: str) -> None:
    # Never preferred: it must not become the source of this machine's own connections.
    await kernel.request(
        f"add address {address}",
        "addr",
        "replace",
        index=LOOPBACK_INDEX,
        address=address,
        prefixlen=size_of(address),
        valid_lft=LIFETIME_SECONDS,
        preferred_lft=0,
        **({} if ":" in address else {"label": LABEL}),
    )
