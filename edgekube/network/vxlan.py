"""
The VXLAN device and its neighbour and forwarding tables (RFC 7348; rtnetlink(7), bridge(8) fdb).

Nothing is learned from packets: which MAC a peer's address has, and at which node a MAC is, is written as
permanent entries. All entries of the device are ours.
"""

import errno
import socket
from dataclasses import dataclass

from edgekube.network.netlink.messages import NetlinkError
from edgekube.network.netlink.rtnetlink import Rtnetlink, ignoring
from edgekube.network.netlink.rtnetlink_socket import Message

DEVICE = "ekvx"
VNI = 69
"""Not 1, which flannel uses on the same port; the same on all nodes."""
PORT = 8472
"""UDP; Linux's default, and not 4789, which Docker's overlay networks take."""

_AF_BRIDGE = 7
_PERMANENT = 0x80
_SELF = 0x02


@dataclass(frozen=True, slots=True)
class VxlanDevice:
    """The VXLAN device as the kernel has it; `is_ours`: VNI, port and learning are as this module sets them."""

    index: int
    mac: bytes
    mtu: int
    up: bool
    is_ours: bool
    local: str = ""
    """The address its packets come from; "" or the unspecified one: whichever the route says."""


async def find_device(kernel: Rtnetlink) -> VxlanDevice | None:
    """Return the device, if there is one."""
    try:
        (found,) = await kernel.request("get vxlan device", "link", "get", ifname=DEVICE)
    except NetlinkError as error:
        if error.number == errno.ENODEV:
            return None
        raise
    return VxlanDevice(
        index=found["index"],
        mac=_packed(found.get_attr("IFLA_ADDRESS")),
        mtu=found.get_attr("IFLA_MTU") or 0,
        up=bool(found["flags"] & 1),
        is_ours=_is_ours(found),
        local=_local(found),
    )


async def add_device(kernel: Rtnetlink, mac: bytes, mtu: int, *, ipv6: bool = False, local: str = "") -> None:
    """
    Make the device, carried by IPv4 or `ipv6`. It has no address and no interface below it: routes decide.

    `local` is the address its packets come from, by which other nodes know them.

    NetlinkError with EOPNOTSUPP: the kernel has no VXLAN.
    """
    # The unspecified one tells the family.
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


async def neighbours(kernel: Rtnetlink, index: int) -> dict[str, bytes]:
    """Return the device's permanent neighbours of both families: MACs by address."""
    return {
        entry.get_attr("NDA_DST"): _packed(entry.get_attr("NDA_LLADDR"))
        for family in (socket.AF_INET, socket.AF_INET6)
        for entry in await _entries(kernel, family, index)
    }


async def forwarding_entries(kernel: Rtnetlink, index: int) -> dict[bytes, str]:
    """Return the device's forwarding entries: nodes' addresses by MAC."""
    found = await _entries(kernel, _AF_BRIDGE, index)
    return {_packed(entry.get_attr("NDA_LLADDR")): entry.get_attr("NDA_DST") for entry in found}


async def put_neighbour(kernel: Rtnetlink, index: int, address: str, mac: bytes) -> None:
    """Set the MAC of an address."""
    await kernel.request(
        f"add neighbour {address}",
        "neigh",
        "replace",
        ifindex=index,
        dst=address,
        lladdr=mac.hex(":"),
        state=_PERMANENT,
    )


async def put_forwarding_entry(kernel: Rtnetlink, index: int, mac: bytes, remote: str) -> None:
    """Set the node that a MAC is at."""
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


async def remove_neighbour(kernel: Rtnetlink, index: int, address: str) -> None:
    """Remove the entry of an address; no error when there is none."""
    with ignoring(errno.ENOENT):
        await kernel.request(f"delete neighbour {address}", "neigh", "del", ifindex=index, dst=address)


async def remove_forwarding_entry(kernel: Rtnetlink, index: int, mac: bytes) -> None:
    """Remove the entry of a MAC; no error when there is none."""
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
        async for entry in kernel.dump("neighbours", "neigh", family=family)
        if entry["family"] == family
        and entry["ifindex"] == index
        and entry["state"] & _PERMANENT
        and entry.get_attr("NDA_DST")
        and entry.get_attr("NDA_LLADDR")
    ]


def _packed(mac: str | None) -> bytes:
    return bytes.fromhex((mac or "").replace(":", ""))


def _data(link: Message) -> Message | None:
    information = link.get_attr("IFLA_LINKINFO")
    if information is None or information.get_attr("IFLA_INFO_KIND") != "vxlan":
        return None
    return information.get_attr("IFLA_INFO_DATA")


def _local(link: Message) -> str:
    data = _data(link)
    found = data and (data.get_attr("IFLA_VXLAN_LOCAL") or data.get_attr("IFLA_VXLAN_LOCAL6"))
    return "" if found in {None, "::"} else str(found)


def _is_ours(link: Message) -> bool:
    data = _data(link)
    wanted = {"IFLA_VXLAN_ID": VNI, "IFLA_VXLAN_LEARNING": 0, "IFLA_VXLAN_PORT": PORT}
    return data is not None and all(data.get_attr(name) == value for name, value in wanted.items())
