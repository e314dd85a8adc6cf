"""Looks up the route that the kernel would select for a packet, like `ip route get`."""

import errno
import socket
from dataclasses import dataclass

from pyroute2.netlink import nlmsg
from pyroute2.netlink.rtnl import RTM_GETROUTE
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from edgekube.host.network.netlink.messages import NetlinkError
from edgekube.host.network.netlink.rtnetlink import Rtnetlink, address_bits
from edgekube.lib.net.hosts import socket_family

PROTOCOLS = {
    socket.AF_INET: (socket.IPPROTO_TCP, socket.IPPROTO_UDP, socket.IPPROTO_ICMP),
    socket.AF_INET6: (socket.IPPROTO_TCP, socket.IPPROTO_UDP, socket.IPPROTO_ICMPV6),
}
"""The IP protocols that the kernel accepts in a lookup, by address family."""
_REJECTED = frozenset({errno.EINVAL, errno.EACCES, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EXDEV})
"""The results of a lookup that ends at `blackhole`, `prohibit` or `unreachable`, or that fails rp_filter."""


@dataclass(frozen=True, slots=True)
class Sender:
    """The origin of a packet."""

    address: str = ""
    """The source address, or "" to let the kernel choose one of the node's."""
    index: int = 0
    """The interface on which the packet arrives, or 0 if the node sends it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    """The properties of a packet that a routing rule can match, other than its origin and destination."""

    protocol: int = socket.IPPROTO_TCP
    source_port: int = 0
    destination_port: int = 0
    mark: int = 0


class _Request(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    """An RTM_GETROUTE request. pyroute2's own message lacks the protocol and the ports."""

    fields = rtmsg.fields
    nla_map = (
        (1, "RTA_DST", "ipaddr"),
        (2, "RTA_SRC", "ipaddr"),
        (3, "RTA_IIF", "uint32"),
        (16, "RTA_MARK", "uint32"),
        (27, "RTA_IP_PROTO", "uint8"),
        (28, "RTA_SPORT", "be16"),
        (29, "RTA_DPORT", "be16"),
    )


async def look_up(
    kernel: Rtnetlink, address: str, *, sender: Sender, traffic: Traffic
) -> tuple[int, str] | None:
    """Return the interface index and the gateway for a packet to `address`, or None if it is dropped."""
    values = {
        "RTA_DST": address,
        "RTA_SRC": sender.address,
        "RTA_IIF": sender.index,
        "RTA_MARK": traffic.mark,
        "RTA_IP_PROTO": traffic.protocol,
        "RTA_SPORT": traffic.source_port,
        "RTA_DPORT": traffic.destination_port,
    }
    request = _Request()
    request["family"] = socket_family(address)
    request["dst_len"] = address_bits(address)
    request["src_len"] = address_bits(address) if sender.address else 0
    request["attrs"] = [(name, value) for name, value in values.items() if value]
    try:
        (found,) = await kernel.send(f"get route {address}", RTM_GETROUTE, request, flags=0)
    except NetlinkError as error:
        if error.number not in _REJECTED:
            raise
        return None
    return found.get_attr("RTA_OIF"), found.get_attr("RTA_GATEWAY") or ""
