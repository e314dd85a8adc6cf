"""Keeps traffic for pods and Services out of VPNs that use policy routing (ip-rule(8)).

A VPN such as a Tailscale exit node has a routing table of its own with a default route, which the kernel
consults before the main table. A rule with a higher priority sends the cluster's CIDRs to the main table.
"""

import errno
from collections.abc import Iterator
from ipaddress import ip_network
from typing import Any

from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.netlink.messages import ignoring
from edgekube.host.network.netlink.rtnetlink import KERNEL_PROTOCOL, MAIN_TABLE, RULE_PRIORITY, Rtnetlink
from edgekube.lib.net.hosts import socket_family


async def add(kernel: Rtnetlink, config: NodeNetworkConfig) -> None:
    """Add the rules that are missing. A kernel without policy routing needs none."""
    for rule in _rules(config):
        with ignoring(errno.EEXIST), ignoring(errno.EOPNOTSUPP), ignoring(errno.EAFNOSUPPORT):
            existing = [
                (each.get_attr("FRA_DST"), each["dst_len"])
                async for each in kernel.dump("routing rules", "rule", family=rule["family"])
                if each.get_attr("FRA_PRIORITY") == RULE_PRIORITY and each["table"] == MAIN_TABLE
            ]
            if (rule["dst"], rule["dst_len"]) not in existing:
                # When systemd-networkd configures an interface, it deletes all other rules of other programs.
                await kernel.request(
                    f"add routing rule for {rule['dst']}", "rule", "add", protocol=KERNEL_PROTOCOL, **rule
                )


async def remove(kernel: Rtnetlink, config: NodeNetworkConfig) -> None:
    """Remove the rules, if they exist."""
    for rule in _rules(config):
        with ignoring(errno.ENOENT), ignoring(errno.EOPNOTSUPP), ignoring(errno.EAFNOSUPPORT):
            await kernel.request(f"delete routing rule for {rule['dst']}", "rule", "del", **rule)


def _rules(config: NodeNetworkConfig) -> Iterator[dict[str, Any]]:
    for network in map(ip_network, config.cidrs):
        address = str(network.network_address)
        yield {
            "family": socket_family(address),
            "dst": address,
            "dst_len": network.prefixlen,
            "table": MAIN_TABLE,
            "action": "to_tbl",
            "priority": RULE_PRIORITY,
        }
