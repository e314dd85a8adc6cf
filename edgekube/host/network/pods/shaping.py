"""Limits the bandwidth of a pod with a token bucket filter (tc-tbf(8)).

The filter is an interface's root queueing discipline and limits what that interface sends. On the host's end
of the veth pair, it limits the pod's ingress. On `eth0` in the pod, it limits the pod's egress. The filter on
`eth0` is created before the pod's processes start, but a container with NET_ADMIN could remove it.
"""

import errno

from pyroute2.netlink import nla, nlmsg
from pyroute2.netlink.rtnl import RTM_NEWQDISC
from pyroute2.netlink.rtnl.tcmsg import tcmsg
from pyroute2.netlink.rtnl.tcmsg.sched_tbf import options as tbf_options

from edgekube.host.network.base import NetworkError
from edgekube.host.network.netlink.messages import NetlinkError
from edgekube.host.network.netlink.rtnetlink import Link, Rtnetlink

_ROOT = 0xFFFFFFFF
_ETHERNET = 1
"""TC_LINKLAYER_ETHERNET, which makes the kernel compute packet lengths without a rate table."""
_MAX_32_BIT_RATE = (1 << 32) - 1
"""The highest rate that fits in the older 32-bit attribute, in bytes per second."""
_MIN_BURST_BYTES = 32 << 10
"""The smallest bucket, which holds several full-size packets.

Timers fire every few milliseconds, so a bucket must hold at least that much traffic.
"""
_BURSTS_PER_SECOND = 20
"""The bucket holds 1/20 s of traffic, and the same amount can be queued.

CNI's bandwidth plugin uses 25 ms.
"""


class _TbfMessage(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    """A queueing discipline message with the burst and 64-bit rate attributes that pyroute2 lacks."""

    # A subclass of tcmsg would ignore its own attributes once pyroute2 has cached those of tcmsg.
    fields = tcmsg.fields
    nla_map = (("TCA_UNSPEC", "none"), ("TCA_KIND", "asciiz"), ("TCA_OPTIONS", "tbf"))

    class tbf(nla):  # type: ignore[misc]  # noqa: N801 - named in the map
        """The TCA_OPTIONS attribute of a token bucket filter (linux/pkt_sched.h)."""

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
            """The parameters of a token bucket filter (the kernel's `struct tc_tbf_qopt`)."""

            fields = tbf_options.tbf_parms.fields


async def limit_rate(kernel: Rtnetlink, link: Link, rate: int) -> None:
    """Limit the rate at which an interface sends. The call is idempotent.

    Args:
        kernel: A connection to the network namespace that contains the interface.
        rate: The limit in bits per second, or 0 to remove the limit.

    Raises:
        NetworkError: The kernel has no token bucket filter.
    """
    if rate:
        await _add_filter(kernel, link, rate // 8)
    elif link.qdisc == "tbf":
        await kernel.request(f"delete qdisc of {link.name}", "tc", "del", index=link.index, parent=_ROOT)


async def _add_filter(kernel: Rtnetlink, link: Link, rate: int) -> None:
    burst = max(rate // _BURSTS_PER_SECOND, _MIN_BURST_BYTES)
    parameters = {"rate": min(rate, _MAX_32_BIT_RATE), "rate___reserved": _ETHERNET, "limit": 2 * burst}
    options = [("TCA_TBF_PARMS", parameters), ("TCA_TBF_BURST", burst)]
    if rate > _MAX_32_BIT_RATE:
        options.append(("TCA_TBF_RATE64", rate))
    message = _TbfMessage()
    message["index"] = link.index
    message["parent"] = _ROOT
    message["attrs"] = [("TCA_KIND", "tbf"), ("TCA_OPTIONS", {"attrs": options})]
    try:
        await kernel.send(f"set bandwidth limit of {link.name}", RTM_NEWQDISC, message)
    except NetlinkError as error:
        if error.number in {errno.ENOENT, errno.EOPNOTSUPP}:
            raise NetworkError(
                "cannot apply the pod's bandwidth annotations: this kernel lacks the token "
                "bucket filter (module sch_tbf). Load the module, or remove the annotations"
            ) from error
        raise
