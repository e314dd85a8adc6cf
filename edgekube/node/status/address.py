"""
Node address: selects the InternalIP of Node.status.addresses and follows changes by DHCP.

An address given by the user never changes. One that disappears is kept until there is another: a pulled cable
does not rename the node.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from edgekube.network.base import HostAddresses, NetworkError, NodeAddress

log = logging.getLogger(__name__)

NOWHERE = "127.0.0.1"
NOWHERE6 = "::1"
"""A node's address while it has none."""
_SETTLE = 0.3
"""Seconds to wait for the rest of a change: DHCP clients take an address away before they set the next."""
_LOOK = 60.0
_INSIDE = ("br-", "cni", "docker", "flannel", "kube", "lxc", "lxdbr", "podman", "veth", "virbr")
"""Beginnings of names of interfaces that lead to containers and virtual machines here, not to other nodes."""


@dataclass(frozen=True, slots=True)
class AddressPreference:
    """The user's choice: an address or an interface; both "" for automatic selection."""

    address: str = ""
    interface: str = ""


def choose_address(
    addresses: Sequence[NodeAddress], preference: AddressPreference, *, before: str = "", ipv6: bool = False
) -> str:
    """
    Return the node's address, IPv4 or `ipv6`; `before` is the current one.

    The current one stays if it is as good as any other; else the default route's interface comes first, then
    other LANs.
    """
    if preference.address:
        return preference.address
    ranked = sorted((item for item in addresses if (":" in item.address) == ipv6), key=_rank)
    if preference.interface:
        ranked = [item for item in ranked if item.interface == preference.interface]
    if not ranked:
        return before or (NOWHERE6 if ipv6 else NOWHERE)
    best = [item.address for item in ranked if _rank(item) == _rank(ranked[0])]
    return before if before in best else best[0]


def choose_secondary_address(addresses: Sequence[NodeAddress], address: str, *, before: str = "") -> str:
    """Return an address of the other IP family on the interface that has `address`; "" if there is none."""
    interfaces = {item.interface for item in addresses if item.address == address}
    found = [
        item.address
        for item in addresses
        if item.interface in interfaces and (":" in item.address) != (":" in address)
    ]
    return before if before in found else next(iter(found), "")


def _rank(item: NodeAddress) -> tuple[bool, bool, bool]:
    """Sort the likeliest first; of equal ones the kernel's order decides."""
    return ip_address(item.address).is_link_local, not item.default, item.interface.startswith(_INSIDE)


class NodeAddressLoop:
    """
    Calls `tell` with the node's address and that of the other IP family whenever one is another than before.

    The former is of IPv4 or `ipv6`; the latter is looked for if `dual`, and else "".
    """

    def __init__(
        self,
        surroundings: HostAddresses,
        preference: AddressPreference,
        tell: Callable[[str, str], None],
        *,
        known: tuple[str, str] = ("", ""),
        dual: bool = False,
        ipv6: bool = False,
    ) -> None:
        self._surroundings = surroundings
        self._preference = preference
        self._tell = tell
        self._known, self._other = known
        self._dual = dual
        self._ipv6 = ipv6

    async def run(self) -> None:
        """Follow changes until cancelled; returns at once if the user fixed the address and there is no other."""
        while self._dual or not self._preference.address:
            await self._look()
            try:
                async with asyncio.timeout(_LOOK):
                    await self._surroundings.changed()
            except TimeoutError:
                continue
            await asyncio.sleep(_SETTLE)

    async def _look(self) -> None:
        try:
            addresses = await self._surroundings.addresses()
        except NetworkError as error:
            log.warning("this node's addresses: %s", error)
            return
        found = choose_address(addresses, self._preference, before=self._known, ipv6=self._ipv6)
        other = choose_secondary_address(addresses, found, before=self._other) if self._dual else ""
        if (found, other) == (self._known, self._other):
            return
        if self._known:
            log.info("this node's address is %s %s now, was %s %s", found, other, self._known, self._other)
        self._known = found
        self._other = other
        self._tell(found, other)
