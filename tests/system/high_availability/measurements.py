"""Compares three servers on etcd with one server on SQLite.

It measures request latency, the CPU and memory of all servers and etcd members, and disk writes while idle.
Usage:

    python -m tests.system.high_availability.measurements [IDLE_SECONDS [SERVER_COUNT...]]
"""

import contextlib
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import ControlPlane
from tests.system.high_availability.workload import CONFIG_MAPS

REQUESTS = 1600


def cpu(processes):
    return sum(sum(each.cpu_times()[:2]) for each in processes)


def measure(control_plane, programs, clients, *request):
    def work(_number):
        latencies = []
        with contextlib.closing(control_plane.connect("server1")) as connection:
            for _ in range(REQUESTS // clients):
                started_at = time.monotonic()
                connection.call(*request)
                latencies.append(time.monotonic() - started_at)
        return latencies

    before = {name: cpu(processes) for name, processes in programs.items()}
    with ThreadPoolExecutor(clients) as pool:
        percentiles = statistics.quantiles(
            [each for some in pool.map(work, range(clients)) for each in some], n=100
        )
    used = " + ".join(
        f"{name} {(cpu(each) - before[name]) / REQUESTS * 1000:.2f}" for name, each in programs.items()
    )
    print(
        f"  {request[1]:<4} c={clients:<2} p50 {percentiles[49] * 1000:.1f} ms, "
        f"p99 {percentiles[98] * 1000:.1f} ms; CPU ms: {used}"
    )


def idle(programs, seconds):
    baselines = [
        (name, each, each.io_counters().write_bytes, cpu([each]))
        for name in programs
        for each in programs[name]
    ]
    minutes = []
    for minute in range(0, int(seconds), 60):
        time.sleep(min(60, seconds - minute))
        minutes.append(
            sum(each.io_counters().write_bytes - written for _, each, written, _ in baselines) - sum(minutes)
        )
    print(f"  idle, bytes to all disks in each minute: {minutes}")
    for name, each, written, used in baselines:
        print(
            f"  idle {name}: {each.memory_info().rss >> 20} MiB, "
            f"{(cpu([each]) - used) / seconds:.1%} of a core, "
            f"{each.io_counters().write_bytes - written} bytes to disk in {seconds:.0f} s"
        )


def main(idle_seconds, server_counts):
    for server_count in server_counts:
        with (
            tempfile.TemporaryDirectory() as folder,
            running_lab(Path(folder), name="bench", servers=server_count, nodes=1) as cluster,
        ):
            control_plane = ControlPlane(cluster)
            pids = [control_plane.processes(name) for name in control_plane.names]
            programs = {
                name: [psutil.Process(each[name]) for each in pids]
                for name in ("server", "etcd")
                if name in pids[0]
            }
            print(f"{server_count} server(s):")
            time.sleep(10)
            idle(programs, idle_seconds)
            for clients in (1, 16):
                measure(
                    control_plane,
                    programs,
                    clients,
                    CONFIG_MAPS,
                    "POST",
                    {"metadata": {"generateName": "c-"}, "data": {"a": "b"}},
                )
                measure(control_plane, programs, clients, f"{CONFIG_MAPS}/kube-root-ca.crt", "GET")


if __name__ == "__main__":
    main(float(sys.argv[1]) if len(sys.argv) > 1 else 20, list(map(int, sys.argv[2:])) or (1, 3))
