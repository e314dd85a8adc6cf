"""Contract tests for `PodNetwork`, `PeerRoutes` and `ServiceRules`.

They run against the in-memory fakes, and against the Linux implementations with real traffic.
"""

import asyncio
import fcntl
import re
import socket
import struct
import subprocess
from collections import Counter
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest

from edgekube.agent.network.services.proxy import ServiceProxy
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.host.network import netns
from edgekube.host.network.base import (
    ANY_IPV4,
    AddressesExhausted,
    Backend,
    Bandwidth,
    ForwardingRule,
    Frontend,
    NetworkError,
    Peer,
    Transport,
)
from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.nftables.service_chains import chain_of
from edgekube.host.network.peer_routes import RoutingMode
from edgekube.host.network.pods.linux import LinuxPodNetwork
from edgekube.lib.process.namespaces import is_namespace
from edgekube.testing.network import MemoryPodNetwork, MemoryServiceRules
from tests.support.network.distribution import assert_even
from tests.support.network.node_namespace import (
    ADDRESSING,
    IPV4,
    IPV6,
    TCP,
    UDP,
    Servers,
    ask,
    connected,
    linux,
    linux6,
    names,
    nftables,
    node_in,
)

ADAPTERS = ["memory", pytest.param("linux", marks=pytest.mark.root)]


@pytest.fixture(params=ADAPTERS)
async def network(request, tmp_path):
    if request.param == "memory":
        yield MemoryPodNetwork("10.244.1.0/28")
        return
    pod_network = linux(request.getfixturevalue("namespace"), tmp_path)
    await pod_network.prepare()
    yield pod_network
    pod_network.close()


class TestPodNetwork:
    async def test_each_pod_gets_a_unique_address_from_the_node_cidr(self, network):
        pods = [await network.attach(f"uid-{number}", "web", sysctls={}) for number in range(3)]
        addresses = {pod.address for pod in pods}
        assert len(addresses) == 3
        assert addresses <= {f"10.244.1.{number}" for number in range(2, 15)}
        assert sorted(await network.list(), key=lambda pod: pod.uid) == pods

    async def test_reserved_pod_ip_is_assigned_on_network_attach_and_released_on_detach(self, network):
        first = await network.reserve("a")
        _ = await network.reserve("b")
        assert await network.attach("a", "web", sysctls={}) == first
        await network.detach("b")
        assert list(await network.list()) == [first]

    async def test_attaching_a_pod_to_the_network_is_idempotent(self, network):
        first = await network.attach("uid", "web", sysctls={})
        assert await network.attach("uid", "web", sysctls={}) == first
        assert list(await network.list()) == [first]

    async def test_detaching_a_pod_from_the_network_frees_its_ip_address(self, network):
        for number in range(13):
            await network.attach(f"uid-{number}", "web", sysctls={})
        with pytest.raises(AddressesExhausted):
            await network.attach("one-more", "web", sysctls={})
        freed = next(pod for pod in await network.list() if pod.uid == "uid-7")
        await network.detach("uid-7")
        again = await network.attach("one-more", "web", sysctls={})
        assert again.address == freed.address
        assert "uid-7" not in {pod.uid for pod in await network.list()}

    async def test_freed_pod_address_is_not_reused_while_other_addresses_are_free(self, network):
        first = await network.attach("a", "web", sysctls={})
        await network.detach("a")
        assert (await network.attach("b", "web", sysctls={})).address != first.address

    async def test_pod_network_detach_succeeds_for_an_unknown_or_already_detached_pod(self, network):
        await network.detach("nobody")
        await network.attach("uid", "web", sysctls={})
        await network.detach("uid")
        await network.detach("uid")
        assert list(await network.list()) == []

    async def test_pod_traffic_counters_start_near_zero_and_exist_only_for_known_pods(self, network):
        await network.attach("uid", "web", sysctls={})
        assert (await network.traffic("uid")).received_bytes < 10_000
        with pytest.raises(NetworkError):
            await network.traffic("nobody")


WEB = Frontend("10.96.7.1", TCP, 80)
WEB_UDP = Frontend("10.96.7.1", UDP, 80)
PORT = Frontend(ANY_IPV4, TCP, 30080)


@pytest.fixture(params=[*ADAPTERS, pytest.param("linux6", marks=pytest.mark.root)])
async def service_rules(request, tmp_path):
    """Provide the rules, three backends, a `connect` function and a `flush` function.

    `connect` returns the index of the pod that answers a new connection, or None if the connection is
    refused.
    """
    backends = tuple(Backend(f"10.244.1.{number}", 8080, local=True) for number in (2, 3, 4))
    if request.param == "memory":
        memory = MemoryServiceRules()

        def connect(frontend: Frontend) -> int | None:
            chosen = memory.connect(frontend)
            return None if chosen is None else backends.index(chosen)

        yield memory, backends, connect, memory.flush
        return

    def connect_through_kernel(frontend: Frontend) -> int | None:
        try:
            return int(node.ask(frontend)[0].split()[0].removeprefix("pod-"))
        except ConnectionRefusedError:
            return None

    dialect = IPV6 if request.param == "linux6" else IPV4
    async with node_in(request.getfixturevalue("namespace"), tmp_path, dialect) as node:
        yield node.rules, node.backends(0, 1, 2), connect_through_kernel, lambda: node.nft("flush", "ruleset")


class TestServiceRules:
    async def test_service_connections_are_spread_evenly_across_backends(self, service_rules):
        rules, backends, connect, _flush = service_rules
        await rules.replace({WEB: ForwardingRule("a/web:http", backends)})
        assert_even(Counter(str(connect(WEB)) for _ in range(30)), ["0", "1", "2"])

    async def test_service_without_backends_refuses_connections(self, service_rules):
        rules, backends, connect, _flush = service_rules
        await rules.replace({WEB: ForwardingRule("a/web", ())})
        assert connect(WEB) is None
        await rules.change({WEB: ForwardingRule("a/web", backends[:1])}, [])
        assert connect(WEB) == 0
        await rules.change({WEB: ForwardingRule("a/web", ())}, [])
        assert connect(WEB) is None
        await rules.change({}, [WEB])
        await rules.change({WEB: ForwardingRule("a/web", backends[1:2])}, [])
        assert connect(WEB) == 1

    async def test_changing_one_service_rule_does_not_affect_other_services(self, service_rules):
        rules, backends, connect, _flush = service_rules
        other = Frontend("10.96.7.2", TCP, 80)
        await rules.replace(
            {WEB: ForwardingRule("a/web", backends[:1]), other: ForwardingRule("a/other", backends[1:2])}
        )
        await rules.change({WEB: ForwardingRule("a/web", backends[2:])}, [])
        assert (connect(WEB), connect(other)) == (2, 1)
        await rules.change({}, [WEB])
        assert connect(other) == 1

    async def test_session_affinity_keeps_a_client_on_the_same_backend(self, service_rules):
        rules, backends, connect, _flush = service_rules
        await rules.replace({WEB: ForwardingRule("a/web", backends, affinity_seconds=100)})
        first = connect(WEB)
        assert {connect(WEB) for _ in range(6)} == {first}
        rest = tuple(backend for number, backend in enumerate(backends) if number != first)
        await rules.change({WEB: ForwardingRule("a/web", rest, affinity_seconds=100)}, [])
        second = connect(WEB)
        assert second != first
        assert {connect(WEB) for _ in range(6)} == {second}
        # Change the affinity timeout, then disable affinity.
        await rules.change({WEB: ForwardingRule("a/web", backends, affinity_seconds=50)}, [])
        assert len({connect(WEB) for _ in range(6)}) == 1
        await rules.change({WEB: ForwardingRule("a/web", backends)}, [])
        assert {connect(WEB) for _ in range(6)} == {0, 1, 2}

    async def test_flushed_service_rules_are_detected_and_can_be_reinstalled(self, service_rules):
        rules, backends, connect, flush = service_rules
        desired = {WEB: ForwardingRule("a/web", backends[:1])}
        await rules.replace(desired)
        assert await rules.intact()
        flush()
        assert not await rules.intact()
        with pytest.raises(NetworkError):
            await rules.change({WEB: ForwardingRule("a/web", backends[1:2])}, [])
        await rules.replace(desired)
        assert await rules.intact()
        assert connect(WEB) == 0

    async def test_removing_rule_for_an_unknown_service_address_fails_and_changes_no_service_rule(
        self, service_rules
    ):
        rules, backends, connect, _flush = service_rules
        await rules.replace({WEB: ForwardingRule("a/web", backends[:1])})
        with pytest.raises(NetworkError):
            await rules.change({WEB: ForwardingRule("a/web", ())}, [PORT])
        assert connect(WEB) == 0

    async def test_conntrack_usage_returns_an_entry_count_below_the_limit(self, service_rules):
        rules, _backends, _connect, _flush = service_rules
        entries, limit = await rules.conntrack_usage()
        assert 0 <= entries < limit

    async def test_clearing_service_rules_removes_them_and_is_idempotent(self, service_rules):
        rules, backends, _connect, _flush = service_rules
        await rules.replace({WEB: ForwardingRule("a/web", backends)})
        await rules.clear()
        assert not await rules.intact()
        await rules.clear()


@pytest.mark.root
class TestTraffic:
    async def test_pod_is_reachable_from_pods_and_the_node_and_its_traffic_is_counted(self, each_node):
        target = Frontend(each_node.pods[1].address, TCP, 8080)
        assert each_node.ask(target, pod=0) == [f"pod-1 {each_node.pods[0].address}"]
        assert each_node.ask(target) == ["pod-1 10.244.1.1"]
        before = await each_node.network.traffic("uid-1")
        each_node.ask(target, pod=0, times=20)
        after = await each_node.network.traffic("uid-1")
        assert after.received_packets >= before.received_packets + 60
        assert after.sent_bytes > before.sent_bytes

    async def test_tcp_and_udp_connections_are_spread_evenly_across_three_backends(self, each_node):
        forwarding = ForwardingRule("a/web:http", each_node.backends(0, 1, 2))
        await each_node.rules.replace({WEB: forwarding, WEB_UDP: forwarding})
        for frontend in (WEB, WEB_UDP):
            assert_even(names(each_node.ask(frontend, times=300)), ["pod-0", "pod-1", "pod-2"])
        # Connect from a pod that is itself a backend.
        assert len(names(each_node.ask(WEB, pod=0, times=30))) == 3

    async def test_a_pod_reaches_itself_through_a_service(self, each_node):
        await each_node.rules.replace({WEB: ForwardingRule("a/web", each_node.backends(0))})
        assert each_node.ask(WEB, pod=0) == ["pod-0 10.244.1.1"]
        assert each_node.ask(WEB, pod=1) == [f"pod-0 {each_node.pods[1].address}"]

    async def test_node_port_is_served_on_the_node_addresses(self, each_node):
        forwarding = ForwardingRule("a/web", each_node.backends(0, 1), masquerade=True)
        udp = PORT._replace(transport=UDP)
        await each_node.rules.replace({PORT: forwarding, udp: forwarding})
        assert len(names(each_node.ask(PORT, pod=2, times=4, address="10.244.1.1"))) == 2
        assert each_node.ask(udp, pod=2, address="10.244.1.1")[0].endswith(" 10.244.1.1")
        await each_node.rules.change({PORT: ForwardingRule("a/web", (), masquerade=True)}, [])
        with pytest.raises(ConnectionRefusedError):
            each_node.ask(PORT, pod=2, address="10.244.1.1")

    async def test_service_ip_without_backends_refuses_connections_from_node_and_pods_immediately(
        self, each_node
    ):
        await each_node.rules.replace(
            {WEB: ForwardingRule("a/web", ()), WEB_UDP: ForwardingRule("a/web", ())}
        )
        unassigned = Frontend("10.96.7.77", TCP, 80)
        for frontend in (*[WEB] * 10, WEB_UDP, unassigned):
            for pod in (None, 0):
                # If the node rejects its own outgoing datagram, send(2) fails with EPERM.
                with pytest.raises((ConnectionRefusedError, PermissionError)):
                    each_node.ask(frontend, pod=pod)

    async def test_node_address_inside_the_service_cidr_stays_reachable(self, each_node):
        await each_node.rules.replace({})
        servers = Servers(each_node.dialect)
        servers.start(each_node.namespace, "dns", address="10.96.0.10", port=53)
        try:
            local_dns = Frontend("10.96.0.10", UDP, 53)
            assert each_node.ask(local_dns, pod=0) == [f"dns {each_node.pods[0].address}"]
            assert names(each_node.ask(local_dns)) == {"dns": 1}
            assert names(each_node.ask(local_dns._replace(transport=TCP))) == {"dns": 1}
        finally:
            servers.stop()

    async def test_established_connections_survive_service_rule_changes(self, each_node):
        await each_node.rules.replace({WEB: ForwardingRule("a/web", each_node.backends(0))})
        target = (each_node.dialect.at(WEB.address), WEB.port)
        client = netns.run_inside(Path(each_node.pods[1].netns), lambda: connected(target, TCP))
        with closing(client):
            for step in range(3):
                client.send(b"?")
                assert client.recv(100).decode().startswith("pod-0 ")
                if step == 0:
                    await each_node.rules.change({WEB: ForwardingRule("a/web", each_node.backends(1))}, [])
                else:
                    await each_node.rules.replace({WEB: ForwardingRule("a/web", each_node.backends(2))})
            assert names(each_node.ask(WEB)) == {"pod-2": 1}

    async def test_udp_client_moves_to_the_new_backend_after_a_service_rule_change(self, each_node):
        await each_node.rules.replace({WEB_UDP: ForwardingRule("a/dns", each_node.backends(0))})
        target = (each_node.dialect.at(WEB_UDP.address), WEB_UDP.port)
        client = netns.run_inside(Path(each_node.pods[2].netns), lambda: connected(target, UDP))
        with closing(client):
            for backend in (0, 1, 0):
                await each_node.rules.change(
                    {WEB_UDP: ForwardingRule("a/dns", each_node.backends(backend))}, []
                )
                client.send(b"?")
                assert client.recv(100).decode().startswith(f"pod-{backend} ")

    async def test_nft_command_can_list_and_parse_the_installed_service_rules(self, each_node):
        frontends = [Frontend("10.96.7.1", transport, 80) for transport in Transport]
        plain = ForwardingRule("a/web:http", each_node.backends(0, 1, 2))
        sticky = ForwardingRule("a/sticky", each_node.backends(0, 1), affinity_seconds=10800, masquerade=True)
        await each_node.rules.replace(
            dict.fromkeys(frontends, plain) | {PORT: sticky, WEB._replace(port=81): ForwardingRule("x", ())}
        )
        listed = each_node.nft("list", "ruleset")
        dialect = each_node.dialect
        frontend = each_node.dialect.translate_frontend(frontends[2])
        backend = dialect.at(each_node.pods[0].address)
        assert 'comment "a/web:http"' in listed
        assert f"{frontend.address} . sctp . 80 : goto {chain_of(frontend)}" in listed
        assert re.search(rf"dnat {dialect.name} to numgen inc mod 3 (offset \d+ )?map @endpoints", listed)
        assert f" : {backend} . 8080" in listed
        assert f"ct original {dialect.name} daddr {dialect.at('10.96.0.0/16')}" in listed
        assert "reject with tcp reset" in listed
        assert "meta mark set meta mark | 0x00004000" in listed
        # nft must be able to parse its own output.
        each_node.nft("-c", "-f", "-", stdin="flush ruleset\n" + listed)

    async def test_error_for_failed_service_rule_change_names_the_netlink_operation(self, each_node):
        desired = {WEB: ForwardingRule("a/web", each_node.backends(0))}
        await each_node.rules.replace(desired)
        dialect = each_node.dialect
        element = f"{{ {dialect.at(WEB.address)} . tcp . 80 }}"
        each_node.nft("delete", "element", dialect.name, "edgekube", "services", element)
        assert not await each_node.rules.intact()
        with pytest.raises(NetworkError, match=r"elements of services: No such file"):
            await each_node.rules.change({}, [WEB])

    async def test_service_rule_integrity_check_ignores_other_nftables_tables_but_detects_a_flushed_chain(
        self, each_node
    ):
        await each_node.rules.replace(
            {WEB: ForwardingRule("a/web", each_node.backends(0, 1, 2), affinity_seconds=9)}
        )
        assert await each_node.rules.intact()
        each_node.nft("add", "table", "ip", "somebody")
        assert await each_node.rules.intact()
        each_node.nft("flush", "chain", each_node.dialect.name, "edgekube", "postrouting")
        assert not await each_node.rules.intact()


@pytest.mark.root
class TestLinuxPodNetwork:
    async def test_pod_network_recovers_all_attached_pods_after_a_restart(self, namespace, tmp_path):
        first = linux(namespace, tmp_path)
        await first.prepare()
        pods = [await first.attach(f"uid-{number}", "web", sysctls={}) for number in range(3)]
        second = linux(namespace, tmp_path)
        await second.prepare()
        assert list(await second.list()) == pods
        # If the state file is corrupted, the attachments are recovered from the kernel.
        for file in tmp_path.rglob("addresses.json"):
            file.write_text("{ damaged")
        third = linux(namespace, tmp_path)
        await third.prepare()
        assert sorted(await third.list(), key=lambda pod: pod.uid) == pods
        assert (await third.attach("uid-9", "web", sysctls={})).address not in {pod.address for pod in pods}
        await third.clear()
        first.close()
        second.close()
        assert list(await third.list()) == []
        assert not Path(pods[0].netns).exists()

    async def test_ipv6_only_pod_network_gives_each_pod_one_address_and_adds_routes_to_other_nodes(
        self, namespace, tmp_path
    ):
        for command in (
            "ip link add lan0 type bridge",
            "ip link set lan0 up",
            "ip address add fd60::1/64 dev lan0 nodad",
            "ip route add fd61::/64 via fd60::9",
        ):
            subprocess.run(command.split(), check=True, timeout=10)
        addressing = NodeNetworkConfig(
            pod_cidr="",
            cluster_cidr="",
            service_cidr="",
            pod_cidr6="fd00:244:0:1::/64",
            cluster_cidr6="fd00:244::/48",
            service_cidr6="fd96::/112",
            addresses=("fd96::a",),
        )
        network = LinuxPodNetwork(addressing, tmp_path, prefix=f"{namespace.name}-")
        await network.prepare()
        try:
            pod = await network.attach("uid", "web", sysctls={})
            assert pod.addresses == ("fd00:244:0:1::2",)
            again = LinuxPodNetwork(addressing, tmp_path, prefix=f"{namespace.name}-")
            assert list(await again.list()) == [pod]
            devices = set()
            for _ in range(2):
                await network.set_peers({"far": Peer("fd61::2", "fd00:244:0:2::/64")}, own="fd60::1")
                assert routes("-6")["fd00:244:0:2::/64"] == "fd00:244:0:2::1"
                devices.add(socket.if_nametoindex("ekvx"))
            # Recreating the VXLAN device on every sync would lose packets.
            assert len(devices) == 1
        finally:
            await network.clear()

    async def test_pod_gets_the_same_address_after_losing_its_network_namespace(self, namespace, tmp_path):
        network = linux(namespace, tmp_path)
        await network.prepare()
        kept, *lost = [
            await network.attach(uid, "web", sysctls={}) for uid in ("kept", "back", "gone", "late")
        ]
        for pod in lost:
            subprocess.run(["ip", "link", "delete", pod.interface], check=True, timeout=10)
            netns.remove(Path(pod.netns))
        again = linux(namespace, tmp_path)
        await again.prepare()
        assert await again.attach("back", "web", sysctls={}) == lost[0]
        await again.detach("gone")
        assert list(await again.list()) == [kept, lost[0], lost[2]]
        await again.renumber("10.244.77.0/24")
        assert list(await again.list()) == [kept, lost[0]]
        await again.clear()
        network.close()

    async def test_pod_network_attach_recreates_a_network_namespace_that_was_unmounted(
        self, namespace, tmp_path
    ):
        network = linux(namespace, tmp_path)
        await network.prepare()
        pod = await network.attach("uid", "web", sysctls={})
        # Simulate a crash between umount and unlink. The namespace has no name, but the interface still
        # exists.
        with Path(pod.netns).open("rb") as held:
            netns.remove(Path(pod.netns))
            Path(pod.netns).touch()
            assert await network.attach("uid", "web", sysctls={}) == pod
            assert is_namespace(Path(pod.netns))
            assert list(await network.list()) == [pod]
            assert held
        await network.clear()

    async def test_pod_sysctls_apply_only_to_the_pod_network_namespace(self, namespace, tmp_path):
        network = linux(namespace, tmp_path)
        await network.prepare()
        pod = await network.attach(
            "uid", "web", sysctls={"net.core.somaxconn": "77", "kernel.shm_rmid_forced": "1"}
        )

        def read(name: str) -> str:
            return Path("/proc/sys/net", name).read_text().strip()

        assert netns.run_inside(Path(pod.netns), lambda: read("core/somaxconn")) == "77"
        assert netns.run_inside(Path(pod.netns), lambda: read("ipv4/ip_unprivileged_port_start")) == "0"
        assert read("core/somaxconn") != "77"
        for bad in ("net.core.nonsense", "net/../kernel/core_pattern"):
            with pytest.raises(NetworkError, match="sysctl"):
                await network.attach("other", "web", sysctls={bad: "1"})
        await network.clear()

    async def test_pod_interfaces_use_the_configured_mtu(self, namespace, tmp_path):
        addressing = NodeNetworkConfig(
            pod_cidr="10.244.1.0/28", cluster_cidr="10.244.0.0/16", service_cidr="10.96.0.0/16", mtu=1400
        )
        network = LinuxPodNetwork(addressing, tmp_path, prefix=f"{namespace.name}-")
        await network.prepare()
        pod = await network.attach("uid", "web", sysctls={})

        def size(interface: str) -> int:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                answer = fcntl.ioctl(sock, 0x8921, struct.pack("16si12x", interface.encode(), 0))
            return struct.unpack("16si12x", answer)[1]

        assert netns.run_inside(Path(pod.netns), lambda: size("eth0")) == 1400
        assert size(pod.interface) == 1400
        await network.clear()

    async def test_pod_bandwidth_limits_create_ingress_and_egress_tc_qdiscs(self, namespace, tmp_path):
        network = linux(namespace, tmp_path)
        await network.prepare()
        limits = Bandwidth(ingress=8_000_000, egress=2_000_000)
        pod = await network.attach("uid", "web", sysctls={}, bandwidth=limits)

        def queue(interface: str) -> str:
            line = ["tc", "qdisc", "show", "dev", interface]
            return subprocess.run(line, check=True, capture_output=True, text=True, timeout=10).stdout

        assert "tbf" in queue(pod.interface)
        assert "rate 8Mbit burst 50000b" in queue(pod.interface)
        assert "rate 2Mbit burst 32Kb" in netns.run_inside(Path(pod.netns), lambda: queue("eth0"))
        # Calling `attach` again applies the new limits.
        await network.attach("uid", "web", sysctls={}, bandwidth=Bandwidth(egress=100_000_000_000))
        assert "tbf" not in queue(pod.interface)
        assert "rate 100Gbit" in netns.run_inside(Path(pod.netns), lambda: queue("eth0"))
        await network.attach("uid", "web", sysctls={})
        assert "tbf" not in netns.run_inside(Path(pod.netns), lambda: queue("eth0"))
        await network.clear()

    async def test_egress_bandwidth_limit_throttles_a_burst_from_a_pod(self, namespace, tmp_path):
        network = linux(namespace, tmp_path)
        await network.prepare()
        pod = await network.attach("uid", "web", sysctls={}, bandwidth=Bandwidth(egress=80_000))
        with closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sink:
            sink.bind((ADDRESSING.gateways[0], 9))
            with closing(
                netns.run_inside(Path(pod.netns), lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            ) as source:
                # Send four times the capacity of the bucket and the queue at once. The excess must be
                # dropped.
                source.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
                source.setblocking(False)
                for _ in range(280):
                    with suppress(BlockingIOError):
                        source.sendto(b"x" * 1000, (ADDRESSING.gateways[0], 9))
                seen = await network.traffic("uid")
        assert seen.sent_bytes < 140_000
        await network.clear()

    async def test_changing_the_pod_cidr_affects_new_pods_and_keeps_existing_pods_reachable(
        self, namespace, tmp_path
    ):
        network = linux(namespace, tmp_path)
        await network.prepare()
        old = await network.attach("old", "web", sysctls={})
        await network.renumber("10.244.9.0/24")
        new = await network.attach("new", "web", sysctls={})
        assert new.address.startswith("10.244.9.")
        assert await network.attach("old", "web", sysctls={}) == old
        servers = Servers()
        servers.start(Path(old.netns), "old")
        try:
            answers = netns.run_inside(Path(new.netns), lambda: ask((old.address, 8080), TCP))
        finally:
            servers.stop()
        assert answers == f"old {new.address}"

        def listed(*command: str) -> str:
            return subprocess.run(command, check=True, capture_output=True, text=True, timeout=10).stdout

        assert "ip saddr 10.244.9.0/24" in listed("nft", "list", "table", "ip", "edgekube-pods")
        assert "10.244.1.1/32" in listed("ip", "addr", "show", "ek0")
        # The old gateway address is removed with the last pod of the old CIDR.
        await network.detach("old")
        await network.prepare()
        shown = listed("ip", "addr", "show", "ek0")
        assert "10.244.1.1/32" not in shown
        assert "10.96.0.10/32" in shown
        await network.clear()

    async def test_existing_pod_keeps_its_ipv6_address_when_the_pod_cidr_of_the_node_changes(
        self, namespace, tmp_path
    ):
        network = linux6(namespace, tmp_path)
        await network.prepare()
        old = await network.attach("old", "web", sysctls={})
        await network.renumber("10.244.9.0/24", "fd00:10:244:9::/64")
        new = await network.attach("new", "web", sysctls={})
        assert new.secondary_address.startswith("fd00:10:244:9::")
        again = linux6(namespace, tmp_path)
        await again.prepare()
        for each in (network, again):
            assert {pod.uid: pod.secondary_address for pod in await each.list()} == {
                "old": old.secondary_address,
                "new": new.secondary_address,
            }
        await network.clear()
        again.close()

    @pytest.mark.parametrize("uid", ["", "../x", "a/b", ".."])
    async def test_pod_network_attach_rejects_pod_uids_that_are_not_valid_file_names(
        self, namespace, tmp_path, uid
    ):
        with pytest.raises(NetworkError, match="cannot be used as a file name"):
            await linux(namespace, tmp_path).attach(uid, "web", sysctls={})

    async def test_pod_network_adds_updates_and_removes_routes_to_nodes_on_the_lan(self, namespace, tmp_path):
        network = linux(namespace, tmp_path, mode=RoutingMode.ROUTES)
        await network.prepare()
        lan = ["ip", "link", "add", "lan0", "type", "bridge"]
        for command in (
            lan,
            ["ip", "addr", "add", "10.50.0.1/24", "dev", "lan0"],
            ["ip", "link", "set", "lan0", "up"],
        ):
            subprocess.run(command, check=True, timeout=10)
        near = {"b": Peer("10.50.0.2", "10.244.2.0/24"), "c": Peer("10.50.0.3", "10.244.3.0/24")}
        await network.set_peers(near)
        assert routes() == {"10.244.2.0/24": "10.50.0.2", "10.244.3.0/24": "10.50.0.3"}
        moved = {"b": Peer("10.50.0.9", "10.244.2.0/24"), "far": Peer("10.60.0.1", "10.244.9.0/24")}
        with pytest.raises(NetworkError, match=r"10\.244\.9\.0/24 via 10\.60\.0\.1"):
            await network.set_peers(moved)
        assert routes() == {"10.244.2.0/24": "10.50.0.9"}
        await network.clear()
        assert routes() == {}


def routes(family: str = "-4") -> dict[str, str]:
    listed = subprocess.run(
        ["ip", family, "route"], check=True, capture_output=True, text=True, timeout=10
    ).stdout
    return {line.split()[0]: line.split()[2] for line in listed.splitlines() if " via " in line}


@asynccontextmanager
async def running_proxy(node, *, batch_seconds, check_seconds):
    """Run the node's service proxy with one Service at `WEB` whose backend is pod 0."""
    cache = ClusterCache()
    dialect = node.dialect
    rules = nftables(node.dialect)
    rules.dialect = IPV4  # The proxy passes real addresses, which need no translation.
    address = dialect.at(WEB.address)
    port = core_v1.ServicePort(name="http", port=80)
    spec = core_v1.ServiceSpec(cluster_ip=address, cluster_ips=(address,), ports=(port,))
    cache.services.replace(
        [core_v1.Service(metadata=meta_v1.ObjectMeta(namespace="a", name="web"), spec=spec)]
    )
    cache.pods.replace(())
    cache.endpoint_slices.replace([endpoint_slice(dialect.at(node.pods[0].address))])
    proxy = asyncio.create_task(
        ServiceProxy(cache, rules, "here", batch_seconds=batch_seconds, check_seconds=check_seconds).run()
    )
    try:
        async with asyncio.timeout(40):
            yield cache, rules
    finally:
        proxy.cancel()
        with pytest.raises(asyncio.CancelledError):
            await proxy
        rules.close()


async def wait_for_backend(node, expected: int) -> None:
    """Wait until the pod with the index `expected` answers for the Service."""
    while True:
        with suppress(ConnectionRefusedError):
            if names(await asyncio.to_thread(node.ask, WEB)) == {f"pod-{expected}": 1}:
                return
        await asyncio.sleep(0.02)


@pytest.mark.root
async def test_service_proxy_applies_endpoint_changes_and_restores_flushed_rules(each_node):
    async with running_proxy(each_node, batch_seconds=0.01, check_seconds=0.05) as (cache, rules):
        await wait_for_backend(each_node, 0)
        cache.endpoint_slices.set(endpoint_slice(each_node.dialect.at(each_node.pods[1].address)))
        await wait_for_backend(each_node, 1)
        each_node.nft("flush", "ruleset")
        while not await rules.intact():
            await asyncio.sleep(0.02)
        await wait_for_backend(each_node, 1)


@pytest.mark.root
async def test_service_proxy_combines_500_rapid_endpoint_changes_into_a_few_batches(each_node):
    batch_seconds = 0.1
    loop = asyncio.get_running_loop()
    async with running_proxy(each_node, batch_seconds=batch_seconds, check_seconds=60) as (cache, rules):
        await wait_for_backend(each_node, 0)
        # The rules take effect just before their batch is counted, so read the counter in the writer's
        # thread.
        steps = await rules.kernel.run_in_thread(lambda: rules.kernel.sent_steps)
        start = loop.time()
        for number in range(500):
            cache.endpoint_slices.set(endpoint_slice(each_node.dialect.at(f"10.244.9.{number % 250 + 1}")))
            await asyncio.sleep(0.002)
        cache.endpoint_slices.set(endpoint_slice(each_node.dialect.at(each_node.pods[2].address)))
        await wait_for_backend(each_node, 2)
        batches = (loop.time() - start) / batch_seconds + 2
        # Changing an address takes two steps, which delete one element and add another.
        assert 2 <= rules.kernel.sent_steps - steps <= 2 * batches


def endpoint_slice(address: str) -> discovery_v1.EndpointSlice:
    return discovery_v1.EndpointSlice(
        metadata=meta_v1.ObjectMeta(
            namespace="a", name="web-1", labels={"kubernetes.io/service-name": "web"}
        ),
        address_type="IPv6" if ":" in address else "IPv4",
        endpoints=(discovery_v1.Endpoint(addresses=(address,)),),
        ports=(discovery_v1.EndpointPort(name="http", port=8080),),
    )


@pytest.mark.root
class TestTwoNodes:
    """Two nodes on one LAN. A thread in the second node's namespace makes that node's calls."""

    async def test_pods_reach_pods_and_services_across_nodes(self, node, tmp_path):
        other = Path(f"{node.namespace}-b")
        netns.create(other)
        servers = Servers()
        try:
            link = f"ip link add lan0 type veth peer name lan0 netns {other.name}"
            for where, command in (
                (node.namespace, link),
                (node.namespace, "ip addr add 10.50.0.1/24 dev lan0"),
                (node.namespace, "ip link set lan0 up"),
                (other, "ip addr add 10.50.0.2/24 dev lan0"),
                (other, "ip link set lan0 up"),
            ):
                netns.run_inside(
                    where, lambda command=command: subprocess.run(command.split(), check=True, timeout=10)
                )
            addressing = NodeNetworkConfig(
                pod_cidr="10.244.2.0/24", cluster_cidr="10.244.0.0/16", service_cidr="10.96.0.0/16"
            )
            second = LinuxPodNetwork(addressing, tmp_path / "b", prefix=f"{other.name}-")
            netns.enter(other)
            try:
                await second.prepare()
            finally:
                netns.enter(node.namespace)
            far = await second.attach("far", "far", sysctls={})
            servers.start(Path(far.netns), "far")
            servers.start(other, "host", address="10.50.0.2", port=9090)
            await node.network.set_peers({"b": Peer("10.50.0.2", "10.244.2.0/24")})
            await second.set_peers({"a": Peer("10.50.0.1", "10.244.1.0/28")})
            await node.rules.replace({WEB: ForwardingRule("a/web", (Backend(far.address, 8080),))})
            near = node.pods[0].address
            assert node.ask(Frontend(far.address, TCP, 8080), pod=0) == [f"far {near}"]
            assert node.ask(WEB, pod=0) == [f"far {near}"]
            assert node.ask(WEB) == ["far 10.244.1.1"]
            # Traffic that leaves the cluster is masqueraded with the node's address.
            assert node.ask(Frontend("10.50.0.2", TCP, 9090), pod=0) == ["host 10.50.0.1"]
            await second.clear()
        finally:
            servers.stop()
            netns.remove(other)
