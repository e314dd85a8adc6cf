"""Starts, deletes and shuts down ten pods on a simulated slow board.

The server, the agent, podman and the pods share 10% of one core, and a disk on which each fsync takes 0.5
seconds. The pods ignore SIGTERM, so they use their whole grace period of 3 seconds. All runs happen at once,
because each needs so little CPU time. Each measurement begins on an idle node.
"""

import asyncio
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from edgekube.agent.kubelet.shutdown import MARKER
from edgekube.api.kinds import core_v1 as core
from edgekube.config.paths import NODE_RUN
from edgekube.host.runtime.cgroups import Cgroups
from tests.benchmarks import method
from tests.benchmarks.sandboxed_cluster import (
    cluster,
    connected,
    delete_pods,
    pod,
    processes_of,
    wait_for_service_account,
    wait_until_idle,
)
from tests.support.slow_disk import slow_disk

PODS = 10
GRACE_SECONDS = 3
FLUSH_SECONDS = 0.5
QUOTA_MICROSECONDS = 10_000
"""The CPU time that the board gets in each period of 100 ms."""
COMMAND = ("sleep", "100000")
TIMEOUT_SECONDS = 300


class SlowBoard:
    """Slows down a running cluster, and collects its measurements in `rows`."""

    def __init__(self, options, disk):
        self.rows = {}
        self._disk = disk
        self._cgroups = Cgroups()
        self._cgroup = f"/{options.name}"
        # The pods are already below this cgroup.
        for controller in ("cpu", "cpuacct"):
            folder = self._cgroups.folder(controller, f"{self._cgroup}/services")
            folder.mkdir(parents=True, exist_ok=True)
            for process in processes_of(options):
                with suppress(ProcessLookupError):
                    (folder / "cgroup.procs").write_text(str(process.pid))

    @contextmanager
    def measuring(self, title):
        """Make the board slow inside the `with` block, and add the rows for that time."""
        cpu_seconds = self._cpu_seconds()
        flushes = self._disk.flushes.value
        began = time.perf_counter()
        self._set_speed(QUOTA_MICROSECONDS, FLUSH_SECONDS)
        try:
            yield
        finally:
            self._set_speed(None, 0)
        self.rows[f"{title} (s)"] = time.perf_counter() - began
        self.rows[f"{title}, CPU time (s)"] = self._cpu_seconds() - cpu_seconds
        self.rows[f"{title}, disk flushes"] = self._disk.flushes.value - flushes

    def _set_speed(self, quota, flush_seconds):
        self._disk.flush_seconds.value = flush_seconds
        name, unlimited = ("cpu.max", "max") if self._cgroups.version == 2 else ("cpu.cfs_quota_us", -1)
        (self._cgroups.folder("cpu", self._cgroup) / name).write_text(str(quota or unlimited))

    def _cpu_seconds(self):
        folder = self._cgroups.folder("cpuacct", self._cgroup)
        if self._cgroups.version == 2:
            return int((folder / "cpu.stat").read_text().split()[1]) / 1e6
        return int((folder / "cpuacct.usage").read_text()) / 1e9


async def start_pods(client, watcher, prefix, count=PODS):
    """Create pods at once, wait until all are Running, and return their names."""
    names = [f"{prefix}-{number}" for number in range(count)]
    pods = [pod(name, grace_seconds=GRACE_SECONDS, command=COMMAND) for name in names]
    await asyncio.gather(*(client.create(core.PODS, each) for each in pods))
    for name in names:
        await watcher.when(name, "Running", TIMEOUT_SECONDS)
    return names


async def shut_down(options):
    """Stop the agent as a shutdown of the machine does, and wait until it and all pods have exited."""
    commands = {}
    for process in processes_of(options):
        with suppress(psutil.NoSuchProcess):
            commands[process] = tuple(process.cmdline())
    agent = next(each for each, words in commands.items() if words[2:4] == ("edgekube.cli.main", "agent"))
    pods = [each for each, words in commands.items() if words == COMMAND]
    assert len(pods) == PODS
    Path(f"/proc/{agent.pid}/root{NODE_RUN}", MARKER).touch()
    agent.terminate()
    _, alive = await asyncio.to_thread(psutil.wait_procs, [agent], TIMEOUT_SECONDS)
    assert not alive and not any(each.is_running() for each in pods), "the agent has not stopped its pods"


async def run_pods(options, disk):
    async with connected(options) as (client, watcher):
        await wait_for_service_account(client)
        await delete_pods(client, watcher, await start_pods(client, watcher, "warm", 1))
        board = SlowBoard(options, disk)
        await wait_until_idle(options)
        with board.measuring("Start"):
            names = await start_pods(client, watcher, "deleted")
        await wait_until_idle(options)
        with board.measuring("Deletion"):
            await asyncio.gather(*(delete_pods(client, watcher, [name]) for name in names))
        await start_pods(client, watcher, "kept")
        await wait_until_idle(options)
        with board.measuring("Shutdown"):
            await shut_down(options)
    return board.rows


def measure():
    with slow_disk() as disk:
        tempfile.tempdir = str(disk.folder)
        with cluster() as options:
            return asyncio.run(run_pods(options, disk))


if __name__ == "__main__":
    method.compare({"edgekube": measure}, previous=measure, concurrently=True)
