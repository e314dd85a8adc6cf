"""Tests the options of a `ForwardingRule`, in memory and with real packets.

The options include traffic policies, source ranges, host ports and random backend selection.
"""

import asyncio
import os
import re
import select
import socket
import struct
import subprocess
import sys
from collections import Counter
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from edgekube.agent.network.services.host_ports import plan_host_ports
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.network import netns, sysctl
from edgekube.host.network.base import ANY_IPV4, Backend, ForwardingRule, Frontend
from edgekube.host.network.nftables.service_chains import chain_of, internal_chain_of
from edgekube.testing.network import MemoryServiceRules
from tests.support.network.distribution import assert_even
from tests.support.network.node_namespace import SCTP, TCP, UDP, connected, names, nftables

LOAD_BALANCER = Frontend("203.0.113.9", TCP, 80)
PORT = Frontend(ANY_IPV4, TCP, 30080)
WEB = Frontend("10.96.7.1", TCP, 80)
UNREACHABLE = Backend("10.244.9.9", 8080)
"""A backend on another node that never replies."""
NO_REPLY_SECONDS = 0.5
"""The timeout in seconds for a reply that must not arrive."""


class TestInMemory:
    """Checks that `MemoryServiceRules` behaves like the kernel does in the tests below."""

    async def test_fake_service_rules_use_separate_backends_for_pods_and_for_external_clients(self):
        rules = MemoryServiceRules("10.244.0.0/16")
        far = Backend("10.244.2.2", 80)
        near = Backend("10.244.1.2", 80, local=True)
        await rules.replace({WEB: ForwardingRule("x", (near,), internal_backends=(far,))})
        assert rules.connect(WEB, client="10.244.1.7") == far
        assert rules.connect(WEB, client="10.50.0.2") == near

    async def test_fake_service_rules_drop_or_refuse_connections_to_a_service_without_backends(self):
        rules = MemoryServiceRules("10.244.0.0/16")
        await rules.replace(
            {WEB: ForwardingRule("x", (), drop_without_backends=True), PORT: ForwardingRule("x", ())}
        )
        with pytest.raises(TimeoutError):
            rules.connect(WEB)
        assert rules.connect(PORT) is None

    async def test_fake_service_rules_accept_only_clients_in_the_load_balancer_source_ranges(self):
        rules = MemoryServiceRules("10.244.0.0/16")
        await rules.replace({WEB: ForwardingRule("x", (UNREACHABLE,), source_ranges=("10.50.0.0/30",))})
        assert rules.connect(WEB, client="10.50.0.2") == UNREACHABLE
        with pytest.raises(TimeoutError):
            rules.connect(WEB, client="10.50.0.4")


@pytest.mark.root
class TestPolicyLocal:
    async def test_local_traffic_policy_sends_external_clients_to_local_pods_and_keeps_source_ip(
        self, each_node
    ):
        local = ForwardingRule("a/web", each_node.backends(0), internal_backends=each_node.backends(0, 1))
        frontends = [f._replace(transport=t) for f in (LOAD_BALANCER, PORT) for t in (TCP, UDP)]
        await each_node.rules.replace(dict.fromkeys(frontends, local))
        with each_node.outsider("203.0.113.9/32") as lan:
            for frontend in frontends:
                address = "10.50.0.1" if frontend.is_node_port else ""
                assert set(each_node.ask(frontend, where=lan, times=4, address=address)) == {
                    "pod-0 10.50.0.2"
                }
                # Pods, including the backend pod, and the node itself reach all endpoints.
                for pod in (0, 2, None):
                    seen = names(each_node.ask(frontend, pod=pod, times=4, address=address))
                    assert set(seen) == {"pod-0", "pod-1"}

    async def test_local_traffic_policy_without_local_pods_drops_only_external_clients(self, each_node):
        remote_only = ForwardingRule(
            "a/web", (), internal_backends=each_node.backends(1), drop_without_backends=True
        )
        await each_node.rules.replace({LOAD_BALANCER: remote_only, PORT: remote_only})
        with each_node.outsider("203.0.113.9/32") as lan:
            for frontend in (LOAD_BALANCER, PORT):
                address = "10.50.0.1" if frontend.is_node_port else ""
                with pytest.raises(TimeoutError):
                    each_node.ask(frontend, where=lan, address=address, timeout=NO_REPLY_SECONDS)
                assert names(each_node.ask(frontend, pod=0, address=address)) == {"pod-1": 1}
                assert names(each_node.ask(frontend, address=address)) == {"pod-1": 1}
            # The first local pod starts. Then the Service's last pod terminates.
            await each_node.rules.change({LOAD_BALANCER: ForwardingRule("a/web", each_node.backends(0))}, [])
            assert each_node.ask(LOAD_BALANCER, where=lan) == ["pod-0 10.50.0.2"]
            await each_node.rules.change({LOAD_BALANCER: ForwardingRule("a/web", ())}, [])
            with pytest.raises(ConnectionRefusedError):
                each_node.ask(LOAD_BALANCER, where=lan)

    async def test_cluster_ip_with_local_traffic_policy_drops_packets_without_local_pods(self, each_node):
        await each_node.rules.replace({WEB: ForwardingRule("a/web", (), drop_without_backends=True)})
        for pod in (0, None):
            with pytest.raises((TimeoutError, PermissionError)):
                each_node.ask(WEB, pod=pod, timeout=NO_REPLY_SECONDS)

    async def test_session_affinity_applies_to_internal_and_external_clients(self, each_node):
        sticky = ForwardingRule(
            "a/web",
            each_node.backends(0, 1),
            affinity_seconds=60,
            internal_backends=each_node.backends(0, 1, 2),
        )
        await each_node.rules.replace({LOAD_BALANCER: sticky})
        with each_node.outsider("203.0.113.9/32") as lan:
            assert len(names(each_node.ask(LOAD_BALANCER, where=lan, times=6))) == 1
            assert len(names(each_node.ask(LOAD_BALANCER, pod=1, times=6))) == 1


@pytest.mark.root
async def test_host_port_is_reachable_from_the_lan_the_node_and_pods(each_node):
    """The client's source address is preserved, and the pod can reach its own host port."""
    pod = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(namespace="a", name="web"),
        spec=core_v1.PodSpec(
            containers=(
                core_v1.Container(
                    name="c",
                    ports=(
                        core_v1.ContainerPort(container_port=8080, host_port=8081),
                        core_v1.ContainerPort(container_port=8080, host_port=8082, host_ip="10.50.0.1"),
                    ),
                ),
            )
        ),
    )
    await each_node.rules.replace(plan_host_ports(pod, each_node.pods[0].address))
    with each_node.outsider() as lan:
        for port in (8081, 8082):
            frontend = Frontend("10.50.0.1", TCP, port)
            assert each_node.ask(frontend, where=lan) == ["pod-0 10.50.0.2"]
            assert each_node.ask(frontend, pod=1) == [f"pod-0 {each_node.pods[1].address}"]
            assert names(each_node.ask(frontend, pod=0)) == {"pod-0": 1}
            assert names(each_node.ask(frontend)) == {"pod-0": 1}
        assert names(each_node.ask(Frontend("10.244.1.1", TCP, 8081), pod=1)) == {"pod-0": 1}
        # Port 8082 is bound to another host IP, and no process on the node listens on it.
        with pytest.raises(ConnectionRefusedError):
            each_node.ask(Frontend("10.244.1.1", TCP, 8082), pod=1)


def with_host_port(container_port: int = 8080, **port) -> core_v1.Pod:
    port = core_v1.ContainerPort(container_port=container_port, **port)
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(namespace="a", name="web"),
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="c", ports=(port,)),)),
    )


@pytest.mark.root
class TestHostPortsOnLoopback:
    async def test_three_pods_can_share_a_host_port_with_different_host_ips_or_protocols(self, node):
        """Mirror a Kubernetes conformance test.

        That test requires "no conflict between pods with same hostPort but different hostIP and protocol".
        """
        bindings = [("127.0.0.1", TCP), ("10.50.0.1", TCP), ("10.50.0.1", UDP)]
        desired: dict[Frontend, ForwardingRule] = {}
        for number, (address, transport) in enumerate(bindings):
            pod = with_host_port(host_port=54321, host_ip=address, protocol=transport.name)
            desired |= plan_host_ports(pod, node.pods[number].address)
        await node.network.attach("uid-0", "pod-0", sysctls={}, loopback=True)
        await node.rules.replace(desired)
        with node.outsider():
            for number, (address, transport) in enumerate(bindings):
                assert names(node.ask(Frontend(address, transport, 54321))) == {f"pod-{number}": 1}
            # `curl --interface 10.50.0.1 http://127.0.0.1:54321`
            with closing(socket.socket()) as client:
                client.settimeout(10)
                client.bind(("10.50.0.1", 0))
                client.connect(("127.0.0.1", 54321))
                client.send(b"?")
                assert client.recv(100) == b"pod-0 10.50.0.1"

    @pytest.mark.parametrize("transport", [TCP, UDP])
    async def test_localhost_serves_a_host_port_without_host_ip_but_not_a_node_port(self, node, transport):
        await node.network.attach("uid-0", "pod-0", sysctls={}, loopback=True)
        pod = with_host_port(host_port=8081, protocol=transport.name)
        port = Frontend(ANY_IPV4, transport, 30080)
        rules = plan_host_ports(pod, node.pods[0].address)
        await node.rules.replace(rules | {port: ForwardingRule("a/web", node.backends(0), masquerade=True)})
        # Debian maps the hostname to 127.0.1.1.
        for address in ("127.0.0.1", "127.0.1.1", "10.244.1.1"):
            assert names(node.ask(Frontend(address, transport, 8081))) == {"pod-0": 1}
        with pytest.raises(ConnectionRefusedError):
            node.ask(port, address="127.0.0.1")
        node.nft("-c", "-f", "-", stdin="flush ruleset\n" + node.nft("list", "ruleset"))
        node.nft("add", "table", "ip", "somebody")
        assert await node.rules.intact()
        await node.rules.change({}, list(rules))
        with pytest.raises(ConnectionRefusedError):
            node.ask(Frontend("127.0.0.1", transport, 8081))

    async def test_pod_cannot_reach_servers_on_the_node_loopback_address(self, node):
        """In CVE-2020-8558, a pod that can change its routes sends packets to the node's 127.0.0.1."""
        await node.network.attach("uid-0", "pod-0", sysctls={}, loopback=True)
        node.servers.start(node.namespace, "node", address="127.0.0.1", port=9000)
        inside = Path(node.pods[0].netns)
        for command in (
            "ip addr del 127.0.0.1/8 dev lo",
            "ip route add 127.0.0.1/32 via 10.244.1.1 dev eth0",
            "sysctl -qw net.ipv4.conf.eth0.route_localnet=1",
        ):
            netns.run_inside(
                inside, lambda command=command: subprocess.run(command.split(), check=True, timeout=10)
            )
        server = Frontend("127.0.0.1", TCP, 9000)
        assert names(node.ask(server)) == {"node": 1}

        def is_reached() -> bool:
            try:
                return names(node.ask(server, pod=0, timeout=NO_REPLY_SECONDS)) == {"node": 1}
            except TimeoutError:
                return False

        assert not is_reached()
        # The guard rule is what blocks the pod, and `set_peers` restores the rule after a flush.
        node.nft("flush", "ruleset")
        assert is_reached()
        await node.network.set_peers({})
        assert not is_reached()

    async def test_pod_cannot_send_packets_with_a_loopback_source_address_to_the_node(self, node):
        """Servers on the node may trust clients from 127.0.0.0/8."""
        await node.network.attach("uid-0", "pod-0", sysctls={}, loopback=True)
        inside = Path(node.pods[0].netns)
        netns.run_inside(inside, lambda: sysctl.write("net/ipv4/conf/eth0/route_localnet", "1"))

        def datagram() -> socket.socket:
            return socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

        with closing(datagram()) as server, closing(netns.run_inside(inside, datagram)) as client:
            server.bind(("10.244.1.1", 9000))
            server.settimeout(NO_REPLY_SECONDS)
            client.bind(("127.0.0.5", 0))
            client.sendto(b"?", ("10.244.1.1", 9000))
            with pytest.raises(TimeoutError):
                server.recv(100)

    async def test_route_localnet_is_enabled_only_for_pods_that_need_loopback_host_ports(self, node):
        def opened() -> set[str]:
            return {
                item.parent.name
                for item in Path("/proc/sys/net/ipv4/conf").glob("*/route_localnet")
                if item.read_text().strip() == "1"
            }

        assert opened() == set()
        assert "guard" not in node.nft("list", "ruleset")
        await node.network.attach("uid-1", "pod-1", sysctls={}, loopback=True)
        assert opened() == {node.pods[1].interface}
        assert "guard" in node.nft("list", "ruleset")
        # The guard rule survives a restart and is removed with the last pod that needs it.
        await node.network.prepare()
        assert "guard" in node.nft("list", "ruleset")
        await node.network.detach("uid-1")
        await node.network.set_peers({})
        assert "guard" not in node.nft("list", "ruleset")


@pytest.mark.root
@pytest.mark.parametrize("outer", [WEB, LOAD_BALANCER, PORT], ids=["cluster", "balanced", "node-port"])
async def test_udp_clients_move_to_the_current_backends_for_every_service_type(each_node, outer):
    frontend = outer._replace(transport=UDP)
    target = (
        each_node.dialect.at("10.244.1.1" if frontend.is_node_port else frontend.address),
        frontend.port,
    )
    await each_node.rules.replace({frontend: ForwardingRule("a/x", each_node.backends(0), masquerade=True)})
    client = netns.run_inside(Path(each_node.pods[2].netns), lambda: connected(target, UDP))
    with closing(client):
        for backend in (0, 1):
            desired = ForwardingRule("a/x", each_node.backends(backend), masquerade=True)
            await each_node.rules.change({frontend: desired}, [])
            client.send(b"?")
            assert client.recv(100).decode().startswith(f"pod-{backend} ")
        # A new process, which does not know the previous rules, rewrites all of them.
        fresh = nftables(each_node.dialect)
        try:
            await fresh.replace({frontend: ForwardingRule("a/x", each_node.backends(0), masquerade=True)})
            client.send(b"?")
            assert client.recv(100).decode().startswith("pod-0 ")
        finally:
            fresh.close()


WRITER_SCRIPT = """
import asyncio, sys
from tests.support.network.node_namespace import IPV6, nftables
from edgekube.host.network.base import Backend, ForwardingRule, Frontend, Transport

async def main():
    rules = nftables(IPV6)
    rules.dialect = type(rules).dialect
    fronts = [Frontend(f"10.96.{n // 250}.{1 + n % 250}", Transport.TCP, 80) for n in range(250)]
    fronts6 = [Frontend(f"fd64::{1 + n}", Transport.TCP, 80) for n in range(250)]
    turn = 0
    while True:
        turn += 1
        four = tuple(Backend(f"10.244.{turn % 200}.{n}", 80) for n in (1, 2, 3))
        six = tuple(Backend(f"fd00:10:244:{turn % 200}::{n}", 80) for n in (1, 2, 3))
        await rules.replace(
            dict.fromkeys(fronts, ForwardingRule(f"turn-{turn}", four))
            | dict.fromkeys(fronts6, ForwardingRule(f"turn-{turn}", six))
        )
        print("written", flush=True)

asyncio.run(main())
"""


@pytest.mark.root
async def test_process_killed_while_writing_service_rules_leaves_a_consistent_ruleset(node, tmp_path):
    script = tmp_path / "writer.py"
    script.write_text(WRITER_SCRIPT)
    python_path = os.pathsep.join(sys.path)
    for number in range(4):
        with subprocess.Popen(
            [sys.executable, script], stdout=subprocess.PIPE, env={**os.environ, "PYTHONPATH": python_path}
        ) as child:
            assert child.stdout is not None
            child.stdout.readline()
            # Kill the process at a different point of the next batch each time.
            select.select([child.stdout], [], [], 0.03 * number)
            child.kill()
        listed = [node.nft("list", "table", family, "edgekube") for family in ("ip", "ip6")]
        generations = [Counter(re.findall(r'comment "(turn-\d+)"', text)) for text in listed]
        # Both address families are written in one batch, so they come from the same iteration.
        assert list(generations[0].values()) == [250], generations
        assert generations[0] == generations[1]
        assert len(re.findall(r": goto service-10\.96", listed[0])) == 250
        assert len(re.findall(r": goto service-fd64__", listed[1])) == 250


@pytest.mark.root
class TestSourceRanges:
    async def test_load_balancer_drops_clients_outside_its_source_ranges(self, each_node):
        served = ForwardingRule("a/web", each_node.backends(0, 1), masquerade=True)
        with each_node.outsider("203.0.113.9/32") as lan:
            for ranges, reached in (
                (("10.50.0.0/30", "192.0.2.0/24"), True),
                (("10.50.0.2/32",), True),
                (("10.50.0.3/32", "10.50.0.0/31"), False),
                ((), True),
            ):
                desired = ForwardingRule(served.name, served.backends, masquerade=True, source_ranges=ranges)
                await each_node.rules.change({LOAD_BALANCER: desired}, [])
                if reached:
                    assert len(names(each_node.ask(LOAD_BALANCER, where=lan, times=2))) == 2
                else:
                    with pytest.raises(TimeoutError):
                        each_node.ask(LOAD_BALANCER, where=lan, timeout=NO_REPLY_SECONDS)

    async def test_load_balancer_source_ranges_also_apply_to_pods(self, each_node):
        address = each_node.pods[0].address
        desired = ForwardingRule(
            "a/web", each_node.backends(1), masquerade=True, source_ranges=(f"{address}/32",)
        )
        await each_node.rules.replace({LOAD_BALANCER: desired})
        assert names(each_node.ask(LOAD_BALANCER, pod=0)) == {"pod-1": 1}
        with pytest.raises(TimeoutError):
            each_node.ask(LOAD_BALANCER, pod=2, timeout=NO_REPLY_SECONDS)


@pytest.mark.root
async def test_random_backend_selection_spreads_connections_across_all_backends(each_node):
    await each_node.rules.replace({WEB: ForwardingRule("a/web", each_node.backends(0, 1, 2), random=True)})
    seen = names(each_node.ask(WEB, pod=0, times=300))
    # The bounds are six standard deviations, so this fails once in 500 million runs.
    assert all(51 <= seen[f"pod-{number}"] <= 149 for number in range(3)), seen


@pytest.mark.root
async def test_nft_command_can_parse_service_rules_with_traffic_policies_source_ranges_and_random_backends(
    each_node,
):
    desired = ForwardingRule(
        "a/web",
        each_node.backends(0),
        internal_backends=each_node.backends(0, 1),
        source_ranges=("10.0.0.0/8", "192.0.2.0/24"),
        random=True,
    )
    silent = ForwardingRule("a/none", (), internal_backends=(UNREACHABLE,), drop_without_backends=True)
    sticky = ForwardingRule(
        "a/sticky", each_node.backends(0), internal_backends=each_node.backends(1), affinity_seconds=10
    )
    await each_node.rules.replace({LOAD_BALANCER: desired, PORT: silent, WEB: sticky})
    listed = each_node.nft("list", "ruleset")
    assert each_node.dialect.at("10.0.0.0/8") in listed
    assert "numgen random mod" in listed
    each_node.nft("-c", "-f", "-", stdin="flush ruleset\n" + listed)
    assert await each_node.rules.intact()
    each_node.nft("add", "table", "ip", "somebody")
    # After any ruleset change, `intact` counts the rules. The count must be right for these rules too.
    assert await each_node.rules.intact()
    for gone in (LOAD_BALANCER, PORT, WEB):
        await each_node.rules.change({}, [gone])
    assert "web" not in each_node.nft("list", "table", each_node.dialect.name, "edgekube").replace(
        "edgekube", ""
    )


SCTP_INIT = 1
_PORTS = struct.Struct(">HHII")


@pytest.mark.root
async def test_sctp_service_traffic_is_translated_in_both_directions(each_node):
    """Send an INIT chunk on a raw socket. The backend's reply must come from the Service address."""
    frontend = WEB._replace(transport=SCTP)
    await each_node.rules.replace({frontend: ForwardingRule("a/sctp", each_node.backends(1))})

    dialect = each_node.dialect
    pods = each_node.pods
    # Raw IPv4 sockets also receive the IP header.
    header = 0 if dialect.six else 20

    def raw() -> socket.socket:
        sock = socket.socket(dialect.family, socket.SOCK_RAW, 132)
        sock.settimeout(10)
        return sock

    with (
        closing(netns.run_inside(Path(pods[1].netns), raw)) as server,
        closing(netns.run_inside(Path(pods[0].netns), raw)) as client,
    ):
        client.sendto(sctp(4000, 80, chunk=SCTP_INIT, tag=0), (dialect.at(WEB.address), 0))
        data, source = server.recvfrom(2000)
        assert dialect.to_ipv4(source[0]) == pods[0].address
        assert data[header:][:4] == struct.pack(">HH", 4000, 8080)
        server.sendto(sctp(8080, 4000, chunk=2, tag=7), (source[0], 0))
        data, source = client.recvfrom(2000)
        assert dialect.to_ipv4(source[0]) == WEB.address
        assert data[header:][:4] == struct.pack(">HH", 80, 4000)


def sctp(source: int, target: int, *, chunk: int, tag: int) -> bytes:
    """Build an SCTP packet with one INIT or INIT ACK chunk (RFC 9260)."""
    body = struct.pack(">BBHIIHHI", chunk, 0, 20, 7, 65536, 1, 1, 1)
    bare = struct.pack(">HHII", source, target, tag, 0) + body
    return bare[:8] + struct.pack("<I", crc32c(bare)) + bare[12:]


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


@pytest.mark.root
async def test_established_connection_survives_changes_to_1000_other_services(each_node):
    """Only the chains of the changed Services are rewritten."""
    others = [Frontend(f"10.96.{8 + n // 250}.{1 + n % 250}", TCP, 80) for n in range(1000)]
    held = ForwardingRule("a/held", each_node.backends(0))
    await each_node.rules.replace(
        {WEB: held} | dict.fromkeys(others, ForwardingRule("a/other", each_node.backends(1)))
    )
    chain = chain_of(each_node.dialect.translate_frontend(WEB))
    before = handles_of(each_node, chain)

    def hold() -> socket.socket:
        return connected((each_node.dialect.at(WEB.address), WEB.port), TCP)

    with closing(netns.run_inside(Path(each_node.pods[2].netns), hold)) as client:
        for start in range(0, 1000, 50):
            batch = others[start : start + 50]
            await each_node.rules.change(
                dict.fromkeys(batch[:40], ForwardingRule("a/other", each_node.backends(2))), batch[40:]
            )
            client.send(b"?")
            assert client.recv(100).decode().startswith("pod-0 ")
    assert handles_of(each_node, chain) == before
    assert names(each_node.ask(others[0])) == {"pod-2": 1}


def handles_of(node, chain: str) -> list[str]:
    """Return the kernel's handles of a chain's rules. The handles change when rules are rewritten."""
    return re.findall(
        r"# handle (\d+)", node.nft("-a", "list", "chain", node.dialect.name, "edgekube", chain)
    )


@pytest.mark.root
@pytest.mark.parametrize("affinity", [0, 10])
async def test_packet_that_arrives_during_a_service_rule_change_is_dropped_not_refused(each_node, affinity):
    """A packet that briefly finds no backend is dropped, so that the client retransmits it."""
    desired = ForwardingRule(
        "a/web",
        each_node.backends(0),
        internal_backends=each_node.backends(0, 1),
        affinity_seconds=affinity,
        masquerade=True,
    )
    await each_node.rules.replace({WEB: desired})
    dialect = each_node.dialect
    # Flush the chain to make the transient state during a change permanent.
    each_node.nft(
        "flush",
        "chain",
        dialect.name,
        "edgekube",
        internal_chain_of(chain_of(dialect.translate_frontend(WEB))),
    )
    for pod in (0, None):
        with pytest.raises((TimeoutError, PermissionError)):
            each_node.ask(WEB, pod=pod, timeout=NO_REPLY_SECONDS)
    with pytest.raises(ConnectionRefusedError):
        each_node.ask(WEB._replace(port=81), pod=0)


@pytest.mark.root
async def test_changing_a_service_backend_address_updates_only_nftables_elements_not_chains(each_node):
    """No chain is modified, so the kernel does not need to scan all chains."""
    others = {
        Frontend(f"10.96.8.{n}", TCP, 80): ForwardingRule("a/b", (UNREACHABLE,) * 3) for n in range(1, 100)
    }
    first = each_node.backends(0, 1, 2)
    updated = each_node.backends(0, 2, 2)
    local = ForwardingRule("a/local", each_node.backends(0), internal_backends=first)
    await each_node.rules.replace(others | {WEB: ForwardingRule("a/web", first), PORT: local})
    kernel = each_node.rules.kernel
    sent = kernel.sent_steps
    await each_node.rules.change(
        {WEB: ForwardingRule("a/web", updated), PORT: replace(local, internal_backends=updated)}, []
    )
    # One step deletes from the map and one adds to it. The third removes pod 1 from the hairpin set, because
    # it is no longer a backend.
    assert kernel.sent_steps - sent == 3
    shares = ["pod-0", "pod-2", "pod-2"]
    assert_even(names(each_node.ask(WEB, pod=1, times=30)), shares)
    assert_even(names(each_node.ask(PORT, pod=1, times=30, address="10.244.1.1")), shares)
    # Changing the number of backends also updates the rule.
    for count in (1, 3, 2):
        await each_node.rules.change({WEB: ForwardingRule("a/web", first[:count])}, [])
        assert len(names(each_node.ask(WEB, pod=1, times=6))) == count
        each_node.nft("add", "table", "ip", f"somebody{count}")
        assert await each_node.rules.intact()


@pytest.mark.root
async def test_service_rule_can_report_the_connections_that_it_forwards_to_a_callback(each_node):
    reported = asyncio.Queue()
    rule = ForwardingRule("a/web", each_node.backends(0), watched=True)
    dns_frontend = WEB._replace(transport=UDP, port=53)
    await each_node.rules.watch(reported.put_nowait)
    await each_node.rules.replace({WEB: rule, dns_frontend: rule, PORT: rule})
    await each_node.rules.change({WEB: replace(rule, watched=False)}, [])
    with each_node.outsider() as lan:
        answers = [
            *each_node.ask(WEB, pod=1),
            *each_node.ask(dns_frontend, pod=1),
            *each_node.ask(PORT, where=lan, address="10.50.0.1"),
        ]
    assert names(answers) == {"pod-0": 3}
    for frontend in (dns_frontend, PORT._replace(address="10.50.0.1")):
        assert await asyncio.wait_for(reported.get(), 10) == each_node.dialect.translate_frontend(frontend)
    each_node.nft("add", "table", "ip", "other")
    assert await each_node.rules.intact()
