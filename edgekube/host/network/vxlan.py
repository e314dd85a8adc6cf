"""Manages the VXLAN device and its neighbor and forwarding tables.

The device learns nothing from packets. Permanent entries map each peer's gateway address to a MAC address,
and each MAC address to a node. edgekube owns all entries of the device.

See RFC 7348, rtnetlink(7) and the `fdb` command in bridge(8).
"""

import errno
from dataclasses import dataclass

from edgekube.host.network.netlink.messages import NetlinkError, ignoring
from edgekube.host.network.netlink.rtnetlink import Rtnetlink
from edgekube.host.network.netlink.rtnetlink_socket import Message

DEVICE = "ekvx"
VNI = 69
"""The VXLAN network identifier of all nodes. It is not 1, because flannel uses 1 on the same port."""
PORT = 8472
"""The UDP port for VXLAN. This is Linux's default. Docker's overlay networks use 4789."""

_AF_BRIDGE = 7
_PERMANENT = 0x80
_SELF = 0x02


@dataclass(frozen=True, slots=True)
class VxlanDevice:
    """The current state of the VXLAN device in the kernel.

    `is_ours` is true if the VNI, port and learning mode match the values that this module sets.
    """

    index: int
    mac: bytes
    mtu: int
    up: bool
    is_ours: bool
    local: str = ""
    """The source address of VXLAN packets. If it is empty or unspecified, the route determines the source."""


async def find_device(kernel: Rtnetlink) -> VxlanDevice | None:
    """Return the state of the VXLAN device, or None if it does not exist."""
    try:
        (found,) = await kernel.request("get vxlan device", "link", "get", ifname=DEVICE)
    except NetlinkError as error:
        if error.number == errno.ENODEV:
            return None
        raise
    return VxlanDevice(
        index=found["index"],
        mac=_parse_mac(found.get_attr("IFLA_ADDRESS")),
        mtu=found.get_attr("IFLA_MTU") or 0,
        up=bool(found["flags"] & 1),
        is_ours=_is_ours(found),
        local=_local_address(found),
    )


async def add_device(kernel: Rtnetlink, mac: bytes, mtu: int, *, ipv6: bool = False, local: str = "") -> None:
    """Create the VXLAN device.

    The device has no IP address and is not bound to an interface. The routing table selects the interface.

    Args:
        mac: The MAC address of the device, as six bytes.
        mtu: The MTU of the device, in bytes.
        ipv6: Whether the tunnel runs over IPv6 instead of IPv4.
        local: The source address of VXLAN packets, by which other nodes recognize this node.

    Raises:
        NetlinkError: The request failed. EOPNOTSUPP means that the kernel does not support VXLAN.
    """
    # Even without a source address, IPv6 needs "::" to select the address family.
    family = {"vxlan_local6": local or "::"} if ipv6 else {"vxlan_local": local} if local else {}
    await kernel.request(
        "add vxlan device",
        "link",
        "add",
        ifname=DEVICE,
        kind="vxlan",
        address=mac.hex(":"),
        mtu=mtu,
        vxlan_id=VNI,
        vxlan_learning=0,
        vxlan_port=PORT,
        **family,
    )


async def neighbors(kernel: Rtnetlink, index: int) -> dict[str, bytes]:
    """Return the VXLAN device's permanent neighbor entries as a map from IP to MAC address.

    Both IPv4 and IPv6 entries are included.
    """
    found = await kernel.permanent_neighbors()
    return {address: _parse_mac(mac) for (interface, address), mac in found.items() if interface == index}


async def forwarding_entries(kernel: Rtnetlink, index: int) -> dict[bytes, str]:
    """Return the VXLAN device's forwarding entries as a map from MAC address to node address."""
    found = await _entries(kernel, _AF_BRIDGE, index)
    return {_parse_mac(entry.get_attr("NDA_LLADDR")): entry.get_attr("NDA_DST") for entry in found}


async def put_forwarding_entry(kernel: Rtnetlink, index: int, mac: bytes, remote: str) -> None:
    """Add or replace a permanent forwarding entry that maps a MAC address to a node.

    Args:
        index: The interface index of the VXLAN device.
        mac: The MAC address of the peer's VXLAN device.
        remote: The peer's node address.
    """
    await kernel.request(
        f"add forwarding entry to {remote}",
        "neigh",
        "replace",
        family=_AF_BRIDGE,
        ifindex=index,
        dst=remote,
        lladdr=mac.hex(":"),
        state=_PERMANENT,
        flags=_SELF,
    )


async def remove_neighbor(kernel: Rtnetlink, index: int, address: str) -> None:
    """Remove the neighbor entry for an IP address, if it exists.

    Args:
        index: The interface index of the VXLAN device.
    """
    with ignoring(errno.ENOENT):
        await kernel.request(f"delete neighbor {address}", "neigh", "del", ifindex=index, dst=address)


async def remove_forwarding_entry(kernel: Rtnetlink, index: int, mac: bytes) -> None:
    """Remove the forwarding entry for a MAC address, if it exists.

    Args:
        index: The interface index of the VXLAN device.
    """
    name = mac.hex(":")
    with ignoring(errno.ENOENT):
        await kernel.request(
            f"delete forwarding entry {name}",
            "neigh",
            "del",
            family=_AF_BRIDGE,
            ifindex=index,
            lladdr=name,
            flags=_SELF,
        )


async def _entries(kernel: Rtnetlink, family: int, index: int) -> list[Message]:
    return [
        entry
        async for entry in kernel.dump("neighbors", "neigh", family=family)
        if entry["family"] == family
        and entry["ifindex"] == index
        and entry["state"] & _PERMANENT
        and entry.get_attr("NDA_DST")
        and entry.get_attr("NDA_LLADDR")
    ]


def _parse_mac(mac: str | None) -> bytes:
    return bytes.fromhex((mac or "").replace(":", ""))


def _vxlan_attributes(link: Message) -> Message | None:
    information = link.get_attr("IFLA_LINKINFO")
    if information is None or information.get_attr("IFLA_INFO_KIND") != "vxlan":
        return None
    return information.get_attr("IFLA_INFO_DATA")


def _local_address(link: Message) -> str:
    data = _vxlan_attributes(link)
    found = data and (data.get_attr("IFLA_VXLAN_LOCAL") or data.get_attr("IFLA_VXLAN_LOCAL6"))
    return "" if found in {None, "::"} else str(found)


def _is_ours(link: Message) -> bool:
    data = _vxlan_attributes(link)
    expected = {"IFLA_VXLAN_ID": VNI, "IFLA_VXLAN_LEARNING": 0, "IFLA_VXLAN_PORT": PORT}
    return data is not None and all(data.get_attr(name) == value for name, value in expected.items())
