"""Names, creation and settings of the pod network's interfaces."""

import errno
import re
import socket
from collections.abc import Sequence
from pathlib import Path

from edgekube.network import sysctl
from edgekube.network.base import NetworkError
from edgekube.network.netlink.messages import NetlinkError
from edgekube.network.netlink.rtnetlink import Link, Rtnetlink, size_of
from edgekube.network.pods.shaping import limit_rate

GATEWAY_INTERFACE = "ek0"
LOOPBACK_INDEX = 1
"""The kernel's own constant (LOOPBACK_IFINDEX)."""


async def ensure_gateway_interface(kernel: Rtnetlink) -> int:
    """Return the index of the interface that holds the node's own addresses, made if need be."""
    for kind in ("dummy", "bridge"):
        # A kernel without the dummy driver has bridges; one without ports does as well.
        try:
            await kernel.add_link(GATEWAY_INTERFACE, kind)
            break
        except NetlinkError as error:
            if error.number != errno.EOPNOTSUPP:
                raise
    link = await kernel.find(GATEWAY_INTERFACE)
    if link is None:
        raise NetworkError(
            f"cannot make interface {GATEWAY_INTERFACE}: the kernel has neither the dummy nor the bridge driver"
        )
    return link.index


async def ensure_eth0(kernel: Rtnetlink, pod: Rtnetlink, name: str, *, netns: Path, mtu: int) -> Link:
    """Return the pod's `eth0`, whose other end on the host is called `name`; made if need be."""
    inner = await pod.find("eth0")
    if inner is None:
        with netns.open("rb") as file:
            if not await kernel.add_veth(name, peer="eth0", namespace=file.fileno(), mtu=mtu):
                # The one of that name has its other end in a namespace that lost its name.
                await kernel.remove_link(name)
                await kernel.add_veth(name, peer="eth0", namespace=file.fileno(), mtu=mtu)
        inner = await pod.find("eth0")
    if inner is None:
        raise NetworkError(f"the namespace {netns} lacks eth0")
    return inner


async def configure_eth0(
    pod: Rtnetlink, inner: Link, addresses: Sequence[str], gateways: Sequence[str], *, rate: int
) -> None:
    """Set addresses and routes in the pod's namespace, and the limit of what it sends, in bits per second."""
    await pod.set_link(LOOPBACK_INDEX)
    for address in addresses:
        await pod.add_address(inner.index, address)
    await limit_rate(pod, inner, rate)
    await pod.set_link(inner.index)
    for gateway in gateways:
        await pod.add_route(host_cidr(gateway), index=inner.index)
        await pod.add_route("::/0" if ":" in gateway else "0.0.0.0/0", index=inner.index, gateway=gateway)


def enable_ipv6_without_dad(name: str) -> None:
    """Let an interface use IPv6, and at once: there are only two on the link, who have nothing in common."""
    sysctl.write(f"net/ipv6/conf/{name}/disable_ipv6", "0")
    sysctl.write(f"net/ipv6/conf/{name}/accept_dad", "0")


def distrust(name: str) -> None:
    """
    Let nobody behind an interface of the pod network tell this node its routes.

    By default the kernel believes router advertisements: a pod would get all that the node sends by IPv6.
    """
    for setting in (
        "ipv6/conf/{}/accept_ra",
        "ipv6/conf/{}/accept_redirects",
        "ipv4/conf/{}/accept_redirects",
    ):
        sysctl.write(f"net/{setting.format(name)}", "0", missing_ok=True)


def allow_loopback_routing(name: str) -> None:
    """Let packets from the node's 127.0.0.0/8 leave by a pod's interface, and their answers come in."""
    sysctl.write(f"net/ipv4/conf/{name}/route_localnet", "1")


def allows_loopback_routing(name: str) -> bool:
    """Tell whether that was allowed."""
    return sysctl.read(f"net/ipv4/conf/{name}/route_localnet") == "1"


def host_cidr(address: str) -> str:
    """Return an address as the CIDR of itself alone."""
    return f"{address}/{size_of(address)}"


def host_interface_name(address: str) -> str:
    """Return the name of the host's end of the pod with that IPv4 address."""
    return f"ek{socket.inet_aton(address).hex()}"


def is_pod_interface(name: str) -> bool:
    """Tell whether an interface is a pod's."""
    return re.fullmatch(r"ek[0-9a-f]{8}", name) is not None


def pods_of(links: Sequence[Link]) -> dict[str, str]:
    """Return pods' IPv4 addresses by uid, from the names and aliases of their interfaces."""
    return {uid: socket.inet_ntoa(bytes.fromhex(link.name[2:])) for uid, link in _pods(links)}


def ipv6_addresses_of(links: Sequence[Link]) -> dict[str, str]:
    """Return pods' IPv6 addresses by uid, of those that have one: not always of the CIDR the node has now."""
    words = {uid: link.alias.split(" ")[-1] for uid, link in _pods(links)}
    return {uid: word for uid, word in words.items() if ":" in word}


def _pods(links: Sequence[Link]) -> Sequence[tuple[str, Link]]:
    found = ((link.alias.split(" ")[0], link) for link in links if is_pod_interface(link.name))
    return [(uid, link) for uid, link in found if uid]
