"""Selects the node's InternalIP address, and follows address changes such as those made by DHCP.

An address that the user configured never changes. An address that disappears is kept until the LAN provides
another one, so that unplugging a cable or restarting the router does not change the node's address.

The node stays in its home LAN while it has an address and a carrier there, wherever the default route leads.
`plan_home` decides which LAN that is.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address, ip_network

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


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterHosts:
    """The IP addresses that show in which LAN the cluster is."""

    servers: Collection[str] = ()
    """The servers, which an agent follows. One of them may run on the agent's machine."""
    nodes: Collection[str] = ()
    """The nodes that a server has reached without a router."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Home:
    """The LAN in which the node has its address whenever that is possible."""

    interfaces: frozenset[str] = frozenset()
    stored: str = ""
    """The node's address before this process started, until its LAN or the cluster's LAN is found."""
    is_confirmed: bool = False
    """Whether other machines of the cluster have been in this LAN."""


def choose_address(
    addresses: Sequence[NodeAddress],
    preference: AddressPreference,
    *,
    current: str = "",
    ipv6: bool = False,
    home: Collection[str] = (),
) -> str:
    """Select the node's primary IP address.

    The home LAN comes first, followed by the best default route, other LAN interfaces and then VPNs.
    The current address is kept if no other ranks higher. If it has disappeared, it is not replaced by a
    virtual or link-local address, or by that of a VPN or a container bridge, because those exist without
    the router.

    Args:
        addresses: All addresses on the node's interfaces.
        current: The node's current address, or "" if it has none.
        ipv6: Whether to select an IPv6 address instead of an IPv4 address.
        home: The interfaces of the home LAN.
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


def plan_home(addresses: Sequence[NodeAddress], known: Home, *, current: str, cluster: ClusterHosts) -> Home:
    """Return the LAN that the node shares with its cluster, or else the first LAN that it has used.

    Args:
        addresses: All addresses on the node's interfaces.
        known: The previous result. It outlasts an outage of the LAN, so that the node returns afterward.
        current: The node's current address, or "" if it has none.
    """
    lans = [
        item
        for item in addresses
        if _is_lan(item)
        and not (_is_link_local(item.address) or item.interface.startswith(_MODEM_INTERFACE_PREFIXES))
    ]
    if with_servers := _interfaces_to(cluster.servers, lans):
        is_same_lan = bool(with_servers & known.interfaces)
        return Home(
            interfaces=with_servers | known.interfaces if is_same_lan else with_servers, is_confirmed=True
        )
    # This excludes the networks that the machine itself provides, such as a hotspot.
    with_router = [item for item in lans if item.is_leased or item.metric is not None]
    if with_nodes := _interfaces_to(cluster.nodes, lans):
        used = known.interfaces | _interfaces_to([known.stored], lans)
        shared = (with_nodes & used) or _interfaces_to(cluster.nodes, with_router)
        # Nodes follow their server. If it also kept following them, none would return after an outage.
        if shared and not known.is_confirmed:
            known = Home(interfaces=shared, is_confirmed=True)
    if with_stored := _interfaces_to([known.stored], with_router):
        return Home(interfaces=with_stored)
    interfaces = known.interfaces or _interfaces_to(
        [current], [item for item in lans if item.metric is not None]
    )
    own = [item.address for item in lans if item.interface in interfaces]
    return replace(known, interfaces=interfaces | _interfaces_to(own, lans))


def initial_address(
    addresses: Sequence[NodeAddress],
    preference: AddressPreference,
    *,
    stored: str,
    cluster: ClusterHosts,
    ipv6: bool,
) -> str:
    """Select the primary address at startup. `stored` is the address before the restart, or ""."""
    home = plan_home(addresses, Home(stored=stored), current="", cluster=cluster)
    return choose_address(addresses, preference, ipv6=ipv6, home=home.interfaces)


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


def _interfaces_to(hosts: Collection[str], addresses: Sequence[NodeAddress]) -> frozenset[str]:
    """Return the interfaces whose subnet contains one of the hosts. Only valid IP addresses count."""
    found: set[str] = set()
    for item in addresses:
        subnet = ip_network(item.subnet or item.address)
        for host in hosts:
            with suppress(ValueError):
                if ip_address(host) in subnet:
                    found.add(item.interface)
    return frozenset(found)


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
    is_home = item.interface in home and item.has_carrier and (item.default or not item.may_be_virtual)
    return (
        _is_link_local(item.address),
        not is_home,
        not item.default or is_vpn,
        item.interface.startswith(_LOCAL_INTERFACE_PREFIXES),
        is_vpn,
        item.may_be_virtual,
        item.metric is None,
        item.interface.startswith(_MODEM_INTERFACE_PREFIXES),
        item.interface not in home,
        item.metric or 0,
    )


async def _no_hosts() -> ClusterHosts:
    return ClusterHosts()


class NodeAddressLoop:
    """Watches the node's IP addresses and reports changes.

    Args:
        on_change: Called with the primary and secondary address when either changes.
        initial: The primary and secondary address at startup.
        stored: The primary address before this process started, or "" if it is unknown.
        cluster: Returns the current addresses of the cluster's machines.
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
        stored: str = "",
        cluster: Callable[[], Awaitable[ClusterHosts]] = _no_hosts,
        dual: bool = False,
        ipv6: bool = False,
    ) -> None:
        self._host_addresses = host_addresses
        self._preference = preference
        self._on_change = on_change
        self._primary, self._secondary = initial
        self._dual = dual
        self._ipv6 = ipv6
        self._cluster = cluster
        self._home = Home(stored=stored)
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
            cluster = await self._cluster()
        except NetworkError as error:
            log.warning("cannot read this node's IP addresses: %s", error)
            return
        candidates = without_virtual(addresses, self._suspects)
        home = plan_home(candidates, self._home, current=self._primary, cluster=cluster)
        primary = choose_address(
            candidates, self._preference, current=self._primary, ipv6=self._ipv6, home=home.interfaces
        )
        self._home = plan_home(candidates, home, current=primary, cluster=cluster)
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
