"""Measures the memory, CPU time, disk writes and network traffic of an idle all-in-one board with pods.

Run it with `make bench BENCH=idle FLAGS="[pods] [seconds] [metered]"`. Disk writes and traffic are printed
only if the measurement lasts at least a minute.

Memory is the proportional set size (PSS) of every process in the sandbox, including those of the pods. Only
the sandbox's own PID 1 is left out, because systemd does its work on a board.
"""

import argparse
import asyncio
import re
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil

from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.install.local import sandbox
from tests.benchmarks import method
from tests.benchmarks.sandboxed_cluster import cluster, connected, pod, resident, wait_for_service_account

PROCESS_PATTERNS = {
    "Agent": "edgekube.cli.main agent",
    "podman's service": "system service",
    "conmon": "conmon --",
    "Pods and other processes": "",
    "Server": "edgekube.cli.main server",
    "MQTT broker": "mosquitto",
}
"""A part of the command line of each group of processes. The empty pattern takes the remaining ones."""
SERVER_PARTS = ("Server", "MQTT broker")
LONG_MEASUREMENT_SECONDS = 60.0
SHORT_SETTLE_SECONDS = 22.0
"""The time until the agent has listed the new containers, and podman's service has exited."""
LONG_SETTLE_SECONDS = 45.0
"""The time until the agent has also sent the first metrics of the new pods."""
HEADER_BYTES = 52
"""The size of the IPv4 and TCP headers with timestamps, which mobile data plans also charge for."""


def link_counters(agent):
    """Return the TCP payload bytes and the segment count of the agent's connection to the broker.

    Both numbers are totals of the two directions.
    """
    command = ("nsenter", f"--net=/proc/{agent}/ns/net", "ss", "-tinpOH", "dport", "8883")
    (line,) = (
        each for each in subprocess.check_output(command, text=True).splitlines() if f"pid={agent}," in each
    )
    return [
        sum(map(int, re.findall(rf" (?:{names}):(\d+)", line)))
        for names in ("bytes_sent|bytes_received", "segs_out|segs_in")
    ]


def bytes_written(pid):
    """Return the number of bytes that a process has written to disk."""
    return int(re.search(r"^write_bytes: (\d+)", Path(f"/proc/{pid}/io").read_text(), re.MULTILINE)[1])


def proportional_mib(pid):
    """Return the proportional set size (PSS) of a process in MiB.

    PSS divides each shared page among the processes that use it.
    """
    return (
        int(re.search(r"^Pss: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE)[1]) / 1024
    )


def changed_files(folder, since):
    files = (each for each in folder.rglob("*") if each.is_file() and each.lstat().st_mtime > since)
    return sorted(each.relative_to(folder) for each in files) or ["no file"]


def finish_setup(options):
    """Run the server's one-time maintenance now, so that it does not count as idle cost.

    The server would otherwise do this work an hour after it starts and after a node joins.
    """
    access = f"--kubeconfig={options.data_dir}/server/admin.kubeconfig"
    for args in (("delete", "csr", "--all"), ("admin", "secrets-encrypt", "rotate-keys")):
        subprocess.run([*method.EDGEKUBE, *args, access], check=True, stdout=subprocess.DEVNULL)


def processes_by_part(options):
    """Return the PIDs of all processes in the sandbox, grouped as in PROCESS_PATTERNS."""
    found = {part: [] for part in PROCESS_PATTERNS}
    for process in psutil.Process(sandbox.find(options.run_dir, options.name).pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            line = " ".join(process.cmdline())
            matches = [part for part, pattern in PROCESS_PATTERNS.items() if pattern in line]
            found[max(matches, key=lambda part: len(PROCESS_PATTERNS[part]))].append(process.pid)
    return found


def memory_rows(parts):
    memory = {part: sum(map(proportional_mib, group)) for part, group in parts.items()}
    return {
        "Node, all processes (MiB)": sum(mib for part, mib in memory.items() if part not in SERVER_PARTS),
        "All-in-one board, all processes (MiB)": sum(memory.values()),
        **{f"{part} (MiB)": mib for part, mib in memory.items()},
        # Without a server on the same machine, the agent shares fewer of its pages.
        "Agent, resident set size (MiB)": sum(map(resident, parts["Agent"])),
        "Processes": sum(map(len, parts.values())),
    }


async def start_pods(options, count, *, metered):
    async with connected(options) as (client, watcher):
        await wait_for_service_account(client)
        names = [f"idle-{number}" for number in range(count)]
        for name in names:
            await client.create(core.PODS, pod(name))
        for name in names:
            await watcher.when(name, "Running")
        if metered:
            patch = {"metadata": {"annotations": {CONNECTION_ANNOTATION: "metered"}}}
            await client.patch(core.NODES, Key("", options.node_name), patch)


def cpu_seconds_with_children(pid):
    """Return the CPU time of a process and of its children that have exited."""
    times = psutil.Process(pid).cpu_times()
    return times.user + times.system + times.children_user + times.children_system


def measure(pods, seconds, *, metered):
    is_long = seconds >= LONG_MEASUREMENT_SECONDS
    with cluster() as options:
        if is_long:
            finish_setup(options)
        asyncio.run(start_pods(options, pods, metered=metered))
        time.sleep((LONG_SETTLE_SECONDS if is_long else SHORT_SETTLE_SECONDS) * (4 if metered else 1))
        (agent,) = processes_by_part(options)["Agent"]

        def counters():
            # The kernel adds the CPU time and the writes of a process that exits to those of its parent.
            found = [pid for group in processes_by_part(options).values() for pid in group]
            return (
                sum(map(cpu_seconds_with_children, found)),
                sum(map(bytes_written, found)),
                *link_counters(agent),
            )

        before = counters()
        started_at = time.time()
        time.sleep(seconds)
        cpu, written, payload, segments = (new - old for old, new in zip(before, counters(), strict=True))
        rows = memory_rows(processes_by_part(options)) | {"CPU (% of a core)": 100 * cpu / seconds}
        if is_long:
            print("Changed:", *changed_files(options.data_dir, started_at), file=sys.stderr)
            rows |= {
                "Disk writes (bytes)": written,
                "TCP payload (B/s)": payload / seconds,
                "Traffic with headers (B/s)": (payload + HEADER_BYTES * segments) / seconds,
            }
        return rows


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pods", nargs="?", type=int, default=10)
    parser.add_argument("seconds", nargs="?", type=float, default=10.0)
    parser.add_argument("metered", nargs="?", choices=["metered"])
    flags = parser.parse_args()
    run = partial(measure, flags.pods, flags.seconds, metered=bool(flags.metered))
    method.compare({"edgekube": run}, previous=run)
