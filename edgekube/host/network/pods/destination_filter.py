"""Lets the host's end of a veth pair send only the IP packets that are addressed to its pod (tc-bpf(8)).

Even if a network manager uses the interface, the pod then receives no DHCP request that it could answer, and
no traffic that a wrong route leads to it.

DHCP clients use packet sockets, which bypass the IP hooks of nftables. A chain of the `netdev` family would
work, but a saved ruleset that names a pod's interface could not be loaded at the next boot.
"""

import socket
import struct
from collections.abc import Sequence

from pyroute2.netlink import nla, nlmsg
from pyroute2.netlink.rtnl import RTM_NEWQDISC, RTM_NEWTFILTER
from pyroute2.netlink.rtnl.tcmsg import tcmsg

from edgekube.host.network.netlink.rtnetlink import Link, Rtnetlink
from edgekube.host.network.netlink.socket_filter import Instruction, pack_program

_CLSACT = 0xFFFFFFF1
_CLSACT_HANDLE = 0xFFFF0000
_EGRESS = 0xFFFFFFF3
_PRIORITY = 69
_ETH_P_ALL = 0x0003
_ETH_P_IP = 0x0800
_ETH_P_IPV6 = 0x86DD
_DIRECT_ACTION = 1
_NEIGHBOR_SOLICITATION = 135
_NEIGHBOR_ADVERTISEMENT = 136

_ETHER_TYPE_OFFSET = 12
_NEXT_HEADER_OFFSET = 20
_IPV4_DESTINATION_OFFSET = 30
_IPV6_DESTINATION_OFFSET = 38
_ICMPV6_TYPE_OFFSET = 54

_LOAD_WORD = 0x20
_LOAD_HALF = 0x28
_LOAD_BYTE = 0x30
_JUMP_IF_EQUAL = 0x15
_PASS: Instruction = (0x06, 0, 0, 0xFFFFFFFF)
"""Returns TC_ACT_UNSPEC, so that the filters of other programs still run."""
_DROP: Instruction = (0x06, 0, 0, 2)
"""Returns TC_ACT_SHOT."""


class _FilterMessage(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    """A message for a classic BPF filter. pyroute2 supports only eBPF programs."""

    # A subclass of tcmsg would ignore its own attributes once pyroute2 has cached those of tcmsg.
    fields = tcmsg.fields
    nla_map = (("TCA_UNSPEC", "none"), ("TCA_KIND", "asciiz"), ("TCA_OPTIONS", "bpf"))

    class bpf(nla):  # type: ignore[misc]  # noqa: N801 - named in the map
        """The TCA_OPTIONS attribute of a BPF filter (linux/pkt_cls.h)."""

        nla_map = (
            (4, "TCA_BPF_OPS_LEN", "uint16"),
            (5, "TCA_BPF_OPS", "cdata"),
            (8, "TCA_BPF_FLAGS", "uint32"),
        )


async def exists(kernel: Rtnetlink, link: Link) -> bool:
    """Return whether an interface has the filter."""
    return any(each["info"] >> 16 == _PRIORITY for each in await kernel.filters(link.index, _EGRESS))


async def add(kernel: Rtnetlink, link: Link, addresses: Sequence[str]) -> None:
    """Add or replace the filter of an interface whose pod has these addresses.

    Raises:
        NetlinkError: The request failed. ENOENT means that the kernel lacks sch_ingress or cls_bpf.
    """
    qdisc = _FilterMessage()
    qdisc.update(index=link.index, parent=_CLSACT, handle=_CLSACT_HANDLE, attrs=[("TCA_KIND", "clsact")])
    await kernel.send(f"add clsact qdisc to {link.name}", RTM_NEWQDISC, qdisc)
    program = _program(addresses)
    options = [
        ("TCA_BPF_OPS_LEN", len(program)),
        ("TCA_BPF_OPS", pack_program(program)),
        ("TCA_BPF_FLAGS", _DIRECT_ACTION),
    ]
    message = _FilterMessage()
    message.update(
        index=link.index,
        parent=_EGRESS,
        handle=1,
        info=_PRIORITY << 16 | socket.htons(_ETH_P_ALL),
        attrs=[("TCA_KIND", "bpf"), ("TCA_OPTIONS", {"attrs": options})],
    )
    await kernel.send(f"add filter to {link.name}", RTM_NEWTFILTER, message)


def _program(addresses: Sequence[str]) -> list[Instruction]:
    ipv4: list[Instruction] = []
    ipv6: list[Instruction] = []
    for kind in (_NEIGHBOR_SOLICITATION, _NEIGHBOR_ADVERTISEMENT):
        is_icmp = (_LOAD_BYTE, _NEXT_HEADER_OFFSET, socket.IPPROTO_ICMPV6)
        ipv6 += _pass_if([is_icmp, (_LOAD_BYTE, _ICMPV6_TYPE_OFFSET, kind)])
    for address in addresses:
        if ":" in address:
            ipv6 += _pass_if_equal(_IPV6_DESTINATION_OFFSET, socket.inet_pton(socket.AF_INET6, address))
        else:
            ipv4 += _pass_if_equal(_IPV4_DESTINATION_OFFSET, socket.inet_aton(address))
    program: list[Instruction] = [(_LOAD_HALF, 0, 0, _ETHER_TYPE_OFFSET)]
    for ether_type, checks in ((_ETH_P_IP, ipv4), (_ETH_P_IPV6, ipv6)):
        program += [(_JUMP_IF_EQUAL, 0, len(checks) + 1, ether_type), *checks, _DROP]
    return [*program, _PASS]


def _pass_if_equal(offset: int, value: bytes) -> list[Instruction]:
    words = struct.iter_unpack(">I", value)
    return _pass_if([(_LOAD_WORD, offset + 4 * number, word) for number, (word,) in enumerate(words)])


def _pass_if(conditions: Sequence[tuple[int, int, int]]) -> list[Instruction]:
    """Return instructions that pass the packet if all conditions hold, and otherwise continue after them.

    Each condition consists of a load instruction, an offset in the frame and the expected value.
    """
    block = [_PASS]
    for load, offset, value in reversed(conditions):
        block = [(load, 0, 0, offset), (_JUMP_IF_EQUAL, 0, len(block), value), *block]
    return block
