"""Tests the detection of other programs' firewall rules that block pod traffic.

The rules are loaded with nft(8) and read back from the kernel. Real packets confirm that the traffic is
blocked or allowed as reported.
"""

import socket
import struct
import subprocess
from contextlib import closing

import pytest

from edgekube.agent.app.health import find_full_conntrack
from edgekube.agent.network.routing.blocking_chains import (
    find_blocking_chains,
    sample_lan_packets,
    sample_packets,
)
from edgekube.host.network.base import ForwardingRule, Frontend
from edgekube.host.network.firewall.linux import LinuxFirewall
from edgekube.host.network.foreign_rules import Field, Hook, Match, Rule, Verdict
from edgekube.host.network.nftables.conntrack import SYSCTLS
from edgekube.host.network.nftables.foreign import _match
from edgekube.host.network.nftables.service_layout import ClusterCidrs
from edgekube.host.network.nftables.service_rules import NftablesServiceRules
from tests.support.network.firewall import FirewallUnderTest, paste
from tests.support.network.node_namespace import TCP, names

pytestmark = pytest.mark.root

DOCKER = """
table ip filter {
  chain DOCKER-USER { counter return; }
  chain DOCKER-CT { oifname "docker0" ct state established,related counter accept; }
  chain DOCKER-FORWARD {
    counter jump DOCKER-CT
    iifname "docker0" counter accept
    oifname "docker0" ip daddr 172.17.0.2 tcp dport 80 accept
  }
  chain FORWARD {
    type filter hook forward priority filter; policy drop;
    counter jump DOCKER-USER
    counter jump DOCKER-FORWARD
  }
}
"""
FIREWALLD = """
table inet firewalld {
  chain filter_FWD_public { iifname "dummy7" accept; }
  chain filter_FORWARD {
    type filter hook forward priority filter + 10; policy accept;
    ct state { established, related } accept
    ct status dnat accept
    iifname "lo" accept
    ct state invalid drop
    ip6 daddr { ::/96, fc00::/64 } log prefix "x" reject with icmpv6 addr-unreachable
    jump filter_FWD_public
    reject with icmpx admin-prohibited
  }
  chain filter_INPUT {
    type filter hook input priority filter + 10; policy accept;
    ct state vmap { established : accept, related : accept, invalid : drop }
    iifname { "lo", "eth7" } accept
    meta l4proto { icmp, ipv6-icmp } accept
    tcp dport { 22, 8080 } accept
    reject
  }
}
"""
PERMISSIVE = """
table inet mine {
  set known { type ipv4_addr; flags interval; elements = { 10.244.0.0/16 } }
  chain forward {
    type filter hook forward priority 0; policy drop;
    ip saddr @known accept
    oifname "ek*" accept
  }
  chain input { type filter hook input priority 0; policy drop; iifname "ek*" udp dport 253 accept; }
  chain other { type nat hook postrouting priority 0; policy accept; masquerade; }
}
"""
OWN_FIREWALL = """
table inet mine {{
  set large {{ type ipv4_addr; elements = {{ {large} }} }}
  chain forward {{
    type filter hook forward priority 0; policy drop;
    ct state established,related accept
    {condition} accept
  }}
}}
"""
LARGE_SET = ", ".join(f"192.0.2.{number}" for number in range(100))
OTHER_TRAFFIC = (
    "iif lo",
    "oif lo",
    "iif { lo, 999 }",
    "ip saddr 192.168.1.0/24",
    "ip daddr 172.16.0.0/12",
    "ip6 saddr fd00::/8",
    "ip saddr != 10.0.0.0/8",
    "ip saddr { 10.243.0.0/16, 10.245.0.0/16, 255.0.0.0/8 }",
    "ip saddr != { 10.244.0.0/16, 192.168.0.0/16 }",
    "ip saddr 192.168.1.10-192.168.1.20",
    "tcp dport 60000-61000",
    "tcp dport != 1024-65535",
    "tcp dport { 22, 6000-6010 }",
    "tcp dport < 1024",
    "tcp dport > 65000",
    "tcp sport 20",
    "tcp sport 20 tcp dport 21",
    "meta pkttype { broadcast, multicast }",
)
"""Conditions of common firewalls that no packet between pods meets."""
POD_TRAFFIC = (
    "iif != lo",
    "ip saddr 10.244.0.0/16",
    "ip saddr { 10.244.1.0/24, 192.168.0.0/16 }",
    "ip saddr { 1.1.1.1, 10.0.0.0-255.255.255.255 }",
    "ip saddr != { 172.16.0.0/12, 192.168.0.0/16 }",
    "ip saddr 10.244.1.2-10.244.1.3",
    "tcp dport 1024-65535",
    "tcp dport >= 1024",
    "tcp sport > 1023",
    "meta pkttype host",
)
UNREADABLE = (
    "ip saddr @large",
    "ip saddr . tcp dport { 192.0.2.1 . 22 }",
    "ct mark 7",
    "ip saddr 10.244.0.0/16 fib daddr type local",
)
"""Conditions that no packet between pods meets, and that the agent cannot evaluate."""
WEB = Frontend("10.96.7.1", TCP, 80)
CIDRS = ClusterCidrs(service_cidr="10.96.0.0/16", cluster_cidr="10.244.0.0/16")
IPV4_PACKETS = sample_packets("10.244.1.2", "10.96.0.10")
IPV6_PACKETS = sample_packets("fd00:10:244:1::2", "fd96::a")


def load(rules: str) -> None:
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True, timeout=20)


async def blocking_chains(*packets):
    """Map each (table, chain) that blocks some of the packets to the traffic that it drops."""
    return {
        (each.chain.table, each.chain.name): each.dropped
        for each in find_blocking_chains(await LinuxFirewall().chains(), packets)
    }


async def test_firewall_scan_finds_no_chains_when_no_other_program_has_rules(node):
    assert list(await LinuxFirewall().chains()) == []


async def test_docker_forward_drop_policy_is_detected_as_blocking_pod_traffic(node):
    load(DOCKER)
    blocked = await blocking_chains(*IPV4_PACKETS)
    assert set(blocked) == {("filter", "FORWARD")}
    assert len(blocked["filter", "FORWARD"]) == 3
    assert await blocking_chains(*IPV6_PACKETS) == {}
    # Real packets agree. The node reaches its pods, but pods cannot reach each other.
    target = Frontend(node.pods[1].address, TCP, 8080)
    assert names(node.ask(target)) == {"pod-1": 1}
    with pytest.raises(TimeoutError):
        node.ask(target, pod=0, timeout=0.5)
    before = node.nft("list", "ruleset")
    assert await blocking_chains(*IPV4_PACKETS) == blocked
    assert node.nft("list", "ruleset") == before
    # Rules that accept the pods' interfaces end the problem.
    node.nft("insert", "rule", "ip", "filter", "DOCKER-USER", "oifname", "ek*", "accept")
    node.nft("insert", "rule", "ip", "filter", "DOCKER-USER", "iifname", "ek*", "accept")
    assert await blocking_chains(*IPV4_PACKETS) == {}
    assert names(node.ask(target, pod=0)) == {"pod-1": 1}


async def test_firewalld_reject_rules_are_detected_as_blocking_pod_and_dns_traffic(node):
    load(FIREWALLD)
    for packets in (IPV4_PACKETS, IPV6_PACKETS):
        blocked = await blocking_chains(*packets)
        assert len(blocked["firewalld", "filter_FORWARD"]) == 3
        assert blocked["firewalld", "filter_INPUT"] == ("DNS queries from pods",)
    with pytest.raises((TimeoutError, OSError)):
        node.ask(Frontend(node.pods[1].address, TCP, 8080), pod=0, timeout=0.5)


async def test_firewall_rules_of_other_programs_are_not_reported_if_they_accept_pod_traffic(node):
    load(PERMISSIVE)
    assert await blocking_chains(*IPV4_PACKETS) == {}
    assert set(await blocking_chains(*IPV6_PACKETS)) == {("mine", "forward")}
    assert names(node.ask(Frontend(node.pods[1].address, TCP, 8080), pod=0)) == {"pod-1": 1}


async def test_firewalld_chains_are_parsed_into_hooks_matches_and_verdicts(node):
    load(FIREWALLD)
    chains = {chain.name: chain for chain in await LinuxFirewall().chains()}
    forward = chains["filter_FORWARD"]
    input_chain = chains["filter_INPUT"]
    assert (forward.family, forward.hook, forward.drops) == ("inet", Hook.FORWARD, False)
    # A rule with a set is expanded into one rule for each element.
    states = {Rule((Match(Field.STATE, struct.pack("=I", bit)),), Verdict.ACCEPT) for bit in (2, 4)}
    rules = [rule._replace(handle=0) for rule in (*input_chain.rules, *forward.rules)]
    assert {rule._replace(handle=0) for rule in forward.rules[:2]} == states
    assert rules[-1] == Rule((), Verdict.DROP)
    assert chains["filter_FWD_public"].hook is Hook.NONE
    assert Rule((Match(Field.STATE, struct.pack("=I", 1)),), Verdict.DROP) in rules
    ports = {test.value for rule in input_chain.rules for test in rule.matches if test.field is Field.PORT}
    assert ports == {struct.pack(">H", 22), struct.pack(">H", 8080)}


def test_iptables_conntrack_state_matches_are_parsed():
    info = bytearray(164)
    struct.pack_into("=HHHH", info, 146, 1, 0, 2 | 4, 0)
    matches = _match({1: b"conntrack\0", 3: bytes(info)})
    assert matches == [[Match(Field.STATE, bytes(4), struct.pack("=I", 6), equal=False)]]
    struct.pack_into("=HHHH", info, 146, 1, 1, 2 | 4, 0)
    assert _match({1: b"conntrack\0", 3: bytes(info)})[0][0].equal
    assert _match({1: b"addrtype\0"}) == [[Match()]]
    assert _match({1: b"comment\0"}) == []


async def test_pods_reach_each_other_despite_dockers_drop_policy_until_the_node_is_cleaned_up(node):
    load(DOCKER)
    before = node.nft("-s", "list", "table", "ip", "filter")
    target = Frontend(node.pods[1].address, TCP, 8080)
    firewall = FirewallUnderTest()
    for _ in range(2):
        assert await firewall.check() == ()
    assert names(node.ask(target, pod=0)) == {"pod-1": 1}
    assert node.nft("list", "table", "ip", "filter").count('comment "edgekube"') == 1
    # A reload of the firewall can remove both the rule and edgekube's table.
    load("flush ruleset" + DOCKER)
    await firewall.check()
    assert names(node.ask(target, pod=0)) == {"pod-1": 1}
    await LinuxFirewall().clear()
    assert node.nft("-s", "list", "ruleset") == before


async def test_firewall_that_is_not_iptables_is_reported_until_the_suggested_command_is_run(node):
    load(FIREWALLD.replace("firewalld", "mine"))
    before = node.nft("list", "table", "inet", "mine")
    firewall = FirewallUnderTest()
    (problem,) = await firewall.check()
    assert problem.reason == "FirewallBlocksPods"
    assert "chain filter_FORWARD of table inet mine drops traffic from pods" in problem.message
    assert node.nft("list", "table", "inet", "mine") == before
    paste(problem.command)
    assert await firewall.check() == ()
    assert names(node.ask(Frontend(node.pods[1].address, TCP, 8080), pod=0)) == {"pod-1": 1}


async def test_rule_for_other_traffic_never_hides_a_chain_that_drops_pod_traffic(node):
    target = Frontend(node.pods[1].address, TCP, 8080)
    firewall = FirewallUnderTest()
    expected = {
        **dict.fromkeys(OTHER_TRAFFIC, "FirewallBlocksPods"),
        **dict.fromkeys(POD_TRAFFIC, ""),
        **dict.fromkeys(UNREADABLE, "FirewallMayBlockPods"),
    }
    found = {}
    for condition, reason in expected.items():
        load("flush ruleset" + OWN_FIREWALL.format(large=LARGE_SET, condition=condition))
        problems = await firewall.check()
        found[condition] = "".join(each.reason for each in problems)
        if reason:
            with pytest.raises(TimeoutError):
                node.ask(target, pod=0, timeout=0.05)
        else:
            assert names(node.ask(target, pod=0)) == {"pod-1": 1}, condition
    assert found == expected

    paste(problems[0].command)
    assert await firewall.check() == ()
    assert names(node.ask(target, pod=0)) == {"pod-1": 1}


async def test_chain_that_trusts_only_pods_is_reported_for_each_other_kind_of_traffic(node):
    chain = "chain {0} {{ type filter hook {0} priority 0; policy drop; ip saddr 10.244.0.0/16 accept; }}\n"
    load(f"table inet mine {{\n{''.join(map(chain.format, ('forward', 'input', 'output')))}}}")
    assert await blocking_chains(*IPV4_PACKETS) == {}
    packets = sample_lan_packets("10.244.1.2", "192.0.2.1", lan="eth0", peer="192.0.2.2", ingress_ports=(80,))
    assert await blocking_chains(*packets) == {
        ("mine", "forward"): ("traffic to NodePorts", "traffic from other nodes to pods"),
        ("mine", "input"): ("TCP port 80 of the ingress",),
        ("mine", "output"): ("traffic to the pods of other nodes",),
    }
    # A node connects to its own pods from their gateway's address.
    target = Frontend(node.pods[1].address, TCP, 8080)
    assert names(node.ask(target)) == {"pod-1": 1}
    node.nft("flush", "chain", "inet", "mine", "output")
    assert await blocking_chains(*IPV4_PACKETS) == {
        ("mine", "output"): ("traffic from this node to its pods",)
    }
    with pytest.raises((TimeoutError, PermissionError)):
        node.ask(target, timeout=0.05)


@pytest.mark.parametrize(
    "body",
    [
        "flags dormant; chain forward { type filter hook forward priority 0; policy drop; }",
        "chain forward { type filter hook forward priority 0; limit rate 100/second return; drop; }",
        "chain forward { type filter hook forward priority 0; limit rate over 100/second drop; }",
    ],
)
async def test_firewall_that_drops_no_ordinary_traffic_is_no_problem(node, body):
    load(f"table inet mine {{ {body}\n}}")
    assert await FirewallUnderTest().check() == ()
    assert names(node.ask(Frontend(node.pods[1].address, TCP, 8080), pod=0)) == {"pod-1": 1}


async def test_rule_with_several_sets_is_not_expanded_into_all_combinations(node):
    addresses = ", ".join(f"192.0.2.{number}" for number in range(0, 120, 2))
    condition = f"ip saddr {{ {addresses} }} ip daddr {{ {addresses} }}"
    load(OWN_FIREWALL.format(large="192.0.2.1", condition=condition))
    (chain,) = await LinuxFirewall().chains()
    assert len(chain.rules) < 100
    assert set(await blocking_chains(*IPV4_PACKETS)) == {("mine", "forward")}


async def test_conntrack_timeout_for_half_closed_connections_is_one_hour(node):
    await node.rules.replace({WEB: ForwardingRule("a/web", node.backends(0))})
    setting = SYSCTLS / "nf_conntrack_tcp_timeout_close_wait"
    assert setting.read_text() == "3600\n"
    setting.write_text("60")
    assert await node.rules.intact()
    assert setting.read_text() == "3600\n"


async def test_full_conntrack_table_is_reported_once_with_the_entry_count_and_limit(node, tmp_path):
    """The kernel counts entries per namespace but has one global limit, so the test fakes a low one."""
    await node.rules.replace({WEB: ForwardingRule("a/web", node.backends(0))})
    before = (await node.rules.conntrack_usage()).entries
    with closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sock:
        for port in range(20000, 20050):
            sock.sendto(b"x", (node.pods[0].address, port))
    entries, limit = await node.rules.conntrack_usage()
    assert before + 40 <= entries < limit
    (tmp_path / "nf_conntrack_count").symlink_to(SYSCTLS / "nf_conntrack_count")
    (tmp_path / "nf_conntrack_max").write_text(f"{entries}\n")
    rules = NftablesServiceRules(CIDRS, settings=tmp_path)
    try:
        (problem,) = await find_full_conntrack(rules)
        (tmp_path / "nf_conntrack_max").unlink()
        assert await find_full_conntrack(rules) == []
    finally:
        rules.close()
    assert f"all {entries} entries" in problem.message
