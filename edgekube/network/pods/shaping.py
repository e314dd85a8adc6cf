"""
Limits of what an interface sends: a token bucket filter (tc-tbf(8)) as its root queueing discipline.

What the host's end of a pod's pair sends is what the pod receives; what `eth0` in its namespace sends
is what the pod sends. That one is made before the pod's processes are, but a container with NET_ADMIN
could remove it.
"""

import errno

from pyroute2.netlink import nla
from pyroute2.netlink.rtnl import RTM_NEWQDISC
from pyroute2.netlink.rtnl.tcmsg import tcmsg
from pyroute2.netlink.rtnl.tcmsg.sched_tbf import options as tbf_options

from edgekube.network.base import NetworkError
from edgekube.network.netlink.messages import NetlinkError
from edgekube.network.netlink.rtnetlink import Link, Rtnetlink

_ROOT = 0xFFFFFFFF
_ETHERNET = 1
"""TC_LINKLAYER_ETHERNET: the kernel calculates lengths itself, no rate table is needed."""
_LARGEST_RATE = (1 << 32) - 1
"""Bytes per second that the older 32-bit attribute holds."""
_SMALLEST_BURST = 32 << 10
"""Bytes: some full packets. Timers fire every few milliseconds, so a bucket must hold that much of the rate."""
_BURSTS_A_SECOND = 20
"""The bucket holds a 20th of a second, and as much again may wait (CNI's bandwidth plugin: 25 ms)."""


class _TbfMessage(tcmsg):  # type: ignore[misc]  # pyroute2 has no types
    """A queueing discipline with the attributes that pyroute2's own message lacks: burst in bytes, 64-bit rate."""

    nla_map = (("TCA_UNSPEC", "none"), ("TCA_KIND", "asciiz"), ("TCA_OPTIONS", "tbf"))

    class tbf(nla):  # type: ignore[misc]  # noqa: N801 - named in the map
        """TCA_OPTIONS of tbf (linux/pkt_sched.h)."""

        nla_map = (
            ("TCA_TBF_UNSPEC", "none"),
            ("TCA_TBF_PARMS", "parameters"),
            ("TCA_TBF_RTAB", "hex"),
            ("TCA_TBF_PTAB", "hex"),
            ("TCA_TBF_RATE64", "uint64"),
            ("TCA_TBF_PRATE64", "uint64"),
            ("TCA_TBF_BURST", "uint32"),
        )

        class parameters(nla):  # type: ignore[misc]  # noqa: N801 - named in the map
            """struct tc_tbf_qopt."""

            fields = tbf_options.tbf_parms.fields


async def limit_rate(kernel: Rtnetlink, link: Link, rate: int) -> None:
    """
    Limit what the interface sends to `rate` bits per second; 0: no limit. May be repeated.

    NetworkError when the kernel has no token bucket filter.
    """
    if rate:
        await _add_filter(kernel, link, rate // 8)
    elif link.qdisc == "tbf":
        await kernel.request(f"delete qdisc of {link.name}", "tc", "del", index=link.index, parent=_ROOT)


async def _add_filter(kernel: Rtnetlink, link: Link, rate: int) -> None:
    burst = max(rate // _BURSTS_A_SECOND, _SMALLEST_BURST)
    parameters = {"rate": min(rate, _LARGEST_RATE), "rate___reserved": _ETHERNET, "limit": 2 * burst}
    options = [("TCA_TBF_PARMS", parameters), ("TCA_TBF_BURST", burst)]
    if rate > _LARGEST_RATE:
        options.append(("TCA_TBF_RATE64", rate))
    message = _TbfMessage()
    message["index"] = link.index
    message["parent"] = _ROOT
    message["attrs"] = [("TCA_KIND", "tbf"), ("TCA_OPTIONS", {"attrs": options})]
    try:
        await kernel.send(f"limit of {link.name}", RTM_NEWQDISC, message)
    except NetlinkError as error:
        if error.number in {errno.ENOENT, errno.EOPNOTSUPP}:
            raise NetworkError(
                "the pod's bandwidth annotations cannot be honoured: this kernel lacks the token bucket filter "
                "(module sch_tbf); load it, or remove the annotations"
            ) from error
        raise
