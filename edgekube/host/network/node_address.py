"""Selects the node's InternalIP address, and follows address changes such as those made by DHCP.

An address that the user configured never changes. An address that disappears is kept until the LAN provides
another one, so that unplugging a cable or restarting the router does not change the node's address.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address

from edgekube.host.network.base import HostAddresses, NetworkError, NodeAddress
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)

FALLBACK_IPV4 = "127.0.0.1"
"""The IPv4 address that a node reports while it has no other."""
FALLBACK_IPV6 = "::1"
"""The IPv6 address that a node reports while it has no other."""
_SETTLE_SECONDS = 0.3
"""The time to wait for a change to complete. DHCP clients remove an address before adding the next."""
_POLL_SECONDS = 60.0
_LOCAL_INTERFACE_PREFIXES = (
    "br-",
    "cni",
    "docker",
    "flannel",
    "kube",
    "lxc",
    "lxdbr",
    "podman",
    "veth",
    "virbr",
)
"""Name prefixes of interfaces that lead to local containers and virtual machines, not to other nodes."""
_VPN_INTERFACE_PREFIXES = ("nordlynx", "proton", "tailscale", "tap", "tun", "wg", "zt")
"""Name prefixes of VPN interfaces. A VPN can have the default route, but other nodes are not behind it."""
_MODEM_INTERFACE_PREFIXES = ("ppp", "usb", "ww")
"""Name prefixes of modems and tethered phones, which lead to the Internet but usually not to a LAN."""


@dataclass(frozen=True, slots=True)
class AddressPreference:
    """The address or interface that the user configured. If both are "", selection is automatic."""

    address: str = ""
    interface: str = ""


def choose_address(
    addresses: Sequence[NodeAddress],
    preference: AddressPreference,
    *,
    current: str = "",
    ipv6: bool = False,
    home: Collection[str] = (),
) -> str:
    """Select the node's primary IP address.

    The interface with the best default route comes first, followed by other LAN interfaces and then VPNs.
    The current address is kept if no other ranks higher. If it has disappeared, it is not replaced by a
    virtual or link-local address, or by that of a VPN or a container bridge, because those exist without
    the router.

    Args:
        addresses: All addresses on the node's interfaces.
        current: The node's current address, or "" if it has none.
        ipv6: Whether to select an IPv6 address instead of an IPv4 address.
        home: The result of `home_interfaces`. A lower route metric alone does not move the node to other
            interfaces, because the best route to the Internet may not lead to its LAN.
    """
    if preference.address:
        return preference.address
    rank = partial(_rank, home=home)
    ranked = sorted((item for item in addresses if (":" in item.address) == ipv6), key=rank)
    if preference.interface:
        ranked = [item for item in ranked if item.interface == preference.interface]
    if current not in {"", FALLBACK_IPV4, FALLBACK_IPV6, *(item.address for item in ranked)}:
        ranked = [
            item
            for item in ranked
            if not item.may_be_virtual
            and (preference.interface or _is_lan(item))
            # On a LAN without DHCP, one link-local address follows another.
            and (_is_link_local(current) or not _is_link_local(item.address))
        ]
    elif not (preference.interface or ipv6):
        # Some hosting providers assign a static /32 address, but it comes with a default route.
        ranked = [item for item in ranked if item.default or not item.may_be_virtual]
    if not ranked:
        return current or (FALLBACK_IPV6 if ipv6 else FALLBACK_IPV4)
    best = [item.address for item in ranked if rank(item) == rank(ranked[0])]
    return current if current in best else best[0]


def home_interfaces(
    addresses: Sequence[NodeAddress], current: str, *, known: frozenset[str]
) -> frozenset[str]:
    """Return the interfaces of the first LAN with a router in which the node has had its address.

    Args:
        addresses: All addresses on the node's interfaces.
        current: The node's current address.
        known: The previous result. These interfaces stay, so that the node returns after an outage.
    """
    routed = [
        item
        for item in addresses
        if item.metric is not None
        and _is_lan(item)
        and not (_is_link_local(item.address) or item.interface.startswith(_MODEM_INTERFACE_PREFIXES))
    ]
    home = known or frozenset(item.interface for item in routed if item.address == current)
    subnets = {item.subnet for item in routed if item.interface in home}
    return home | {item.interface for item in routed if item.subnet in subnets}


def choose_secondary_address(addresses: Sequence[NodeAddress], address: str, *, current: str = "") -> str:
    """Return an address of the other IP family on the same interface, or "" if there is none.

    Args:
        addresses: All addresses on the node's interfaces.
        address: The node's primary address.
        current: The current secondary address, which is kept if it still exists.
    """
    interfaces = {item.interface for item in addresses if item.address == address}
    found = [
        item
        for item in addresses
        if item.interface in interfaces
        and (":" in item.address) != (":" in address)
        and not _is_link_local(item.address)
    ]
    best = min(found, key=lambda item: (item.may_be_virtual, item.address != current), default=None)
    return best.address if best else ""


def static_beside_lease(addresses: Sequence[NodeAddress], address: str) -> frozenset[str]:
    """Return the static addresses on the interface of `address`, if that address is a lease."""
    interfaces = {item.interface for item in addresses if item.address == address and item.is_leased}
    return frozenset(
        item.address for item in addresses if item.interface in interfaces and not item.is_leased
    )


def without_virtual(addresses: Sequence[NodeAddress], suspects: Collection[str]) -> list[NodeAddress]:
    """Remove the addresses that existed beside a lease, which keepalived may add with the LAN's prefix.

    One of them stays if the owner has replaced DHCP with it. Its interface then has a default route, but no
    lease of the same IP family.
    """
    leased = {(item.interface, ":" in item.address) for item in addresses if item.is_leased}
    return [
        item
        for item in addresses
        if item.address not in suspects
        or (item.default and (item.interface, ":" in item.address) not in leased)
    ]


def _is_link_local(address: str) -> bool:
    """Return whether an address is one that a DHCP client may choose while no server responds (RFC 3927)."""
    return ip_address(address).is_link_local


def _is_lan(item: NodeAddress) -> bool:
    is_local = item.interface.startswith(_LOCAL_INTERFACE_PREFIXES) and not item.default
    return not (is_local or item.interface.startswith(_VPN_INTERFACE_PREFIXES))


def _rank(item: NodeAddress, *, home: Collection[str]) -> tuple[int, ...]:
    """Return a sort key that puts the best candidate for the node's IP address first.

    Addresses with equal keys keep the order in which the kernel lists them.
    """
    is_vpn = item.interface.startswith(_VPN_INTERFACE_PREFIXES)
    return (
        _is_link_local(item.address),
        not item.default or is_vpn,
        item.interface.startswith(_LOCAL_INTERFACE_PREFIXES),
        is_vpn,
        item.may_be_virtual,
        item.metric is None,
        item.interface.startswith(_MODEM_INTERFACE_PREFIXES),
        item.interface not in home,
        item.metric or 0,
    )


class NodeAddressLoop:
    """Watches the node's IP addresses and reports changes.

    Args:
        on_change: Called with the primary and secondary address when either changes.
        initial: The primary and secondary address at startup.
        dual: Whether to select a secondary address of the other IP family. Otherwise it is "".
        ipv6: Whether the primary address is an IPv6 address.
    """

    def __init__(
        self,
        host_addresses: HostAddresses,
        preference: AddressPreference,
        on_change: Callable[[str, str], None],
        *,
        initial: tuple[str, str] = ("", ""),
        dual: bool = False,
        ipv6: bool = False,
    ) -> None:
        self._host_addresses = host_addresses
        self._preference = preference
        self._on_change = on_change
        self._primary, self._secondary = initial
        self._dual = dual
        self._ipv6 = ipv6
        self._home = frozenset[str]()
        self._suspects = frozenset[str]()
        """The result of `static_beside_lease` when the primary address last existed."""

    async def run(self) -> None:
        """Track changes of the node's IP addresses until the task is canceled.

        This returns immediately on a single-stack node whose address the user has configured.
        """
        while self._dual or not self._preference.address:
            await self._check()
            try:
                async with time_limit(_POLL_SECONDS):
                    await self._host_addresses.changed()
            except TimeoutError:
                continue
            await asyncio.sleep(_SETTLE_SECONDS)

    async def _check(self) -> None:
        try:
            addresses = await self._host_addresses.addresses()
        except NetworkError as error:
            log.warning("cannot read this node's IP addresses: %s", error)
            return
        candidates = without_virtual(addresses, self._suspects)
        home = home_interfaces(candidates, self._primary, known=self._home)
        primary = choose_address(
            candidates, self._preference, current=self._primary, ipv6=self._ipv6, home=home
        )
        self._home = home_interfaces(candidates, primary, known=home)
        if any(item.address == primary for item in addresses):
            self._suspects = static_beside_lease(addresses, primary)
        secondary = (
            choose_secondary_address(addresses, primary, current=self._secondary) if self._dual else ""
        )
        if (primary, secondary) == (self._primary, self._secondary):
            return
        if self._primary:
            log.info(
                "this node's IP addresses changed to %s %s (previously %s %s)",
                primary,
                secondary,
                self._primary,
                self._secondary,
            )
        self._primary = primary
        self._secondary = secondary
        self._on_change(primary, secondary)
