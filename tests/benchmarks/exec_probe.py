"""
Measure what one exec probe costs: by the OCI runtime, as the agent does it, and by an exec session of podman's.

Run as root on a quiet machine: `python tests/benchmarks/exec_probe.py [runs]`. CPU and bytes are the whole machine's, for
podman leaves work to other processes. Nothing is asserted.
"""

import asyncio
import os
import sys
import time
from contextlib import closing
from functools import partial

import psutil

from edgekube.runtime.exec_sync import exec_in_session
from edgekube.runtime.podman import open_runtime
from edgekube.runtime.spec import ContainerSpec
from tests.benchmarks.sandboxed_cluster import busy, percentiles
from tests.support.runtime.machine import IMAGE, PodmanMachine, make_image

CLEANUP_SECONDS = 7
"""Podman tidies up 5 s after each exec."""


def spent():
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
    print(f"{runs} times `true` in a container, {busy()}")
    ways = {"OCI runtime": runtime.sessions.exec_sync, "podman": partial(exec_in_session, runtime.sessions)}
    for name, execute in ways.items():
        before = spent()
        seconds = []
        for _ in range(runs):
            begun = time.perf_counter()
            await execute(container, ["true"])
            seconds.append(time.perf_counter() - begun)
        await asyncio.sleep(CLEANUP_SECONDS)
        cpu, written = ((new - old) / runs for new, old in zip(spent(), before, strict=True))
        print(
            f"{name:12} {percentiles(seconds)}; each {cpu * 1000:.1f} ms of CPU, {written / 1000:.0f} kB written"
        )
    await runtime.close()


if __name__ == "__main__":
    with closing(PodmanMachine()) as made:
        made.start()
        asyncio.run(measure(made, int(sys.argv[1]) if len(sys.argv) > 1 else 50))
