"""Compares the speed of programming Service rules with nft(8) and iptables-restore(8).

All measurements run in one separate network namespace. nft loads the rules that edgekube wrote, as `nft list`
prints them. iptables-restore loads chains like kube-proxy's, and is skipped if it is not installed. Set
IPTABLES_RESTORE to use another program.

Run it as root with `python tests/benchmarks/services.py [services] [endpoints]`. The benchmark only prints
its results.
"""

import asyncio
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from edgekube.network import netns
from edgekube.network.base import Backend, ForwardingRule, Frontend, Transport
from edgekube.network.nftables.service_chains import chain_of
from edgekube.network.nftables.service_layout import ClusterCidrs
from edgekube.network.nftables.service_rules import NftablesServiceRules

Rules = Mapping[Frontend, ForwardingRule]
FULL = 5
CHANGES = 50


def build_rules(services: int, count: int) -> dict[Frontend, ForwardingRule]:
    return {
        Frontend(f"10.96.{number // 250 + 1}.{number % 250 + 1}", Transport.TCP, 80): ForwardingRule(
            f"bench/svc-{number}",
            tuple(Backend(f"10.244.{number % 250}.{index + 1}", 8080) for index in range(count)),
        )
        for number in range(services)
    }


def changed(step: int) -> ForwardingRule:
    """Return a rule for the first Service, with different endpoints for each `step`."""
    return ForwardingRule(
        "bench/svc-0", tuple(Backend("10.244.9.9", 8080 + step + offset) for offset in (0, 100, 200))
    )


def print_result(label: str, full: list[float], change: list[float]) -> None:
    print(
        f"{label:20} full: median {statistics.median(full):7.1f} ms, best {min(full):7.1f}"
        f"   one change: median {statistics.median(change):6.2f} ms, best {min(change):6.2f}"
    )


def timed(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return (time.perf_counter() - start) * 1e3


async def measure_edgekube(rules: Rules) -> str:
    """Measure edgekube's implementation, and return its rules as `nft list` prints them."""
    service_rules = NftablesServiceRules(
        ClusterCidrs(service_cidr="10.96.0.0/16", cluster_cidr="10.244.0.0/16")
    )
    full = []
    change = []
    for _again in range(FULL):
        start = time.perf_counter()
        await service_rules.replace(rules)
        full.append((time.perf_counter() - start) * 1e3)
    listed = run(["nft", "list", "table", "ip", "edgekube"])
    first = next(iter(rules))
    for step in range(CHANGES):
        start = time.perf_counter()
        await service_rules.change({first: changed(step)}, [])
        change.append((time.perf_counter() - start) * 1e3)
    print_result("edgekube", full, change)
    await service_rules.clear()
    service_rules.close()
    return listed


def run(command: list[str], stdin: str = "") -> str:
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=120)
    if result.returncode:
        sys.exit(f"{command[0]}: {result.stderr[:500]}")
    return result.stdout


def nft(rules: Rules, listed: str) -> None:
    """Measure nft -f with the same rules."""
    load = ["nft", "-f", "-"]
    again = "table ip edgekube\ndelete table ip edgekube\n" + listed
    full = [timed(lambda: run(load, again)) for _again in range(FULL)]
    chain = chain_of(next(iter(rules)))

    def text(step: int) -> str:
        backends = changed(step).backends
        slots = ", ".join(f"{n} : {b.address} . {b.port}" for n, b in enumerate(backends))
        rule = f"meta l4proto tcp counter dnat ip to numgen inc mod {len(backends)} map {{ {slots} }}"
        return f"flush chain ip edgekube {chain}\nadd rule ip edgekube {chain} {rule}\n"

    print_result("nft -f", full, [timed(lambda turn=turn: run(load, text(turn))) for turn in range(CHANGES)])
    run(["nft", "delete", "table", "ip", "edgekube"])


def iptables(program: str, rules: Rules) -> None:
    """Measure iptables-restore with chains like kube-proxy's."""
    chains = ["KUBE-SERVICES"]
    lines = ["-A PREROUTING -j KUBE-SERVICES", "-A OUTPUT -j KUBE-SERVICES"]
    for number, (frontend, forwarding) in enumerate(rules.items()):
        lines.append(
            f'-A KUBE-SERVICES -d {frontend.address}/32 -p tcp -m comment --comment "{forwarding.name} '
            'cluster IP"'
            f" -m tcp --dport {frontend.port} -j KUBE-SVC-{number}"
        )
        service_chains, service_lines = iptables_rules(number, forwarding)
        chains += service_chains
        lines += service_lines
    text = table(chains, lines)
    full = [timed(lambda: run([program], text)) for _again in range(FULL)]
    change = []
    for step in range(CHANGES):
        service_chains, service_lines = iptables_rules(0, changed(step))
        delta = table(service_chains, service_lines)
        change.append(timed(lambda delta=delta: run([program, "--noflush"], delta)))
    print_result(Path(program).name, full, change)


def iptables_rules(number: int, forwarding: ForwardingRule) -> tuple[list[str], list[str]]:
    """Return the chains and rules of one service."""
    chains = [f"KUBE-SVC-{number}"]
    lines = []
    count = len(forwarding.backends)
    for index, backend in enumerate(forwarding.backends):
        chain = f"KUBE-SEP-{number}-{index}"
        chains.append(chain)
        chance = (
            f"-m statistic --mode random --probability {1 / (count - index):.10f} "
            if index + 1 < count
            else ""
        )
        lines.append(f"-A KUBE-SVC-{number} {chance}-j {chain}")
        lines.append(f"-A {chain} -s {backend.address}/32 -j MARK --set-xmark 0x4000/0x4000")
        lines.append(f"-A {chain} -p tcp -m tcp -j DNAT --to-destination {backend.address}:{backend.port}")
    return chains, lines


def table(chains: list[str], lines: list[str]) -> str:
    return "\n".join(["*nat", *(f":{name} - [0:0]" for name in chains), *lines, "COMMIT", ""])


def measure(services: int, count: int) -> None:
    rules = build_rules(services, count)
    print(f"{services} services with {count} endpoints each")
    nft(rules, asyncio.run(measure_edgekube(rules)))
    named = os.environ.get(
        "IPTABLES_RESTORE", "iptables-nft-restore:iptables-legacy-restore:iptables-restore"
    )
    found = [path for path in map(shutil.which, named.split(":")) if path]
    for program in found[:2]:
        iptables(program, rules)
    if not found:
        print("iptables-restore is not installed")


def main() -> None:
    services, count = (int(text) for text in (sys.argv[1:] or ["1000", "3"]))
    path = Path(f"/run/netns/ekbench-{time.time_ns():x}")
    netns.create(path)
    try:
        netns.run_inside(path, lambda: measure(services, count))
    finally:
        netns.remove(path)


if __name__ == "__main__":
    main()
