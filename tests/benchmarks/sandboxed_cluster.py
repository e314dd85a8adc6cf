"""Runs a single-node cluster in a sandbox for benchmarks, and provides measurement helpers."""

import asyncio
import os
import shutil
import signal
import socket
import statistics
import sys
import tempfile
import time
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import psutil

from edgekube.api.errors import StatusError
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client import kubeconfig
from edgekube.client.https import HttpsTransport
from edgekube.client.typed import Client
from edgekube.config.options import UpOptions
from edgekube.install.local import sandbox
from edgekube.install.local.up import down, up
from edgekube.lab import demo
from tests.support.pods import build_pod

NAMESPACE = "default"
TICKS = os.sysconf("SC_CLK_TCK")
SCRIPT = "trap 'exit 0' TERM; sleep 100000 & wait"
IDLE_TIMEOUT_SECONDS = 20


@contextmanager
def cluster(**overrides):
    """Run a server and an agent in a sandbox in a temporary folder, and yield the UpOptions."""
    folder = Path(tempfile.mkdtemp(prefix="ekb-"))
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    options = UpOptions(
        data_dir=folder / "data",
        run_dir=folder / "run",
        name=f"ekb-{os.getpid()}",
        port=port,
        node_name="edge1",
        timeout_seconds=90,
        **overrides,
    )
    # Also clean up when the benchmark is terminated by a signal.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    demo.place_image(options.data_dir / "agent" / "images")
    try:
        up(options, lambda _line: None)
        yield options
    finally:
        down(options, lambda _line: None)
        shutil.rmtree(folder, ignore_errors=True)


@asynccontextmanager
async def connected(options):
    """Yield an API client and a running pod Watcher."""
    access = kubeconfig.load((options.data_dir / "server" / "admin.kubeconfig",))
    async with HttpsTransport(access) as transport:
        client = Client(transport)
        watcher = Watcher(client)
        task = asyncio.create_task(watcher.run())
        try:
            async with asyncio.timeout(30):
                await watcher.ready.wait()
            yield client, watcher
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


class Watcher:
    """Records when each pod was first observed as "Scheduled", "Running", "Ready" and "Gone"."""

    def __init__(self, client):
        self._client = client
        self.ready = asyncio.Event()
        self._times = {}
        self._changed = asyncio.Condition()

    async def run(self):
        listing = await self._client.list(core.PODS, namespace=NAMESPACE)
        self.ready.set()
        async for event in self._client.watch(core.PODS, namespace=NAMESPACE, since=listing.resource_version):
            await self._seen(event)

    async def _seen(self, event):
        pod = event.object
        now = time.perf_counter()
        if not isinstance(pod, core_v1.Pod):
            return
        times = self._times.setdefault(pod.metadata.name, {})
        states = {
            "Scheduled": bool(pod.spec.node_name),
            "Running": pod.status.phase == "Running",
            "Ready": any((c.type, c.status) == ("Ready", "True") for c in pod.status.conditions),
            "Gone": event.type == "DELETED",
        }
        for name, is_reached in states.items():
            if is_reached:
                times.setdefault(name, now)
        async with self._changed:
            self._changed.notify_all()

    async def when(self, pod, state, seconds=120):
        """Wait until a pod reaches `state`, and return the `perf_counter` time at which it first did.

        Args:
            seconds: The timeout.
        """
        async with asyncio.timeout(seconds), self._changed:
            await self._changed.wait_for(lambda: state in self._times.get(pod, {}))
        return self._times[pod][state]


def pod(name, *, grace_seconds=1, **container):
    main = {
        "image": demo.IMAGE,
        "imagePullPolicy": "IfNotPresent",
        "command": ("sh", "-c", SCRIPT),
        **container,
    }
    return build_pod(
        name, {"terminationGracePeriodSeconds": grace_seconds}, container=main, namespace=NAMESPACE
    )


async def wait_for_service_account(client):
    """Wait until the default ServiceAccount exists, so that pods can be created."""
    async with asyncio.timeout(60):
        while True:
            with suppress(StatusError):
                await client.get(core.SERVICE_ACCOUNTS, Key(NAMESPACE, "default"))
                return
            await asyncio.sleep(0.1)


async def delete_pods(client, watcher, names):
    """Delete pods and wait until they are gone."""
    for name in names:
        await client.delete(core.PODS, Key(NAMESPACE, name))
    for name in names:
        await watcher.when(name, "Gone")


def percentiles(seconds):
    """Format the p50, p90, p99 and maximum of durations in seconds as one line, in milliseconds."""
    ordered = sorted(value * 1000 for value in seconds)
    cut = statistics.quantiles(ordered, n=100, method="inclusive") if len(ordered) > 1 else ordered * 99
    return f"p50 {cut[49]:6.0f}  p90 {cut[89]:6.0f}  p99 {cut[98]:6.0f}  max {ordered[-1]:6.0f} ms"


def processes_of(options):
    """Return the supervisor of a running cluster and all of its descendants."""
    supervisor = psutil.Process(sandbox.find(options.run_dir, options.name).pid)
    return [supervisor, *supervisor.children(recursive=True)]


async def wait_until_idle(options):
    """Wait until podman's service has exited, as it does on a node where nothing changes.

    Returns:
        False if the service keeps running, which it did in earlier versions.
    """

    def is_podman(process):
        with suppress(psutil.NoSuchProcess):
            return process.name() == "podman"
        return False

    for _ in range(IDLE_TIMEOUT_SECONDS):
        await asyncio.sleep(1)
        if not any(map(is_podman, processes_of(options))):
            return True
    return False


def pids(pattern, name):
    """Return the host PIDs of the processes whose command line contains both `pattern` and `name`."""
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        with suppress(OSError):
            line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode()
            if pattern in line and name in line:
                found.append(int(entry.name))
    return found


def cpu_seconds(pid):
    """Return a process's CPU time so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


def resident(pid):
    """Return a process's resident memory in MiB."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE") / 2**20


def memory_mib(pid, field):
    """Return a field of /proc/PID/status in MiB, such as VmRSS, its peak VmHWM, or RssAnon."""
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0]) / 1024


def load_summary():
    """Describe the machine's current load, for printing next to results."""
    return f"load {os.getloadavg()[0]:.1f} on {os.cpu_count()} CPUs"
