"""Decides what to do about interfaces on which another program has disabled IPv4 forwarding.

The kernel forwards an IPv4 packet only if the interface on which it arrived allows that. For IPv6, only the
global setting matters. An owner may isolate a second network on purpose, so forwarding is restored only where
the cluster cannot work without it.
"""

from collections.abc import Collection
from dataclasses import dataclass

from edgekube.host.network.netlink.rtnetlink import PROTOCOL
from edgekube.host.network.pods.repair import KernelState
from edgekube.lib.net.interface_names import is_internal
from edgekube.lib.problems import Problem

FORWARDING_DISABLED = "ForwardingDisabled"


@dataclass(frozen=True, slots=True)
class ForwardingPlan:
    """The interfaces on which to enable forwarding, and the problems about the remaining ones."""

    enable: list[str]
    problems: list[Problem]


def plan(disabled: Collection[str], state: KernelState, *, own: str) -> ForwardingPlan:
    """Enable the interfaces that have the node's address, a default route or a route of edgekube.

    Args:
        disabled: The names of the interfaces that do not forward.
        state: The state of the host's network.
        own: The node's address, or "" if it is unknown.
    """
    needed = {each.index for each in state.routes if each.protocol == PROTOCOL or each.target == "0.0.0.0/0"}
    needed |= {each.index for each in state.addresses if each.address == own}
    connected = {each.index for each in state.addresses if ":" not in each.address}
    links = [link for name, link in state.links.items() if name in disabled and not link.loopback]
    problems = [
        Problem(
            reason=FORWARDING_DISABLED,
            message=f"IP forwarding is disabled on {link.name}, so that network cannot reach pods.",
            values={"key": f"net.ipv4.conf.{link.name.replace('.', '/')}.forwarding"},
        )
        for link in links
        if link.up and link.index in connected - needed and not is_internal(link.name)
    ]
    return ForwardingPlan([link.name for link in links if link.index in needed], problems)
