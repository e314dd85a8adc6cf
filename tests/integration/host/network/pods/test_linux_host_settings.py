"""Tests with real packets that a host's sysctls, routes and routing rules never break pods silently.

The node has a peer on its LAN, which it reaches with direct routes or with VXLAN.
"""

import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from edgekube.host.network import netns
from edgekube.host.network.base import Backend, ForwardingRule, Frontend, NetworkError, Peer
from edgekube.host.network.netlink.rtnetlink import Rtnetlink
from edgekube.host.network.nftables.service_layout import ClusterCidrs
from edgekube.host.network.nftables.service_rules import NftablesServiceRules
from edgekube.host.network.peer_routes import RoutingMode
from edgekube.host.network.pods import linux
from edgekube.host.network.wireguard.trap import PacketTrap
from edgekube.lib.problems import Problems
from tests.support.network.interfaces import has_changed, skip_duplicate_address_detection, wait_for_carrier
from tests.support.network.node_namespace import DUAL, IPV4, IPV6, TCP, UDP, Servers, ask

pytestmark = pytest.mark.root

NODE = Peer("10.50.0.1", DUAL.pod_cidr, IPV6.at("10.50.0.1"), DUAL.pod_cidr6)
PEER = Peer("10.50.0.2", "10.244.2.0/28", IPV6.at("10.50.0.2"), "fd00:10:244:2::/64")
PORTS = {IPV4: 30084, IPV6: 30086}
IRRELEVANT = {
    "ipv4/conf/*": """
        arp_ignore=1 arp_ignore=2 arp_filter=1 arp_announce=1 arp_announce=2 arp_accept=1 arp_notify=1
        drop_gratuitous_arp=1 proxy_arp=1 proxy_arp_pvlan=1 rp_filter=0 rp_filter=1 rp_filter=2
        src_valid_mark=1 route_localnet=1 accept_local=1 accept_redirects=0 secure_redirects=0
        send_redirects=1 shared_media=0 accept_source_route=0 promote_secondaries=1 disable_policy=1
        ignore_routes_with_linkdown=1 drop_unicast_in_l2_multicast=1
    """,
    "ipv4/conf/ek*": "arp_ignore=8",
    "ipv4": """
        ip_local_port_range=30000,30200 ip_nonlocal_bind=1 ip_no_pmtu_disc=1 ip_forward_use_pmtu=1
        icmp_echo_ignore_all=1 fwmark_reflect=1 tcp_fwmark_accept=1 tcp_syncookies=2 tcp_timestamps=0
        tcp_sack=0 tcp_rfc1337=1
    """,
    "ipv6/conf/*": """
        accept_ra=0 accept_ra=2 autoconf=0 accept_redirects=0 use_tempaddr=2 max_addresses=1 proxy_ndp=1
        router_solicitations=0 dad_transmits=0 drop_unsolicited_na=1 addr_gen_mode=1 addr_gen_mode=3
        ignore_routes_with_linkdown=1 drop_unicast_in_l2_multicast=1 use_oif_addrs_only=1
    """,
    "ipv4/conf/default": "forwarding=0",
    "ipv6/conf/default": "forwarding=0 disable_ipv6=1",
    "ipv6/conf/lan0": "forwarding=0",
    "ipv6": "bindv6only=1",
    "netfilter": "nf_conntrack_tcp_loose=0",
}
"""The sysctls that need no repair, by directory. A comma in a value stands for a space."""
RESTORED = (
    "ipv4/ip_forward=0",
    "ipv4/conf/lan0/forwarding=0",
    "ipv4/conf/ek*/forwarding=0",
    "ipv6/conf/all/forwarding=0",
    "ipv6/conf/ek*/disable_ipv6=1",
)
HARMLESS_ROUTING = (
    "route add blackhole 10.0.0.0/8",
    "route add blackhole 10.244.0.0/16",
    "route add blackhole 10.244.2.0/28 metric 500",
    "route add unreachable fd00::/8",
    "rule add priority 100 to 10.244.0.0/16 prohibit",
    "rule add dport 30084 table 7; route add 192.0.2.0/24 dev vpn0 table 7",
    "rule add to 192.0.2.0/24 ipproto tcp prohibit",
    "rule add ipproto 47 prohibit",
    "rule add fwmark 7 table main",
    # These are the rules of Tailscale with an exit node.
    (
        "rule add priority 5210 fwmark 0x80000/0xff0000 table main;"
        "rule add priority 5230 fwmark 0x80000/0xff0000 table default;"
        "rule add priority 5250 fwmark 0x80000/0xff0000 unreachable;"
        "rule add priority 5270 table 52; route add default dev vpn0 table 52;"
        "route add throw 10.50.0.0/24 table 52"
    ),
    "rule add priority 50 table 7; route add blackhole 192.0.2.0/24 table 7",
    "rule add from 10.50.0.0/24 table 7; route add 10.50.0.0/24 dev lan0 table 7",
    "rule add from 10.50.0.1 table main",
    "rule add iif vpn0 prohibit",
    # wg-quick gives its rules no priority, so the kernel puts them before edgekube's.
    (
        "rule add not fwmark 51820 table 7; rule add table main suppress_prefixlength 0;"
        "route add default dev vpn0 table 7"
    ),
)
HARMFUL_ROUTING = {
    "route add blackhole 10.244.2.0/29": "route to 10.244.2.0/29",
    "route add 10.244.2.2 dev vpn0": "route to 10.244.2.2/32",
    "route add unreachable 10.96.7.0/24": "route to 10.96.7.0/24",
    "route add blackhole fd00:10:244:2::/64 metric 1": "route to fd00:10:244:2::/64",
    "rule add priority 50 to 10.244.1.3 prohibit": "priority 50",
    "rule add priority 50 from 10.244.1.0/24 blackhole": "priority 50",
    "rule add priority 50 from 10.244.1.3 blackhole": "priority 50",
    "rule add priority 50 from 10.244.2.0/24 blackhole": "priority 50",
    "rule add from 10.50.0.0/24 table 7; route add default dev lan0 table 7": "priority 89",
    "rule add from 10.50.0.1 table 7; route add default dev lan0 table 7": "priority 89",
    "rule add priority 50 from 10.50.0.2 prohibit": "priority 50",
    "rule add priority 50 iif lan0 prohibit": "priority 50",
    "-6 rule add priority 50 iif lan0 prohibit": "priority 50",
    "-6 rule add priority 50 to fd00::/16 prohibit": "priority 50",
    "rule add table 7; route add default dev vpn0 table 7": "priority 89",
    "rule add dport 30084 table 7; route add default dev vpn0 table 7": "priority 89",
    "rule add sport 30000-30100 prohibit": "priority 89",
    "rule add ipproto tcp prohibit": "priority 89",
    "rule add not ipproto udp prohibit": "priority 89",
    "rule add not to 10.50.0.0/24 prohibit": "priority 89",
    "rule add iif lan0 ipproto tcp dport 30084 prohibit": "priority 89",
    "-6 rule add ipproto tcp dport 30086 prohibit": "priority 89",
}
"""Commands that cut off pods, each with the words that identify it in the problem."""


def ip(commands: str) -> None:
    for command in commands.split(";"):
        subprocess.run(["ip", *command.split()], check=True, timeout=20)


def write(setting: str) -> dict[Path, str]:
    """Set all sysctls that match a pattern, and return their previous values."""
    pattern, value = setting.split("=")
    previous = {file: file.read_text() for file in sorted(Path("/proc/sys/net").glob(pattern))}
    for file in previous:
        file.write_text(value.replace(",", " "))
    return previous


@contextmanager
def applied(setting: str) -> Iterator[None]:
    previous = write(setting)
    assert previous, setting
    yield
    for file, value in previous.items():
        if file.exists():
            file.write_text(value)


@dataclass
class Lan:
    network: linux.LinuxPodNetwork
    problems: Problems
    namespaces: dict[str, Path]

    async def repair(self) -> None:
        await self.network.set_peers({"peer": PEER}, own=NODE.address)

    def broken_path(self, *, timeout: float = 5) -> str:
        """Return the first path on which a connection fails with empty neighbor caches, or ""."""
        for name in ("node", "web", "client"):
            netns.run_inside(self.namespaces[name], partial(ip, "neighbor flush all"))
        paths = {
            "client": ("10.244.1.2", "10.244.2.2", "10.96.7.1", "10.96.0.10", "10.96.7.2", PEER.address),
            "web": ("10.96.7.1",),
            "node": ("10.244.1.2", "10.244.2.2", "10.96.7.1"),
            "remote": ("10.244.1.2",),
            "peer": (NODE.address,),
        }
        for family, port in PORTS.items():
            for name, addresses in paths.items():
                for address in map(family.at, addresses):
                    connect = partial(ask, (address, port), TCP, timeout=timeout)
                    try:
                        netns.run_inside(self.namespaces[name], connect)
                    except OSError:
                        return f"{name} to {address}"
        return ""


@pytest.fixture
async def lan(request, namespace, tmp_path, monkeypatch) -> AsyncIterator[Lan]:
    problems = Problems()
    monkeypatch.setattr(linux, "current_problems", lambda: problems)
    other = Path(f"{namespace}-peer")
    netns.create(other)
    ip(f"link add lan0 type veth peer name lan0 netns {other.name}")
    ip("link add vpn0 up type veth peer name vpn1; link set vpn1 up")
    namespaces = {"node": namespace, "peer": other}
    mode = getattr(request, "param", RoutingMode.AUTO)
    with ExitStack() as stack:
        for path, own, peer, pods in ((other, PEER, NODE, "remote"), (namespace, NODE, PEER, "web client")):
            netns.enter(path)
            skip_duplicate_address_detection(path, "lan0")
            ip(f"address add {own.address}/24 dev lan0; address add {own.address6}/120 dev lan0 nodad")
            ip("link set lan0 up")
            config = replace(DUAL, pod_cidr=own.pod_cidr, pod_cidr6=own.pod_cidr6, mode=mode)
            (tmp_path / path.name).mkdir()
            network = linux.LinuxPodNetwork(config, tmp_path / path.name, prefix=f"{path.name}-")
            await stack.enter_context(closing(network)).prepare()
            await network.set_peers({"peer": peer}, own=own.address)
            for name in pods.split():
                namespaces[name] = Path((await network.attach(name, name, sysctls={})).netns)
        wait_for_carrier(namespace, "lan0")
        services = {}
        for family, port in PORTS.items():
            servers = Servers(family)
            stack.callback(servers.stop)
            for name in ("web", "remote", "peer"):
                servers.start(namespaces[name], name, port=port)
            servers.start(namespace, "dns", address="10.96.0.10", port=port + 1)
            rule = ForwardingRule("web", (Backend(family.at("10.244.1.2"), port, local=True),))
            services[Frontend(family.at("10.96.7.1"), TCP, port)] = rule
            services[Frontend(family.at("0.0.0.0"), TCP, port)] = replace(rule, masquerade=True)
            dns = ForwardingRule("dns", (Backend(family.at("10.96.0.10"), port + 1, local=True),))
            services[Frontend(family.at("10.96.0.10"), TCP, port)] = dns
            servers.start(namespace, "host", address=NODE.address, port=port + 1)
            host = ForwardingRule("host", (Backend(family.at(NODE.address), port + 1, local=True),))
            services[Frontend(family.at("10.96.7.2"), TCP, port)] = host
        cidrs = ClusterCidrs(
            service_cidr=DUAL.service_cidr,
            cluster_cidr=DUAL.cluster_cidr,
            service_cidr6=DUAL.service_cidr6,
            cluster_cidr6=DUAL.cluster_cidr6,
        )
        await stack.enter_context(closing(NftablesServiceRules(cidrs))).replace(services)
        created = Lan(network, problems, namespaces)
        assert not created.broken_path()
        yield created


both_modes = pytest.mark.parametrize("lan", [RoutingMode.ROUTES, RoutingMode.VXLAN], indirect=True)


@both_modes
async def test_running_and_new_pods_do_not_depend_on_the_sysctls_of_the_host(lan):
    broken = {}
    for setting in (f"{folder}/{each}" for folder, text in IRRELEVANT.items() for each in text.split()):
        with applied(setting):
            await lan.network.detach("client")
            await lan.network.reserve("client")
            if "/conf/" in setting:
                # On a real node, a new namespace can inherit these settings from the initial namespace.
                netns.run_inside(lan.namespaces["client"], partial(write, setting))
            pod = await lan.network.attach("client", "client", sysctls={})
            # The first packet must arrive from outside, before the node has learned the pod's MAC address.
            for address in pod.addresses:
                try:
                    netns.run_inside(lan.namespaces["remote"], partial(ask, (address, 9), TCP))
                except ConnectionRefusedError:
                    continue
                except OSError:
                    broken[setting] = f"remote to {address}"
            if path := lan.broken_path():
                broken[setting] = path
    assert not broken, str(broken)


@both_modes
async def test_sysctls_that_pods_need_are_restored_at_once(lan):
    for setting in RESTORED:
        await has_changed(lan.network)
        write(setting)
        assert await has_changed(lan.network), setting
        assert lan.broken_path(timeout=0.1), setting
        await lan.repair()
        assert not lan.broken_path(), setting
        assert not lan.problems.current


async def test_repaired_interface_does_not_depend_on_arp_ignore(lan):
    write("ipv4/conf/all/arp_ignore=2")
    for damage in ("set {} down", "set {} address 02:00:00:00:00:07", "del {}"):
        ip(f"link {damage.format('ek0af40102')}")
        await lan.repair()
        assert not lan.broken_path(), damage


@both_modes
async def test_vpn_pod_with_strict_rp_filter_stays_reachable(lan):
    def start_vpn() -> None:
        ip("link add tun0 up type veth peer name tun1; link set tun1 up; route replace default dev tun0")
        ip(f"route add {DUAL.cluster_cidr} via 10.244.1.1; route add {DUAL.service_cidr} via 10.244.1.1")
        write("ipv4/conf/all/rp_filter=1")

    def check_clients() -> None:
        ip("neighbor flush all")
        for name in ("client", "remote"):
            reply = netns.run_inside(lan.namespaces[name], partial(ask, ("10.244.1.2", PORTS[IPV4]), TCP))
            assert reply.startswith("web"), name

    netns.run_inside(lan.namespaces["web"], start_vpn)
    check_clients()
    ip("link set ek0af40102 down")
    await lan.repair()
    check_clients()
    netns.run_inside(lan.namespaces["web"], partial(ip, "link set eth0 address 02:00:00:00:00:07"))
    await lan.repair()
    check_clients()


async def test_pod_that_changes_its_mac_address_is_repaired_at_once(lan):
    async def is_noticed(commands: str) -> bool:
        await has_changed(lan.network)
        netns.run_inside(lan.namespaces["web"], partial(ip, commands))
        return await has_changed(lan.network)

    write("ipv4/conf/all/arp_ignore=2")
    for mac in ("02:00:00:00:00:07", "02:00:00:00:00:08"):
        assert await is_noticed(f"link set eth0 address {mac}")
        assert lan.broken_path(timeout=0.1)
        await lan.repair()
        assert not lan.broken_path()
    assert not await is_noticed("link set eth0 promisc on; link add tun0 up type veth peer name tun1")


async def test_notifications_from_pods_are_read_a_few_at_a_time(lan, monkeypatch):
    await has_changed(lan.network)
    monkeypatch.setattr("edgekube.host.network.netlink.interface_changes._MAX_PEER_READS", 1)
    noise = "link set eth0 promisc on; link set eth0 promisc off; " * 5
    netns.run_inside(lan.namespaces["web"], partial(ip, noise + "link set eth0 address 02:00:00:00:00:07"))
    assert not await has_changed(lan.network)
    await lan.network.changed()


async def test_wrong_entry_of_a_pod_for_its_gateway_is_corrected(lan):
    wrong = "neighbor replace 10.244.1.1 lladdr 02:00:00:00:00:07 dev eth0 nud permanent"
    netns.run_inside(lan.namespaces["web"], partial(ip, wrong))
    assert lan.broken_path(timeout=0.1)
    await lan.repair()
    assert not lan.broken_path()


async def test_failed_repair_of_a_neighbor_entry_is_reported_for_each_pod(lan, monkeypatch):
    for name in ("web", "client"):
        netns.run_inside(lan.namespaces[name], partial(ip, "neighbor flush all nud permanent"))
    with monkeypatch.context() as patch:
        patch.setattr(Rtnetlink, "put_neighbor", AsyncMock(side_effect=NetworkError("no buffer space")))
        with pytest.raises(NetworkError, match=r"no buffer space.*no buffer space"):
            await lan.repair()
    await lan.repair()
    assert not lan.broken_path()


async def test_udp_server_on_the_node_replies_to_a_pod_from_the_node_address(lan):
    with (
        socket.socket(type=socket.SOCK_DGRAM) as server,
        netns.run_inside(lan.namespaces["client"], partial(socket.socket, type=socket.SOCK_DGRAM)) as client,
    ):
        server.bind(("", 8125))
        for each in (server, client):
            each.settimeout(5)
        client.sendto(b"?", (NODE.address, 8125))
        server.sendto(*server.recvfrom(1))
        assert client.recvfrom(1) == (b"?", (NODE.address, 8125))


async def test_forwarding_on_another_interface_stays_disabled_and_is_reported(lan):
    ip("link add eth0.7 up type bridge; address add 192.0.2.1/24 dev eth0.7")
    with applied("ipv4/conf/eth0.7/forwarding=0"):
        await lan.repair()
        await lan.repair()
        (problem,) = lan.problems.current
        assert problem.reason == "ForwardingDisabled"
        assert problem.values == {"key": "net.ipv4.conf.eth0/7.forwarding"}
        await has_changed(lan.network)
    assert await has_changed(lan.network)
    await lan.repair()
    assert not lan.problems.current


async def test_route_localnet_does_not_open_the_loopback_addresses_of_the_node_to_pods(lan):
    client = lan.namespaces["client"]
    write("ipv4/conf/all/route_localnet=1")
    netns.run_inside(client, partial(write, "ipv4/conf/all/route_localnet=1"))
    netns.run_inside(client, partial(ip, "address flush dev lo"))
    servers = Servers()
    servers.start(lan.namespaces["node"], "private", address="127.0.0.1")
    connect = partial(ask, ("127.0.0.1", 8080), UDP)
    try:
        with pytest.raises(TimeoutError):
            netns.run_inside(client, partial(connect, timeout=0.2))
        subprocess.run(["nft", "flush", "chain", "ip", "edgekube-pods", "forged"], check=True, timeout=20)
        assert netns.run_inside(client, connect).startswith("private")
    finally:
        servers.stop()


@both_modes
async def test_routes_and_rules_of_other_programs_are_reported_only_if_they_cut_off_pods(lan):
    for commands in HARMLESS_ROUTING:
        ip(commands)
        await lan.repair()
        assert not lan.broken_path(), commands
        assert not lan.problems.current, commands
        ip(commands.replace(" add ", " del "))
    for commands, words in HARMFUL_ROUTING.items():
        for command in commands.split(";"):
            await has_changed(lan.network)
            ip(command)
            assert await has_changed(lan.network), command
        await lan.repair()
        assert lan.broken_path(timeout=0.1), commands
        reported = [(each.reason, words in each.message) for each in lan.problems.current]
        assert reported == [("PodRouteOverridden", True)], commands
        await has_changed(lan.network)
        ip(commands.replace(" add ", " del "))
        assert await has_changed(lan.network), commands
        await lan.repair()
        assert not lan.problems.current, commands
    assert not lan.broken_path()


async def test_rules_for_other_protocols_than_tcp_are_reported(lan):
    for rule in (
        "rule {} ipproto udp dport 53",
        "rule {} not ipproto tcp",
        "rule {} ipproto 1",
        "-6 rule {} ipproto 58",
    ):
        for command, expected in (("add", ["PodRouteOverridden"]), ("del", [])):
            ip(f"{rule.format(command)} prohibit")
            await lan.repair()
            assert [each.reason for each in lan.problems.current] == expected, rule


async def test_rule_that_diverts_marked_packets_is_reported_until_it_has_a_later_priority(lan):
    marking = (
        "table ip owner { chain marks { type filter hook prerouting priority -150; meta mark set 7; }; }"
    )
    subprocess.run(["nft", marking], check=True, timeout=20)
    ip("rule add fwmark 7 table 7; route add 10.244.0.0/16 dev vpn0 table 7")
    await lan.repair()
    assert lan.broken_path(timeout=0.1)
    (problem,) = lan.problems.current
    assert problem.reason == "MarkedPacketsDiverted"
    assert "mark 0x7" in problem.message
    ip("rule del priority 89; rule add priority 91 fwmark 7 table 7")
    await lan.repair()
    assert not lan.broken_path()
    assert not lan.problems.current


async def test_route_that_hides_the_packet_trap_is_reported_only_if_a_node_needs_the_tunnel(lan):
    async def reasons(*remote: str) -> list[str]:
        await lan.network.set_peers({"peer": PEER}, own=NODE.address, remote=remote)
        return [each.reason for each in lan.problems.current]

    with closing(PacketTrap(lambda _destination, _packet: None)) as trap, closing(Rtnetlink()) as kernel:
        await trap.ensure(kernel, DUAL, cidrs=[DUAL.cluster_cidr])
        ip("route add blackhole 10.244.0.0/16 metric 9000")
        assert await reasons("10.244.3.0/24") == []
        ip("route add blackhole 10.244.0.0/16")
        assert await reasons() == []
        assert await reasons("10.244.3.0/24") == ["PodRouteOverridden"]
