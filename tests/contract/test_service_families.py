"""Tests IPv4 and IPv6 Service rules together in one network namespace, with real nftables.

Each address family has its own table, and both are written in one batch. An IPv4-only cluster has no IPv6
table.
"""

import re
import struct
import subprocess

import pytest

from edgekube.host.network.base import (
    ANY_IPV4,
    ANY_IPV6,
    Backend,
    ForwardingRule,
    Frontend,
    NetworkError,
    Transport,
)
from edgekube.host.network.netlink.messages import NetfilterSocket, attribute, text
from edgekube.host.network.nftables.service_layout import ClusterCidrs
from edgekube.host.network.nftables.service_rules import NftablesServiceRules

pytestmark = pytest.mark.root

TCP = Transport.TCP
UDP = Transport.UDP
IPV4_RULES = {
    Frontend("10.96.0.1", TCP, 80): ForwardingRule("a/web", (Backend("10.244.1.2", 8080, local=True),))
}
IPV6_RULES = {
    Frontend("fd96::1", TCP, 80): ForwardingRule("a/web", (Backend("fd00:1::2", 8080, local=True),)),
    Frontend(ANY_IPV6, TCP, 30080): ForwardingRule("a/web", (Backend("fd00:1::2", 8080, local=True),)),
}
IPV4_CIDRS = ClusterCidrs(service_cidr="10.96.0.0/16", cluster_cidr="10.244.0.0/16")
DUAL_STACK_CIDRS = ClusterCidrs(
    service_cidr="10.96.0.0/16",
    cluster_cidr="10.244.0.0/16",
    service_cidr6="fd96::/112",
    cluster_cidr6="fd00::/16",
)


@pytest.fixture
def rules(namespace):
    instances = [NftablesServiceRules(IPV4_CIDRS), NftablesServiceRules(DUAL_STACK_CIDRS)]
    yield instances
    for each in instances:
        each.close()


def nft_list(*arguments: str) -> str:
    command = ["nft", "list", *(arguments or ("ruleset",))]
    done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=20)
    return done.stdout


def nft(*arguments: str) -> None:
    subprocess.run(["nft", *arguments], check=True, timeout=20)


async def test_ipv4_only_cluster_creates_no_nftables_ip6_table(rules):
    await rules[0].replace(IPV4_RULES)
    await rules[0].change({Frontend(ANY_IPV4, TCP, 30080): ForwardingRule("a/web", ())}, [])
    assert "table ip6" not in nft_list()
    assert await rules[0].intact()


async def test_replacing_service_rules_with_ipv4_only_rules_removes_the_nftables_ip6_table(rules):
    await rules[1].replace(IPV4_RULES | IPV6_RULES)
    assert "table ip6 edgekube" in nft_list()
    await rules[0].replace(IPV4_RULES)
    assert "table ip6" not in nft_list()
    # An IPv6 Service address creates the table. A full rewrite without such an address removes it.
    await rules[0].change(IPV6_RULES, [])
    assert nft_list("map", "ip6", "edgekube", "services").count("goto service-fd96__1/tcp/80") == 1
    assert await rules[0].intact()
    await rules[0].change({}, list(IPV6_RULES))
    await rules[0].replace(IPV4_RULES)
    assert "table ip6" not in nft_list()


async def test_deleting_the_ipv4_or_ipv6_nftables_table_for_services_is_detected(rules):
    dual = rules[1]
    for family in ("ip", "ip6"):
        await dual.replace(IPV4_RULES | IPV6_RULES)
        nft("delete", "table", family, "edgekube")
        assert not await dual.intact()
        with pytest.raises(NetworkError, match="No such file"):
            await dual.change(
                {frontend: ForwardingRule("b/other", ()) for frontend in (*IPV4_RULES, *IPV6_RULES)}, []
            )
    await dual.replace(IPV4_RULES | IPV6_RULES)
    nft("flush", "chain", "ip6", "edgekube", "node-port-tcp/30080")
    assert not await dual.intact()


async def test_service_rule_change_for_both_ip_families_is_atomic(rules):
    dual = rules[1]
    await dual.replace(IPV4_RULES | IPV6_RULES)
    nft("delete", "element", "ip6", "edgekube", "services", "{ fd96::1 . tcp . 80 }")
    before = nft_list()
    with pytest.raises(NetworkError, match="elements of services"):
        await dual.change({Frontend("10.96.0.9", TCP, 80): ForwardingRule("b/new", ())}, list(IPV6_RULES))
    assert nft_list() == before


async def test_ipv4_service_rules_still_work_when_the_kernel_rejects_ipv6_rules(rules, caplog):
    """A table that another socket owns (NFT_TABLE_F_OWNER) simulates a kernel without IPv6."""
    dual = rules[1]
    with NetfilterSocket() as other:
        create_owned_table(other, "edgekube")
        await dual.replace(IPV4_RULES | IPV6_RULES)
        assert "goto service-10.96.0.1/tcp/80" in nft_list("table", "ip", "edgekube")
        assert caplog.text.count("cannot program the Service rules for IPv6") == 1
        assert await dual.intact()
        # Incremental changes also succeed. IPv6 is retried at the next full rewrite.
        await dual.change(
            {Frontend("fd96::2", TCP, 80): ForwardingRule("b/x", ())}, [Frontend("fd96::1", TCP, 80)]
        )
        await dual.replace(IPV4_RULES | IPV6_RULES)
        assert caplog.text.count("cannot program the Service rules for IPv6") == 1
    await dual.replace(IPV4_RULES | IPV6_RULES)
    assert "goto service-fd96__1/tcp/80" in nft_list("table", "ip6", "edgekube")


def create_owned_table(netlink: NetfilterSocket, name: str) -> None:
    """Create an ip6 table that the socket owns. The kernel deletes it when the socket closes."""
    subsystem = 10
    family = 10
    owner = 2
    begin = struct.pack("=IHHIIBBH", 20, 0x10, 1, 1, 0, 0, 0, struct.unpack("=H", b"\0\x0a")[0])
    body = bytes([family, 0, 0, 0]) + text(1, name) + attribute(2, struct.pack(">I", owner))
    add = struct.pack("=IHHII", 16 + len(body), subsystem << 8, 1 | 4 | 0x400, 2, 0) + body
    netlink.send(begin + add + begin[:4] + struct.pack("=H", 0x11) + begin[6:])
    list(netlink.receive())


async def test_pod_is_in_the_nftables_hairpin_set_only_while_it_is_a_service_backend(rules):
    dual = rules[1]
    await dual.replace(IPV4_RULES | IPV6_RULES)
    for family, address in (("ip", "10.244.1.2"), ("ip6", "fd00:1::2")):
        assert f"{address} . {address}" in nft_list("set", family, "edgekube", "hairpin")
    (port,) = (frontend for frontend in IPV6_RULES if frontend.is_node_port)
    await dual.change({}, [port])
    assert "fd00:1::2" in nft_list("set", "ip6", "edgekube", "hairpin")
    await dual.change({}, [Frontend("fd96::1", TCP, 80)])
    assert "fd00:1::2" not in nft_list("set", "ip6", "edgekube", "hairpin")
    assert await dual.intact()


async def test_nftables_map_names_stay_unique_across_many_service_changes(rules):
    """The kernel rejects duplicate names, so they must stay unique even after thousands of changes."""
    dual = rules[1]
    many = [Frontend(f"fd96::{n:x}", TCP, 80) for n in range(2, 40)]
    await dual.replace(IPV4_RULES | IPV6_RULES)
    for iteration in range(5):
        backends = tuple(Backend(f"fd00:1::{n + iteration}", 80) for n in (1, 2, 3))
        await dual.change(
            dict.fromkeys(many, ForwardingRule(f"a/{iteration}", backends, affinity_seconds=9)), []
        )
    assert len(re.findall(r"numgen inc mod 3", nft_list("table", "ip6", "edgekube"))) == len(many)
    assert await dual.intact()
