"""Measures pod network setup, Service rule programming, DNS throughput and memory use.

Rules are programmed in a separate network namespace. DNS queries use the loopback interface.

Run it as root with `python tests/benchmarks/proxy.py [services] [endpoints]`. The benchmark only prints its
results.
"""

import asyncio
import contextlib
import socket
import struct
import sys
import tempfile
import threading
import time
from pathlib import Path

from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.network import netns
from edgekube.network.base import Backend, ForwardingRule, Frontend, Transport
from edgekube.network.config import NodeNetworkConfig
from edgekube.network.nftables.service_layout import ClusterCidrs
from edgekube.network.nftables.service_rules import NftablesServiceRules
from edgekube.network.pods.linux import LinuxPodNetwork
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.proxy.dns.server import DnsServer
from edgekube.proxy.services.proxy import ServiceProxy

QUERY_COUNT = 20000


def resident() -> float:
    """Return this process's resident memory in MB."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096 / 1e6


def service(number: int) -> core_v1.Service:
    return core_v1.Service(
        metadata=meta_v1.ObjectMeta(namespace="bench", name=f"svc-{number}"),
        spec=core_v1.ServiceSpec(
            cluster_ip=f"10.96.{number // 250 + 1}.{number % 250 + 1}",
            ports=(core_v1.ServicePort(name="http", port=80),),
        ),
    )


def endpoints(number: int, count: int, *, shift: int = 0) -> discovery_v1.EndpointSlice:
    addresses = tuple(
        discovery_v1.Endpoint(addresses=(f"10.244.{number % 250}.{index + shift + 1}",))
        for index in range(count)
    )
    return discovery_v1.EndpointSlice(
        metadata=meta_v1.ObjectMeta(
            namespace="bench", name=f"svc-{number}-x", labels={"kubernetes.io/service-name": f"svc-{number}"}
        ),
        address_type="IPv4",
        endpoints=addresses,
        ports=(discovery_v1.EndpointPort(name="http", port=8080),),
    )


async def rules(services: int, count: int) -> None:
    """Measure only the programming of nftables rules, without the rest of the proxy."""
    service_rules = NftablesServiceRules(
        ClusterCidrs(service_cidr="10.96.0.0/16", cluster_cidr="10.244.0.0/16")
    )
    desired = {
        Frontend(f"10.96.{number // 250 + 1}.{number % 250 + 1}", Transport.TCP, 80): ForwardingRule(
            f"bench/svc-{number}",
            tuple(Backend(f"10.244.{number % 250}.{index + 1}", 8080) for index in range(count)),
        )
        for number in range(services)
    }
    for _again in range(3):
        sent = service_rules.kernel.sent_bytes
        start = time.perf_counter()
        await service_rules.replace(desired)
        print(
            f"full {services}x{count}: {(time.perf_counter() - start) * 1e3:.0f} ms, "
            f"{service_rules.kernel.sent_bytes - sent} bytes"
        )
    frontend = next(iter(desired))
    timings = []
    for step in range(50):
        changed = ForwardingRule("bench/svc-0", (Backend("10.244.9.9", 8080 + step),))
        sent = service_rules.kernel.sent_bytes
        start = time.perf_counter()
        await service_rules.change({frontend: changed}, [])
        timings.append((time.perf_counter() - start) * 1e3)
    print(f"one change: median {sorted(timings)[25]:.2f} ms, {service_rules.kernel.sent_bytes - sent} bytes")
    for label in ("first integrity check", "second integrity check"):
        start = time.perf_counter()
        assert await service_rules.intact()
        print(f"{label}: {(time.perf_counter() - start) * 1e3:.2f} ms")
    service_rules.close()


async def pods(state: Path) -> None:
    """Measure attaching and detaching 20 pods."""
    addressing = NodeNetworkConfig(
        pod_cidr="10.244.1.0/24", cluster_cidr="10.244.0.0/16", service_cidr="10.96.0.0/16"
    )
    network = LinuxPodNetwork(addressing, state, prefix=f"ekbench-{time.time_ns():x}-")
    await network.prepare()
    for label, step in (
        ("attach", lambda uid: network.attach(uid, "bench", sysctls={})),
        ("attach again", lambda uid: network.attach(uid, "bench", sysctls={})),
        ("traffic", network.traffic),
        ("detach", network.detach),
    ):
        timings = []
        for number in range(20):
            start = time.perf_counter()
            await step(f"pod-{number}")
            timings.append((time.perf_counter() - start) * 1e3)
        print(f"{label}: median {sorted(timings)[10]:.2f} ms, worst {max(timings):.2f} ms")
    await network.clear()


async def loop(services: int, count: int) -> None:
    """Measure the whole proxy under 500 endpoint changes a second."""
    cache = ClusterCache()
    cache.services.replace(service(number) for number in range(services))
    cache.endpoint_slices.replace(endpoints(number, count) for number in range(services))
    cache.pods.replace(())
    service_rules = NftablesServiceRules(
        ClusterCidrs(service_cidr="10.96.0.0/16", cluster_cidr="10.244.0.0/16")
    )
    proxy = ServiceProxy(cache, service_rules, "bench")
    start = time.perf_counter()
    task = asyncio.create_task(proxy.run())
    while not service_rules.kernel.sent_bytes:
        await asyncio.sleep(0.001)
    print(f"proxy, plan and program {services}x{count}: {(time.perf_counter() - start) * 1e3:.0f} ms")
    sent = service_rules.kernel.sent_bytes
    used = time.process_time()
    for step in range(1000):
        cache.endpoint_slices.set(endpoints(step % services, count, shift=step % 7 + 1))
        await asyncio.sleep(0.002)
    await asyncio.sleep(0.3)
    print(
        f"1000 changes: {time.process_time() - used:.2f} s CPU, "
        f"{service_rules.kernel.sent_bytes - sent} bytes, RSS {resident():.1f} MB"
    )
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
    await service_rules.clear()
    service_rules.close()


def send_queries(address: str, names: list[str]) -> None:
    """Send DNS queries, with 32 in flight, and print the number of responses per second."""
    queries = [
        struct.pack(">HHHHHH", number, 0x100, 1, 0, 0, 0)
        + b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
        + b"\0\0\1\0\1"
        for number, name in enumerate(names)
    ]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(5)
        client.connect((address, 5399))
        start = time.perf_counter()
        for number in range(QUERY_COUNT + 32):
            if number >= 32:
                client.recv(1500)
            if number < QUERY_COUNT:
                client.send(queries[number % len(queries)])
        print(f"{QUERY_COUNT / (time.perf_counter() - start):.0f} answers/s")


async def dns(services: int) -> None:
    """Measure the DNS server's throughput and its CPU time per query."""
    cache = ClusterCache()
    cache.services.replace(service(number) for number in range(services))
    cache.endpoint_slices.replace(())
    task = asyncio.create_task(DnsServer(cache, addresses=["127.0.0.53"], port=5399).run())
    await asyncio.sleep(0.1)
    for label, names in (
        ("one name", ["svc-1.bench.svc.cluster.local"]),
        (f"{services} names", [f"svc-{number}.bench.svc.cluster.local" for number in range(services)]),
        ("no such name", ["svc-1.bench.svc.cluster.local.bench.svc.cluster.local"]),
    ):
        used = time.thread_time()
        client = await asyncio.create_subprocess_exec(sys.executable, __file__, "ask", "127.0.0.53", *names)
        await client.wait()
        used = time.thread_time() - used
        print(f"dns {label}: {used / QUERY_COUNT * 1e6:.1f} µs CPU each")
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


def main() -> None:
    if sys.argv[1:2] == ["ask"]:
        send_queries(sys.argv[2], sys.argv[3:])
        return
    services, count = (int(text) for text in (sys.argv[1:] or ["1000", "3"]))
    print(f"RSS after imports {resident():.1f} MB, {threading.active_count()} thread")
    path = Path(f"/run/netns/ekbench-{time.time_ns():x}")
    netns.create(path)
    try:
        with tempfile.TemporaryDirectory() as state:
            netns.run_inside(path, lambda: asyncio.run(pods(Path(state))))
        netns.run_inside(path, lambda: asyncio.run(rules(services, count)))
        netns.run_inside(path, lambda: asyncio.run(loop(services, count)))
    finally:
        netns.remove(path)
    asyncio.run(dns(services))


if __name__ == "__main__":
    main()
