"""
An address that moves between the machines of a LAN.

It is on the loopback interface, so that nothing takes it for the machine's own, and has a short lifetime
(ip-address(8), valid_lft), so that the kernel gives it up when its holder is killed or stands still.
"""

import asyncio
from contextlib import closing

from edgekube.lib.aio import race
from edgekube.network.announce import AddressAnnouncer
from edgekube.network.neighbour_socket import dual_stack_socket
from edgekube.network.rtnetlink import Rtnetlink, size_of

LOOPBACK_INDEX = 1
LIFETIME_SECONDS, RENEW_SECONDS = 3, 0.5
LABEL = "ekvip"
"""Agents do not wake up for changes of addresses whose label begins with `ek`."""


async def hold(address: str) -> None:
    """Have the address and announce it by ARP or NDP, until cancelled; raises NetlinkError, OSError."""
    announcer = AddressAnnouncer(dual_stack_socket())
    # Only the first addresses are probed for; this one is taken over.
    announcer.set_addresses(())
    announcer.set_addresses((address,))
    with closing(Rtnetlink()) as kernel:

        async def keep() -> None:
            while True:
                await asyncio.sleep(RENEW_SECONDS)
                await _renew(kernel, address)

        try:
            await _renew(kernel, address)
            await race(keep(), announcer.run())
        finally:
            await kernel.remove_address(LOOPBACK_INDEX, address)


async def _renew(kernel: Rtnetlink, address: str) -> None:
    # Never preferred: it must not become the source of this machine's own connections.
    await kernel.request(
        f"add address {address}", "addr", "replace", index=LOOPBACK_INDEX, address=address, prefixlen=size_of(address),
        valid_lft=LIFETIME_SECONDS, preferred_lft=0, **({} if ":" in address else {"label": LABEL}),
    )  # fmt: skip
