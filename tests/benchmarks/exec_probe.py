"""Measures the cost of an exec probe through the OCI runtime and through a Podman exec session.

The agent uses the OCI runtime. CPU time and written bytes are measured for the whole machine, because Podman
delegates work to other processes.

Run it as root on an idle machine with `python tests/benchmarks/exec_probe.py [runs]`. The benchmark only
prints its results.
"""

import asyncio
import os
import sys
import time
from contextlib import closing
from functools import partial

import psutil

from edgekube.host.runtime.exec_sync import exec_in_session
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.host.runtime.spec import ContainerSpec
from tests.benchmarks.sandboxed_cluster import load_summary, percentiles
from tests.support.runtime.machine import IMAGE, PodmanMachine, make_image

CLEANUP_SECONDS = 7
"""The time to wait for Podman, which cleans up 5 seconds after each exec."""


def machine_usage():
    """Return the CPU seconds used and the bytes written to disk by the whole machine so far."""
    os.sync()
    cpu = psutil.cpu_times()
    return cpu.user + cpu.nice + cpu.system, psutil.disk_io_counters().write_bytes


async def measure(machine, runs):
    runtime = open_runtime(machine.service.url)
    await runtime.images.load(make_image(machine.root))
    spec = ContainerSpec(
        name="probed", image=IMAGE, log_path=machine.root / "log", cgroup_parent=machine.cgroup
    )
    container = await runtime.containers.create(spec)
    await runtime.containers.start(container)
    print(f"{runs} runs of `true` in a container, {load_summary()}")
    methods = {
        "OCI runtime": runtime.sessions.exec_sync,
        "podman": partial(exec_in_session, runtime.sessions),
    }
    for name, execute in methods.items():
        before = machine_usage()
        seconds = []
        for _ in range(runs):
            start = time.perf_counter()
            await execute(container, ["true"])
            seconds.append(time.perf_counter() - start)
        await asyncio.sleep(CLEANUP_SECONDS)
        cpu, written = ((new - old) / runs for new, old in zip(machine_usage(), before, strict=True))
        print(
            f"{name:12} {percentiles(seconds)}; each {cpu * 1000:.1f} ms of CPU, "
            f"{written / 1000:.0f} kB written"
        )
    await runtime.close()


if __name__ == "__main__":
    with closing(PodmanMachine()) as podman_machine:
        podman_machine.start()
        asyncio.run(measure(podman_machine, int(sys.argv[1]) if len(sys.argv) > 1 else 50))
