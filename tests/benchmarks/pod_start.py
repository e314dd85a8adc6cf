"""Measures the time from creating a pod until a watcher sees it Running, and counts its fsync calls.

The pods start one after another, and their image is already on the node. There are two cases:

- On an idle node, podman's service has exited and must start first. The reference is `podman run`, which also
  starts a new podman process.
- On a busy node, the service is still running. The reference creates and starts a container through its API.

The reference uses the same image, storage and settings, but not edgekube's wrapper scripts. Its container is
on the host network and has no volumes. A pod also needs to be stored and scheduled, and it gets a network
interface and a ServiceAccount token.

The fsync calls of all processes are counted with strace, for separate pods on an idle node. Podman's own
calls have a separate row. They never reach a disk, because its database is on a tmpfs.
"""

import asyncio
import shutil
import statistics
import time
from contextlib import closing
from functools import partial

from edgekube.api.kinds import core_v1 as core
from edgekube.config.paths import NODE_RUN
from edgekube.host.runtime.kubernetes_defaults import NodeDefaults
from edgekube.host.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.host.runtime.podman.translate import create_body
from edgekube.host.runtime.spec import ContainerSecurityContext, ContainerSpec
from tests.benchmarks import method
from tests.benchmarks.sandboxed_cluster import (
    SCRIPT,
    cluster,
    connected,
    delete_pods,
    pod,
    processes_of,
    wait_for_service_account,
    wait_until_idle,
)
from tests.support.fsync_calls import synced_paths
from tests.support.runtime.machine import IMAGE, PodmanMachine, make_image

WARM_UP_PODS = 2
BUSY_PODS = 15
IDLE_PODS = 3
COUNTED_PODS = 2
PAUSE_SECONDS = 0.3
"""The time for the cleanup of one container to finish before the next one starts."""


async def timing_rows(*, time_idle_start, time_busy_start):
    """Return the median of each case. Both functions take a name, and return the seconds for one start."""
    busy = [await time_busy_start(f"busy-{number}") for number in range(WARM_UP_PODS + BUSY_PODS)]
    idle = [await time_idle_start(f"idle-{number}") for number in range(IDLE_PODS)]
    return {
        "Pod start on an idle node (ms)": 1000 * statistics.median(idle),
        "Pod start on a busy node (ms)": 1000 * statistics.median(busy[WARM_UP_PODS:]),
    }


def fsync_rows(paths, options):
    on_disk = [path for path in paths if not path.is_relative_to(NODE_RUN)]
    server = sum(path.is_relative_to(options.data_dir / "server") for path in on_disk)
    return {
        "fsync calls per pod on a disk, all processes": len(on_disk) / COUNTED_PODS,
        "fsync calls per pod on the node's disk": (len(on_disk) - server) / COUNTED_PODS,
        "fsync calls per pod on the server's disk": server / COUNTED_PODS,
        "fsync calls per pod on the tmpfs": (len(paths) - len(on_disk)) / COUNTED_PODS,
    }


async def start_pods(options):
    async with connected(options) as (client, watcher):
        was_stopped = []

        async def start_pod(name):
            began = time.perf_counter()
            await client.create(core.PODS, pod(name))
            return await watcher.when(name, "Running") - began

        async def time_busy_start(name):
            await asyncio.sleep(PAUSE_SECONDS)
            seconds = await start_pod(name)
            await delete_pods(client, watcher, [name])
            return seconds

        async def time_idle_start(name):
            was_stopped.append(await wait_until_idle(options))
            return await time_busy_start(name)

        await wait_for_service_account(client)
        rows = await timing_rows(time_idle_start=time_idle_start, time_busy_start=time_busy_start)
        await wait_until_idle(options)
        with synced_paths([process.pid for process in processes_of(options)]) as paths:
            for number in range(COUNTED_PODS):
                await start_pod(f"counted-{number}")
                # This also counts the calls that follow the start.
                await wait_until_idle(options)
    rows["Idle starts for which podman had exited (%)"] = 100 * statistics.mean(was_stopped)
    return rows | fsync_rows(paths, options)


async def start_containers(machine):
    for script in (machine.paths.data / "conmon", *(machine.paths.data / "oci").iterdir()):
        script.unlink()
        script.symlink_to(shutil.which(script.name))
    runtime = open_runtime(machine.service.url)
    podman = PodmanClientPool(machine.paths.socket)
    await runtime.images.load(make_image(machine.root))

    async def time_start(name, start):
        spec = ContainerSpec(
            name=name,
            image=IMAGE,
            command=("sh", "-c", SCRIPT),
            labels={},
            log_path=machine.root / "log",
            cgroup_parent=f"{machine.cgroup}/{name}",
            security=ContainerSecurityContext(seccomp="unconfined"),
        )
        await asyncio.sleep(PAUSE_SECONDS)
        began = time.perf_counter()
        await start(spec)
        seconds = time.perf_counter() - began
        await runtime.containers.remove(name)
        return seconds

    async def through_api(spec):
        await podman.send(ApiRequest("POST", "/containers/create", body=create_body(spec, NodeDefaults())))
        await podman.send(ApiRequest("POST", f"/containers/{spec.name}/start"))

    async def through_command(spec):
        flags = (
            *("--detach", "--rm", "--network=host", "--security-opt=seccomp=unconfined"),
            *("--log-driver=k8s-file", f"--name={spec.name}", f"--cgroup-parent={spec.cgroup_parent}"),
        )
        await asyncio.to_thread(machine.podman, "run", *flags, spec.image, *spec.command)

    return await timing_rows(
        time_idle_start=partial(time_start, start=through_command),
        time_busy_start=partial(time_start, start=through_api),
    )


def measure_edgekube():
    with cluster() as options:
        return asyncio.run(start_pods(options))


def measure_podman():
    with closing(PodmanMachine()) as machine:
        machine.start()
        return asyncio.run(start_containers(machine))


if __name__ == "__main__":
    method.compare(
        {"edgekube": measure_edgekube, "podman alone": measure_podman},
        previous=measure_edgekube,
        reference="podman alone",
    )
