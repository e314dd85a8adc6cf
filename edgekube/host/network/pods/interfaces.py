"""Names, creates and configures the network interfaces of the pod network."""

import errno
import re
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path

from edgekube.host.network import sysctl
from edgekube.host.network.base import NetworkError
from edgekube.host.network.config import GATEWAY_INTERFACE
from edgekube.host.network.netlink.messages import ignoring
from edgekube.host.network.netlink.rtnetlink import Link, Rtnetlink, address_bits
from edgekube.host.network.pods.repair import HostInterface
from edgekube.host.network.pods.shaping import limit_rate
from edgekube.host.network.vxlan import DEVICE as VXLAN_DEVICE
from edgekube.host.network.wireguard.base import DEVICE as TUNNEL_DEVICE
from edgekube.host.network.wireguard.base import TRAP

NAME_PATTERNS = (GATEWAY_INTERFACE, VXLAN_DEVICE, TUNNEL_DEVICE, TRAP, "ek????????")
"""Shell patterns for the names of all interfaces that the agent creates."""
LOOPBACK_INDEX = 1
"""The interface index that the kernel always gives to `lo` (LOOPBACK_IFINDEX)."""
_MAC_PREFIX = b"\x02\x46"
"""The start of a locally administered MAC address. The pod's IPv4 address follows it."""


async def ensure_gateway_interface(kernel: Rtnetlink) -> Link:
    """Create the interface for the node's gateway addresses if needed, and return it."""
    for kind in ("dummy", "bridge"):
        # If the kernel lacks the dummy driver, a bridge without ports works as well.
        with ignoring(errno.EOPNOTSUPP):
            await kernel.add_link(GATEWAY_INTERFACE, kind)
            break
    link = await kernel.find(GATEWAY_INTERFACE)
    if link is None:
        raise NetworkError(
            f"cannot create interface {GATEWAY_INTERFACE}: the kernel has neither the dummy nor "
            "the bridge driver"
        )
    return link


async def configure_host_interface(kernel: Rtnetlink, link: Link, desired: HostInterface) -> None:
    """Bring an interface of the host up, and give it its bandwidth limit, addresses and routes."""
    await limit_rate(kernel, link, desired.rate)
    if desired.mac not in {"", link.mac}:
        await kernel.request(f"set link {link.name}", "link", "set", index=link.index, address=desired.mac)
    await kernel.claim_link(link.index, alias=desired.alias)
    for address in desired.addresses:
        await kernel.add_address(link.index, address)
    for target, source in desired.routes.items():
        await kernel.add_route(target, index=link.index, source=source)


async def ensure_eth0(kernel: Rtnetlink, pod: Rtnetlink, name: str, *, netns: Path, mtu: int) -> Link:
    """Create a pod's veth pair if needed, and return its `eth0` interface.

    Args:
        kernel: A connection to the host's network namespace.
        pod: A connection to the pod's network namespace.
        name: The name of the host's end of the veth pair.
        netns: The path of the pod's network namespace.
        mtu: The MTU in bytes, or 0 for the kernel's default.
    """
    inner = await pod.find("eth0")
    if inner is not None and await kernel.find(name) is None:
        # Another program has renamed the host's end or moved it to another namespace.
        await pod.remove_link("eth0")
        inner = None
    if inner is None:
        mac = host_mac(name)
        with netns.open("rb") as file:
            if not await kernel.add_veth(name, peer="eth0", namespace=file.fileno(), mac=mac, mtu=mtu):
                # The existing interface is left over, and its other end is in a namespace that was unmounted.
                await kernel.remove_link(name)
                await kernel.add_veth(name, peer="eth0", namespace=file.fileno(), mac=mac, mtu=mtu)
        inner = await pod.find("eth0")
    if inner is None:
        raise NetworkError(f"the network namespace {netns} has no eth0 interface")
    return inner


async def configure_eth0(
    pod: Rtnetlink, inner: Link, addresses: Sequence[str], gateways: Sequence[str], *, rate: int
) -> None:
    """Configure the addresses, routes and egress limit in a pod's network namespace.

    Args:
        pod: A connection to the pod's network namespace.
        inner: The pod's `eth0` interface.
        addresses: The pod's IP addresses.
        gateways: The default gateway of each IP family.
        rate: The egress limit in bits per second, or 0 for no limit.
    """
    await pod.set_link(LOOPBACK_INDEX)
    for address in addresses:
        await pod.add_address(inner.index, address)
    await limit_rate(pod, inner, rate)
    await pod.set_link(inner.index)
    for gateway in gateways:
        await pod.add_route(host_cidr(gateway), index=inner.index)
        await pod.add_route("::/0" if ":" in gateway else "0.0.0.0/0", index=inner.index, gateway=gateway)


async def pin_gateway(
    pod: Rtnetlink,
    inner: Link,
    gateways: Sequence[str],
    *,
    host_end: str,
    existing: Mapping[tuple[int, str], str],
) -> None:
    """Give a pod a permanent neighbor entry for its IPv4 gateway, unless `existing` has it.

    That address is on `ek0`, so a host with `arp_ignore` would not answer the pod's ARP requests for it.
    """
    for gateway in gateways:
        if ":" not in gateway and existing.get((inner.index, gateway)) != host_mac(host_end):
            await pod.put_neighbor(inner.index, gateway, host_mac(host_end))


async def pin_pod(
    kernel: Rtnetlink,
    outer: Link,
    addresses: Sequence[str],
    *,
    mac: str,
    existing: Mapping[tuple[int, str], str],
) -> None:
    """Give the host a permanent neighbor entry for a pod's IPv4 address, unless `existing` has it.

    The host's ARP requests come from its LAN address. A pod that runs a VPN may have no route to that address
    through `eth0`, and then ignores them if it sets `rp_filter`.
    """
    for address in addresses:
        if ":" not in address and existing.get((outer.index, address)) != mac:
            await kernel.put_neighbor(outer.index, address, mac)


def enable_ipv6_without_dad(name: str) -> None:
    """Enable IPv6 on an interface without the delay of duplicate address detection.

    A veth pair has only two ends, and they never use the same address.
    """
    sysctl.enable_ipv6(name)
    sysctl.write(f"net/ipv6/conf/{name}/accept_dad", "0")


def ignore_route_advertisements(name: str) -> None:
    """Ignore router advertisements and ICMP redirects on an interface of the pod network.

    By default, the kernel accepts router advertisements, so a pod could attract all of the node's IPv6
    traffic.
    """
    for setting in (
        "ipv6/conf/{}/accept_ra",
        "ipv6/conf/{}/accept_redirects",
        "ipv4/conf/{}/accept_redirects",
    ):
        sysctl.write(f"net/{setting.format(name)}", "0", missing_ok=True)


def allow_loopback_routing(name: str) -> None:
    """Allow traffic between the node's 127.0.0.0/8 and a pod's interface (route_localnet)."""
    sysctl.write(f"net/ipv4/conf/{name}/route_localnet", "1")


def allows_loopback_routing(name: str) -> bool:
    """Return whether route_localnet is enabled on an interface."""
    return sysctl.read(f"net/ipv4/conf/{name}/route_localnet") == "1"


def host_cidr(address: str) -> str:
    """Return the CIDR that contains only this address (/32 or /128)."""
    return f"{address}/{address_bits(address)}"


def host_interface_name(address: str) -> str:
    """Return the name of the host's end of the veth pair for a pod's IPv4 address."""
    return f"ek{socket.inet_aton(address).hex()}"


def host_mac(name: str) -> str:
    """Return the MAC address of the host's end of a veth pair, given its name.

    udev's MACAddressPolicy would replace a random MAC address after the pod has stored it.
    """
    return (_MAC_PREFIX + bytes.fromhex(name[2:])).hex(":")


def is_pod_interface(name: str) -> bool:
    """Return whether `name` is the name of the host's end of a pod's veth pair."""
    return re.fullmatch(r"ek[0-9a-f]{8}", name) is not None


def pods_of(links: Sequence[Link]) -> dict[str, str]:
    """Return the IPv4 address of each pod by UID, read from interface names and aliases."""
    return {uid: socket.inet_ntoa(bytes.fromhex(link.name[2:])) for uid, link in _pods(links)}


def ipv6_addresses_of(links: Sequence[Link]) -> dict[str, str]:
    """Return the IPv6 address of each pod that has one, by UID.

    An address may belong to a pod CIDR that the node had earlier.
    """
    words = {uid: link.alias.split(" ")[-1] for uid, link in _pods(links)}
    return {uid: word for uid, word in words.items() if ":" in word}


def _pods(links: Sequence[Link]) -> Sequence[tuple[str, Link]]:
    found = ((link.alias.split(" ")[0], link) for link in links if is_pod_interface(link.name))
    return [(uid, link) for uid, link in found if uid]
