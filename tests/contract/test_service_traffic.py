"""Traffic policies, source ranges and choice by chance: what a Forwarding says, with real packets and in memory."""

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

from edgekube.api.types import core_v1, meta_v1
from edgekube.network import netns, sysctl
from edgekube.network.base import ANY_IPV4, Backend, ForwardingRule, Frontend
from edgekube.network.nftables.service_chains import chain_of, internal_chain_of
from edgekube.proxy.services.host_ports import plan_host_ports
from edgekube.testing.network import MemoryServiceRules
from tests.support.network.node_namespace import SCTP, TCP, UDP, connected, names, nftables

BALANCED = Frontend("203.0.113.9", TCP, 80)
PORT = Frontend(ANY_IPV4, TCP, 30080)
WEB = Frontend("10.96.7.1", TCP, 80)
ABSENT = Backend("10.244.9.9", 8080)
"""A backend on another node, where nobody answers."""
SHORT = 0.5
"""Seconds to wait for an answer that must not come."""


class TestInMemory:
    """The shipped fake says the same as the kernel below."""

    async def test_pods_have_backends_of_their_own(self):
        rules = MemoryServiceRules("10.244.0.0/16")
        far = Backend("10.244.2.2", 80)
        near = Backend("10.244.1.2", 80, local=True)
        await rules.replace({WEB: ForwardingRule("x", (near,), internal_backends=(far,))})
        assert rules.connect(WEB, client="10.244.1.7") == far
        assert rules.connect(WEB, client="10.50.0.2") == near

    async def test_drops_and_refuses(self):
        rules = MemoryServiceRules("10.244.0.0/16")
        await rules.replace(
            {WEB: ForwardingRule("x", (), drop_without_backends=True), PORT: ForwardingRule("x", ())}
        )
        with pytest.raises(TimeoutError):
            rules.connect(WEB)
        assert rules.connect(PORT) is None

    async def test_lets_the_sources_in(self):
        rules = MemoryServiceRules("10.244.0.0/16")
        await rules.replace({WEB: ForwardingRule("x", (ABSENT,), source_ranges=("10.50.0.0/30",))})
        assert rules.connect(WEB, client="10.50.0.2") == ABSENT
        with pytest.raises(TimeoutError):
            rules.connect(WEB, client="10.50.0.4")


@pytest.mark.root
class TestPolicyLocal:
    async def test_outsiders_reach_this_nodes_pods_and_are_seen(self, each_node):
        local = ForwardingRule("a/web", each_node.backends(0), internal_backends=each_node.backends(0, 1))
        frontends = [f._replace(transport=t) for f in (BALANCED, PORT) for t in (TCP, UDP)]
        await each_node.rules.replace(dict.fromkeys(frontends, local))
        with each_node.outsider("203.0.113.9/32") as lan:
            for frontend in frontends:
                address = "10.50.0.1" if frontend.is_node_port else ""
                assert set(each_node.ask(frontend, where=lan, times=4, address=address)) == {
                    "pod-0 10.50.0.2"
                }
                # Pods, a backend among them, and the node itself reach all endpoints.
                for pod in (0, 2, None):
                    seen = names(each_node.ask(frontend, pod=pod, times=4, address=address))
                    assert seen == {"pod-0": 2, "pod-1": 2}

    async def test_without_a_pod_here_outsiders_get_no_answer_and_pods_one_of_another_node(self, each_node):
        away = ForwardingRule(
            "a/web", (), internal_backends=each_node.backends(1), drop_without_backends=True
        )
        await each_node.rules.replace({BALANCED: away, PORT: away})
        with each_node.outsider("203.0.113.9/32") as lan:
            for frontend in (BALANCED, PORT):
                address = "10.50.0.1" if frontend.is_node_port else ""
                with pytest.raises(TimeoutError):
                    each_node.ask(frontend, where=lan, address=address, timeout=SHORT)
                assert names(each_node.ask(frontend, pod=0, address=address)) == {"pod-1": 1}
                assert names(each_node.ask(frontend, address=address)) == {"pod-1": 1}
            # The first pod starts here, then the last anywhere ends.
            await each_node.rules.change({BALANCED: ForwardingRule("a/web", each_node.backends(0))}, [])
            assert each_node.ask(BALANCED, where=lan) == ["pod-0 10.50.0.2"]
            await each_node.rules.change({BALANCED: ForwardingRule("a/web", ())}, [])
            with pytest.raises(ConnectionRefusedError):
                each_node.ask(BALANCED, where=lan)

    async def test_a_cluster_address_without_a_pod_here_is_silent(self, each_node):
        await each_node.rules.replace({WEB: ForwardingRule("a/web", (), drop_without_backends=True)})
        for pod in (0, None):
            with pytest.raises((TimeoutError, PermissionError)):
                each_node.ask(WEB, pod=pod, timeout=SHORT)

    async def test_affinity_holds_inside_and_outside(self, each_node):
        sticky = ForwardingRule(
            "a/web",
            each_node.backends(0, 1),
            affinity_seconds=60,
            internal_backends=each_node.backends(0, 1, 2),
        )
        await each_node.rules.replace({BALANCED: sticky})
        with each_node.outsider("203.0.113.9/32") as lan:
            assert len(names(each_node.ask(BALANCED, where=lan, times=6))) == 1
            assert len(names(each_node.ask(BALANCED, pod=1, times=6))) == 1


@pytest.mark.root
async def test_a_host_port_is_reached_from_everywhere(each_node):
    """Outsiders are seen as they are; the pod behind it reaches itself."""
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
        # Nobody listens on the node itself.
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
    async def test_one_port_is_three_pods_by_address_and_protocol(self, node):
        """As conformance has it: "no conflict between pods with same hostPort but different hostIP and protocol"."""
        places = [("127.0.0.1", TCP), ("10.50.0.1", TCP), ("10.50.0.1", UDP)]
        wish: dict[Frontend, ForwardingRule] = {}
        for number, (address, transport) in enumerate(places):
            pod = with_host_port(host_port=54321, host_ip=address, protocol=transport.name)
            wish |= plan_host_ports(pod, node.pods[number].address)
        await node.network.attach("uid-0", "pod-0", sysctls={}, loopback=True)
        await node.rules.replace(wish)
        with node.outsider():
            for number, (address, transport) in enumerate(places):
                assert names(node.ask(Frontend(address, transport, 54321))) == {f"pod-{number}": 1}
            # `curl --interface 10.50.0.1 http://127.0.0.1:54321`
            with closing(socket.socket()) as client:
                client.settimeout(10)
                client.bind(("10.50.0.1", 0))
                client.connect(("127.0.0.1", 54321))
                client.send(b"?")
                assert client.recv(100) == b"pod-0 10.50.0.1"

    @pytest.mark.parametrize("transport", [TCP, UDP])
    async def test_a_port_without_host_ip_is_there_and_a_node_port_is_not(self, node, transport):
        await node.network.attach("uid-0", "pod-0", sysctls={}, loopback=True)
        pod = with_host_port(host_port=8081, protocol=transport.name)
        port = Frontend(ANY_IPV4, transport, 30080)
        rules = plan_host_ports(pod, node.pods[0].address)
        await node.rules.replace(rules | {port: ForwardingRule("a/web", node.backends(0), masquerade=True)})
        # Debian has the machine's name at 127.0.1.1.
        for address in ("127.0.0.1", "127.0.1.1", "10.244.1.1"):
            assert names(node.ask(Frontend(address, transport, 8081))) == {"pod-0": 1}
        with pytest.raises(ConnectionRefusedError):
            node.ask(port, address="127.0.0.1")
        node.nft("-c", "-f", "-", given="flush ruleset\n" + node.nft("list", "ruleset"))
        node.nft("add", "table", "ip", "somebody")
        assert await node.rules.intact()
        await node.rules.change({}, list(rules))
        with pytest.raises(ConnectionRefusedError):
            node.ask(Frontend("127.0.0.1", transport, 8081))

    async def test_the_nodes_own_servers_there_stay_out_of_pods_reach(self, node):
        """CVE-2020-8558: a pod that may change its routes sends to the node's 127.0.0.1."""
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
                return names(node.ask(server, pod=0, timeout=SHORT)) == {"node": 1}
            except TimeoutError:
                return False

        assert not is_reached()
        # It is the guard that keeps it out; and it comes back.
        node.nft("flush", "ruleset")
        assert is_reached()
        await node.network.set_peers({})
        assert not is_reached()

    async def test_a_pod_does_not_pass_for_the_node_itself(self, node):
        """Servers may trust who comes from 127.0.0.0/8."""
        await node.network.attach("uid-0", "pod-0", sysctls={}, loopback=True)
        inside = Path(node.pods[0].netns)
        netns.run_inside(inside, lambda: sysctl.write("net/ipv4/conf/eth0/route_localnet", "1"))

        def datagram() -> socket.socket:
            return socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

        with closing(datagram()) as server, closing(netns.run_inside(inside, datagram)) as client:
            server.bind(("10.244.1.1", 9000))
            server.settimeout(SHORT)
            client.bind(("127.0.0.5", 0))
            client.sendto(b"?", ("10.244.1.1", 9000))
            with pytest.raises(TimeoutError):
                server.recv(100)

    async def test_only_pods_that_ask_for_it_have_the_way_open(self, node):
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
        # A restart keeps it; without the pod there is nothing to guard.
        await node.network.prepare()
        assert "guard" in node.nft("list", "ruleset")
        await node.network.detach("uid-1")
        await node.network.set_peers({})
        assert "guard" not in node.nft("list", "ruleset")


@pytest.mark.root
@pytest.mark.parametrize("outer", [WEB, BALANCED, PORT], ids=["cluster", "balanced", "node-port"])
async def test_datagram_clients_move_to_the_backends_there_are(each_node, outer):
    frontend = outer._replace(transport=UDP)
    target = (
        each_node.dialect.at("10.244.1.1" if frontend.is_node_port else frontend.address),
        frontend.port,
    )
    await each_node.rules.replace({frontend: ForwardingRule("a/x", each_node.backends(0), masquerade=True)})
    client = netns.run_inside(Path(each_node.pods[2].netns), lambda: connected(target, UDP))
    with closing(client):
        for backend in (0, 1):
            wish = ForwardingRule("a/x", each_node.backends(backend), masquerade=True)
            await each_node.rules.change({frontend: wish}, [])
            client.send(b"?")
            assert client.recv(100).decode().startswith(f"pod-{backend} ")
        # All of them written anew, by a process that does not know what was.
        fresh = nftables(each_node.dialect)
        try:
            await fresh.replace({frontend: ForwardingRule("a/x", each_node.backends(0), masquerade=True)})
            client.send(b"?")
            assert client.recv(100).decode().startswith("pod-0 ")
        finally:
            fresh.close()


KILLED = """
import asyncio, sys
from tests.support.network.node_namespace import SIX, nftables
from edgekube.network.base import Backend, ForwardingRule, Frontend, Transport

async def main():
    rules = nftables(SIX)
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
async def test_killed_in_the_middle_of_writing_leaves_all_or_nothing(node, tmp_path):
    script = tmp_path / "writer.py"
    script.write_text(KILLED)
    places = os.pathsep.join(sys.path)
    for number in range(4):
        with subprocess.Popen(
            [sys.executable, script], stdout=subprocess.PIPE, env={**os.environ, "PYTHONPATH": places}
        ) as child:
            assert child.stdout is not None
            child.stdout.readline()
            # Somewhere in the next batch, another place each time.
            select.select([child.stdout], [], [], 0.03 * number)
            child.kill()
        listed = [node.nft("list", "table", family, "edgekube") for family in ("ip", "ip6")]
        turns = [Counter(re.findall(r'comment "(turn-\d+)"', text)) for text in listed]
        # One batch: the families are of the same turn.
        assert list(turns[0].values()) == [250], turns
        assert turns[0] == turns[1]
        assert len(re.findall(r": goto service-10\.96", listed[0])) == 250
        assert len(re.findall(r": goto service-fd64__", listed[1])) == 250


@pytest.mark.root
class TestSourceRanges:
    async def test_others_get_no_answer(self, each_node):
        served = ForwardingRule("a/web", each_node.backends(0, 1), masquerade=True)
        with each_node.outsider("203.0.113.9/32") as lan:
            for ranges, reached in (
                (("10.50.0.0/30", "192.0.2.0/24"), True),
                (("10.50.0.2/32",), True),
                (("10.50.0.3/32", "10.50.0.0/31"), False),
                ((), True),
            ):
                wish = ForwardingRule(served.name, served.backends, masquerade=True, source_ranges=ranges)
                await each_node.rules.change({BALANCED: wish}, [])
                if reached:
                    assert len(names(each_node.ask(BALANCED, where=lan, times=2))) == 2
                else:
                    with pytest.raises(TimeoutError):
                        each_node.ask(BALANCED, where=lan, timeout=SHORT)

    async def test_pods_need_to_be_in_the_ranges_too(self, each_node):
        address = each_node.pods[0].address
        wish = ForwardingRule(
            "a/web", each_node.backends(1), masquerade=True, source_ranges=(f"{address}/32",)
        )
        await each_node.rules.replace({BALANCED: wish})
        assert names(each_node.ask(BALANCED, pod=0)) == {"pod-1": 1}
        with pytest.raises(TimeoutError):
            each_node.ask(BALANCED, pod=2, timeout=SHORT)


@pytest.mark.root
async def test_choice_by_chance_reaches_all(each_node):
    await each_node.rules.replace({WEB: ForwardingRule("a/web", each_node.backends(0, 1, 2), random=True)})
    seen = names(each_node.ask(WEB, pod=0, times=300))
    # Six standard deviations: off once in 500 million runs.
    assert all(51 <= seen[f"pod-{number}"] <= 149 for number in range(3)), seen


@pytest.mark.root
async def test_nft_reads_policies_ranges_and_chance(each_node):
    wish = ForwardingRule(
        "a/web",
        each_node.backends(0),
        internal_backends=each_node.backends(0, 1),
        source_ranges=("10.0.0.0/8", "192.0.2.0/24"),
        random=True,
    )
    silent = ForwardingRule("a/none", (), internal_backends=(ABSENT,), drop_without_backends=True)
    sticky = ForwardingRule(
        "a/sticky", each_node.backends(0), internal_backends=each_node.backends(1), affinity_seconds=10
    )
    await each_node.rules.replace({BALANCED: wish, PORT: silent, WEB: sticky})
    listed = each_node.nft("list", "ruleset")
    assert each_node.dialect.at("10.0.0.0/8") in listed
    assert "numgen random mod" in listed
    each_node.nft("-c", "-f", "-", given="flush ruleset\n" + listed)
    assert await each_node.rules.intact()
    each_node.nft("add", "table", "ip", "somebody")
    # Rules are counted when somebody changed something: the count must be right for these too.
    assert await each_node.rules.intact()
    for gone in (BALANCED, PORT, WEB):
        await each_node.rules.change({}, [gone])
    assert "web" not in each_node.nft("list", "table", each_node.dialect.name, "edgekube").replace(
        "edgekube", ""
    )


SCTP_INIT = 1
_PORTS = struct.Struct(">HHII")


@pytest.mark.root
async def test_sctp_packets_are_translated_there_and_back(each_node):
    """By raw packets: an INIT chunk to the service arrives at the backend; its answer comes from the service."""
    frontend = WEB._replace(transport=SCTP)
    await each_node.rules.replace({frontend: ForwardingRule("a/sctp", each_node.backends(1))})

    said = each_node.dialect
    pods = each_node.pods
    # Raw IPv4 sockets are given the IP header too.
    header = 0 if said.six else 20

    def raw() -> socket.socket:
        made = socket.socket(said.family, socket.SOCK_RAW, 132)
        made.settimeout(10)
        return made

    with (
        closing(netns.run_inside(Path(pods[1].netns), raw)) as server,
        closing(netns.run_inside(Path(pods[0].netns), raw)) as client,
    ):
        client.sendto(sctp(4000, 80, chunk=SCTP_INIT, tag=0), (said.at(WEB.address), 0))
        data, source = server.recvfrom(2000)
        assert said.back(source[0]) == pods[0].address
        assert data[header:][:4] == struct.pack(">HH", 4000, 8080)
        server.sendto(sctp(8080, 4000, chunk=2, tag=7), (source[0], 0))
        data, source = client.recvfrom(2000)
        assert said.back(source[0]) == WEB.address
        assert data[header:][:4] == struct.pack(">HH", 80, 4000)


def sctp(source: int, target: int, *, chunk: int, tag: int) -> bytes:
    """Return an SCTP packet of one INIT or INIT ACK chunk (RFC 9260)."""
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
async def test_a_connection_outlives_a_thousand_other_changes(each_node):
    """Only the chains of what changes are written, and what is held goes on."""
    others = [Frontend(f"10.96.{8 + n // 250}.{1 + n % 250}", TCP, 80) for n in range(1000)]
    held = ForwardingRule("a/held", each_node.backends(0))
    await each_node.rules.replace(
        {WEB: held} | dict.fromkeys(others, ForwardingRule("a/other", each_node.backends(1)))
    )
    chain = chain_of(each_node.dialect.front(WEB))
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
    """Return the kernel's numbers of a chain's rules: others when they were written anew."""
    return re.findall(
        r"# handle (\d+)", node.nft("-a", "list", "chain", node.dialect.name, "edgekube", chain)
    )


@pytest.mark.root
@pytest.mark.parametrize("affinity", [0, 10])
async def test_who_meets_changing_rules_is_not_refused(each_node, affinity):
    """A packet that finds no backend where there were some is dropped, so that it is sent again, never passed on."""
    wish = ForwardingRule(
        "a/web",
        each_node.backends(0),
        internal_backends=each_node.backends(0, 1),
        affinity_seconds=affinity,
        masquerade=True,
    )
    await each_node.rules.replace({WEB: wish})
    said = each_node.dialect
    # What such a packet meets, for a moment, now stays so.
    each_node.nft("flush", "chain", said.name, "edgekube", internal_chain_of(chain_of(said.front(WEB))))
    for pod in (0, None):
        with pytest.raises((TimeoutError, PermissionError)):
            each_node.ask(WEB, pod=pod, timeout=SHORT)
    with pytest.raises(ConnectionRefusedError):
        each_node.ask(WEB._replace(port=81), pod=0)


@pytest.mark.root
async def test_another_address_costs_two_messages_however_many_services_there_are(each_node):
    """No chain is touched, so the kernel need not look through them all."""
    others = {Frontend(f"10.96.8.{n}", TCP, 80): ForwardingRule("a/b", (ABSENT,) * 3) for n in range(1, 100)}
    first = each_node.backends(0, 1, 2)
    then = each_node.backends(0, 2, 2)
    local = ForwardingRule("a/local", each_node.backends(0), internal_backends=first)
    await each_node.rules.replace(others | {WEB: ForwardingRule("a/web", first), PORT: local})
    kernel = each_node.rules.kernel
    sent = kernel.sent_steps
    await each_node.rules.change(
        {WEB: ForwardingRule("a/web", then), PORT: replace(local, internal_backends=then)}, []
    )
    # What went from the map and what came; pod 1 is behind no service any more, and so in no hairpin.
    assert kernel.sent_steps - sent == 3
    assert names(each_node.ask(WEB, pod=1, times=6)) == {"pod-0": 2, "pod-2": 4}
    assert names(each_node.ask(PORT, pod=1, times=6, address="10.244.1.1")) == {"pod-0": 2, "pod-2": 4}
    # Fewer and more: the rule, too.
    for count in (1, 3, 2):
        await each_node.rules.change({WEB: ForwardingRule("a/web", first[:count])}, [])
        assert len(names(each_node.ask(WEB, pod=1, times=6))) == count
        each_node.nft("add", "table", "ip", f"somebody{count}")
        assert await each_node.rules.intact()


@pytest.mark.root
async def test_connections_to_watched_frontends_are_reported_and_go_on(each_node):
    reported = asyncio.Queue()
    rule = ForwardingRule("a/web", each_node.backends(0), watched=True)
    names_port = WEB._replace(transport=UDP, port=53)
    await each_node.rules.watch(reported.put_nowait)
    await each_node.rules.replace({WEB: rule, names_port: rule, PORT: rule})
    await each_node.rules.change({WEB: replace(rule, watched=False)}, [])
    with each_node.outsider() as lan:
        answers = [
            *each_node.ask(WEB, pod=1),
            *each_node.ask(names_port, pod=1),
            *each_node.ask(PORT, where=lan, address="10.50.0.1"),
        ]
    assert names(answers) == {"pod-0": 3}
    for frontend in (names_port, PORT._replace(address="10.50.0.1")):
        assert await asyncio.wait_for(reported.get(), 10) == each_node.dialect.front(frontend)
    each_node.nft("add", "table", "ip", "other")
    assert await each_node.rules.intact()
