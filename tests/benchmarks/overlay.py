"""Measures the pod network between nodes.

It reports the CPU time needed to maintain routes to peers, and compares throughput and latency with a plain
veth pair.

Run it as root with `python tests/benchmarks/overlay.py [peers] [seconds]`. The benchmark uses separate
network namespaces and only prints its results.
"""

import asyncio
import contextlib
import multiprocessing
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from edgekube.lib.process.namespaces import in_thread
from edgekube.network import netns
from edgekube.network.base import Backend, ForwardingRule, Frontend, Peer, Transport
from edgekube.network.config import NodeNetworkConfig
from edgekube.network.nftables.service_layout import ClusterCidrs
from edgekube.network.nftables.service_rules import NftablesServiceRules
from edgekube.network.peer_routes import RoutingMode
from edgekube.network.pods.linux import LinuxPodNetwork

CHUNK = 1 << 16
SERVICE = "10.96.0.1"
TAG = f"ekb{time.time_ns() & 0xFFFFFF:x}"


def ip(namespace: Path, line: str) -> None:
    netns.run_inside(namespace, lambda: subprocess.run(f"ip {line}".split(), check=True))


@contextlib.contextmanager
def namespaces(*names: str) -> Iterator[list[Path]]:
    paths = [Path(f"/run/netns/{TAG}{name}") for name in names]
    for path in paths:
        netns.create(path)
    try:
        yield paths
    finally:
        for path in paths:
            netns.remove(path)


def sink(namespace: Path, ready: "multiprocessing.synchronize.Event") -> None:
    netns.enter(namespace)
    with socket.create_server(("0.0.0.0", 9000)) as listener:
        ready.set()
        connection, _ = listener.accept()
        with connection:
            while connection.recv(CHUNK):
                pass


def throughput(source: Path, target: Path, address: str, seconds: float) -> float:
    """Return the throughput of one TCP connection in Gbit/s."""
    ready = multiprocessing.Event()
    process = multiprocessing.Process(target=sink, args=(target, ready))
    process.start()
    ready.wait(10)

    def send() -> float:
        sent = 0
        data = bytes(CHUNK)
        with socket.create_connection((address, 9000), timeout=10) as client:
            start = time.perf_counter()
            while time.perf_counter() - start < seconds:
                sent += client.send(data)
            return sent * 8 / (time.perf_counter() - start) / 1e9

    try:
        return netns.run_inside(source, send)
    finally:
        process.join(10)


def round_trip_time(source: Path, target: Path, address: str, seconds: float) -> float:
    """Return the mean UDP round-trip time in microseconds."""
    server = netns.run_inside(target, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    client = netns.run_inside(source, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    with server, client:
        server.bind(("0.0.0.0", 9001))
        client.connect((address, 9001))
        count = 0
        start = time.perf_counter()
        while time.perf_counter() - start < seconds:
            client.send(b"?")
            _, peer = server.recvfrom(10)
            server.sendto(b"!", peer)
            client.recv(10)
            count += 1
        return (time.perf_counter() - start) / count * 1e6


def addressing(number: int, mode: RoutingMode) -> NodeNetworkConfig:
    return NodeNetworkConfig(
        pod_cidr=f"10.244.{number}.0/24", cluster_cidr="10.240.0.0/12", service_cidr="10.96.0.0/16", mode=mode
    )


async def measure_peer_updates(namespace: Path, state: Path, count: int) -> None:
    """Print the CPU time that a node needs to maintain routes to `count` peers."""
    ip(namespace, "link add lan0 type bridge")
    ip(namespace, "addr add 10.60.0.1/16 dev lan0")
    ip(namespace, "link set lan0 up")
    for mode in (RoutingMode.ROUTES, RoutingMode.VXLAN):
        network = LinuxPodNetwork(addressing(0, mode), state / mode)
        await network.prepare()
        peers = {
            f"n{number}": Peer(
                f"10.60.{number // 250}.{number % 250 + 2}", f"10.{245 + number // 256}.{number % 256}.0/24"
            )
            for number in range(count)
        }
        results = []
        for label in ("first", "nothing changed", "one moved"):
            if label == "one moved":
                peers["n7"] = Peer("10.60.99.99", peers["n7"].pod_cidr)
            start = time.process_time()
            await network.set_peers(peers, own="10.60.0.1")
            results.append(f"{label} {(time.process_time() - start) * 1e3:.0f}")
        print(f"{mode}, {count} peers, ms CPU: {', '.join(results)}")
        await network.clear()


async def measure_traffic(one: Path, two: Path, state: Path, seconds: float) -> None:
    """Print the throughput and latency of each routing mode."""
    ip(one, f"link add eth0 type veth peer name eth0 netns {two.name}")
    for namespace, host in ((one, 1), (two, 2)):
        ip(namespace, f"addr add 10.60.0.{host}/24 dev eth0")
        ip(namespace, "link set eth0 up")
    line = "{:<15} {:5.1f} Gbit/s {:6.1f} µs round trip"
    rows = [
        (
            "bare veth",
            throughput(one, two, "10.60.0.2", seconds),
            round_trip_time(one, two, "10.60.0.2", seconds),
        )
    ]
    for mode in (RoutingMode.ROUTES, RoutingMode.VXLAN):
        networks = []
        for number, namespace in ((1, one), (2, two)):
            network = LinuxPodNetwork(
                addressing(number, mode), state / f"{mode}{number}", prefix=f"{namespace.name}-"
            )
            with inside(namespace):
                await network.prepare()
            networks.append(network)
        pods = [await network.attach("pod", "pod", sysctls={}) for network in networks]
        near = await networks[0].attach("near", "near", sysctls={})
        for number, network in enumerate(networks, 1):
            other = 3 - number
            await network.set_peers(
                {"other": Peer(f"10.60.0.{other}", f"10.244.{other}.0/24")}, own=f"10.60.0.{number}"
            )
        source = Path(pods[0].netns)
        target = Path(pods[1].netns)
        if mode is RoutingMode.ROUTES:
            same_node_target = Path(near.netns)
            rows.append(
                (
                    "same node",
                    throughput(source, same_node_target, near.address, seconds),
                    round_trip_time(source, same_node_target, near.address, seconds),
                )
            )
        address = pods[1].address
        rows.append(
            (
                str(mode),
                throughput(source, target, address, seconds),
                round_trip_time(source, target, address, seconds),
            )
        )
        async with services(one, address):
            results = (
                throughput(source, target, SERVICE, seconds),
                round_trip_time(source, target, SERVICE, seconds),
            )
            rows.append((f"{mode} Service", *results))
        for network in networks:
            await network.clear()
    for row in rows:
        print(line.format(*row))


@contextlib.asynccontextmanager
async def services(node: Path, backend: str) -> AsyncIterator[None]:
    """Make the node forward a Service to `backend`, with 1,000 other Services configured."""
    ports = ((Transport.TCP, 9000), (Transport.UDP, 9001))
    desired = {
        Frontend(SERVICE, *port): ForwardingRule("bench/it", (Backend(backend, port[1]),)) for port in ports
    }
    for number in range(1000):
        other = Frontend(f"10.96.{number // 250 + 1}.{number % 250 + 1}", Transport.TCP, 80)
        desired[other] = ForwardingRule(f"bench/svc-{number}", (Backend("10.244.9.9", 80),))
    with inside(node):
        rules = NftablesServiceRules(ClusterCidrs(service_cidr="10.96.0.0/16", cluster_cidr="10.240.0.0/12"))
        await rules.replace(desired)
    yield
    await rules.clear()
    rules.close()


@contextlib.contextmanager
def inside(namespace: Path) -> Iterator[None]:
    """Enter a network namespace temporarily, so that the pod network's thread starts in it."""
    with Path("/proc/thread-self/ns/net").open("rb") as home:
        netns.enter(namespace)
        try:
            yield
        finally:
            netns.enter(Path(f"/proc/self/fd/{home.fileno()}"))


def main() -> None:
    peers = int((sys.argv[1:] or ["1000"])[0])
    seconds = float((sys.argv[2:] or ["2"])[0])
    with namespaces("many", "a", "b") as (many, one, two), tempfile.TemporaryDirectory() as state:
        netns.run_inside(many, lambda: asyncio.run(measure_peer_updates(many, Path(state), peers)))
        in_thread(lambda: asyncio.run(measure_traffic(one, two, Path(state), seconds)))


if __name__ == "__main__":
    main()
