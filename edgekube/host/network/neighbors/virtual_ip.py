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
from pathlib import Path

from edgekube.host.network.neighbors.address_claims import (
    ANNOUNCEMENT_COUNT,
    AddressClaims,
    OutgoingPacket,
    PacketKind,
)
from edgekube.host.network.neighbors.packet_socket import dual_stack_socket
from edgekube.host.network.netlink.rtnetlink import Rtnetlink, address_bits

LOOPBACK_INDEX = 1
LIFETIME_SECONDS = 3
RENEW_SECONDS = 0.5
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


async def hold(address: str, is_entitled: Callable[[], bool]) -> None:
    """Assign a virtual IP to this machine and announce it while `is_entitled()` returns true.

    The address is removed when the function returns or is canceled.

    Raises:
        NetlinkError: The address cannot be added or removed.
        OSError: The ARP or NDP socket cannot be opened.
    """
    claims = _ElectedClaims(is_entitled)
    announcements = ANNOUNCEMENT_COUNT
    claims.set_addresses((address,), 0)

    def announce_again(conflicting: str = address) -> None:
        nonlocal announcements
        if conflicting == address:
            announcements = ANNOUNCEMENT_COUNT

    with closing(Rtnetlink()) as kernel, closing(dual_stack_socket()) as lan:
        lan.open(claims, announce_again, announce_again)
        try:
            # Check on every iteration, because a process that was paused resumes here before it is canceled.
            while is_entitled():
                await _renew(kernel, address)
                if announcements and is_entitled():
                    announcements -= 1
                    lan.send(OutgoingPacket(PacketKind.ANNOUNCE, address))
                await asyncio.sleep(RENEW_SECONDS)
        finally:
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
