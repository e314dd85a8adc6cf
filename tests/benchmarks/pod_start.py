"""Measures the time from creating a pod until a watcher sees it Running, with the image already present.

Run it as root with `python tests/benchmarks/pod_start.py [runs [OTHER/bin/python ...]]`. The benchmark only
prints its results.

To compare commits, pass the Python interpreter of each other commit's environment. Each commit gets its own
cluster. The clusters start pods alternately, so that they run under the same load.

The baseline runs in the same rotation. It creates and starts a similar container on the host network with
Podman alone, without edgekube's wrapper scripts for crun and conmon.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

# The Python of another commit also runs this file, and its environment may not contain these helpers.
sys.path.append(str(Path(__file__).parents[2]))

from edgekube.api.kinds import core_v1 as core
from edgekube.runtime.kubernetes_defaults import NodeDefaults
from edgekube.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.runtime.podman.runtime import open_runtime
from edgekube.runtime.podman.translate import create_body
from edgekube.runtime.spec import ContainerSecurityContext, ContainerSpec
from tests.benchmarks.sandboxed_cluster import (
    SCRIPT,
    cluster,
    connected,
    delete_pods,
    load_summary,
    percentiles,
    pod,
    wait_for_service_account,
)
from tests.support.runtime.machine import IMAGE, PodmanMachine, make_image

WARM_UP = 3


async def one_pod(client, watcher, name):
    """Start and delete a pod, and return the duration of each phase in seconds."""
    start = time.perf_counter()
    await client.create(core.PODS, pod(name))
    running = await watcher.when(name, "Running")
    bound = await watcher.when(name, "Scheduled")
    deleted = time.perf_counter()
    await delete_pods(client, watcher, [name])
    return {
        "POST to bound": bound - start,
        "POST to Running": running - start,
        "DELETE to gone": await watcher.when(name, "Gone") - deleted,
    }


async def serve(options):
    """Start a pod for each name read from stdin, and print its timings as one line of JSON."""
    async with connected(options) as (client, watcher):
        await wait_for_service_account(client)
        while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
            print(json.dumps(await one_pod(client, watcher, name)), flush=True)


async def serve_baseline(machine):
    """Start a plain Podman container for each name read from stdin, and print its timing as JSON."""
    for script in (machine.paths.data / "conmon", *(machine.paths.data / "oci").iterdir()):
        script.unlink()
        script.symlink_to(shutil.which(script.name))
    runtime = open_runtime(machine.service.url)
    podman = PodmanClientPool(machine.paths.socket)
    await runtime.images.load(make_image(machine.root))
    while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
        spec = ContainerSpec(
            name=name,
            image=IMAGE,
            command=("sh", "-c", SCRIPT),
            labels={},
            log_path=machine.root / "log",
            cgroup_parent=f"{machine.cgroup}/{name}",
            security=ContainerSecurityContext(seccomp="unconfined"),
        )
        start = time.perf_counter()
        await podman.send(ApiRequest("POST", "/containers/create", body=create_body(spec, NodeDefaults())))
        await podman.send(ApiRequest("POST", f"/containers/{name}/start"))
        seconds = time.perf_counter() - start
        await runtime.containers.remove(name)
        print(json.dumps({"create and start": seconds}), flush=True)


def compare(commands, runs):
    """Run the workers alternately and print their results.

    `commands` maps the title of each result to the command that starts its worker.
    """
    found = [{} for _ in commands]
    with ExitStack() as stack:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        # Run outside this directory. Otherwise every worker would import this checkout.
        workers = [
            stack.enter_context(subprocess.Popen(command, cwd="/", **pipes)) for command in commands.values()
        ]
        for number in range(-WARM_UP, runs):
            for worker, timings in zip(workers, found, strict=True):
                print(f"start-{number + WARM_UP}", file=worker.stdin, flush=True)
                for what, seconds in json.loads(worker.stdout.readline()).items():
                    timings.setdefault(what, []).append(seconds)
    for title, timings in zip(commands, found, strict=True):
        print(f"{title}: {runs} sequential runs, {load_summary()}")
        for what, seconds in timings.items():
            print(f"{what + ':':<24} {percentiles(seconds[WARM_UP:])}")


if __name__ == "__main__":
    if sys.argv[1:] == ["--serve"]:
        with cluster() as options:
            asyncio.run(serve(options))
    elif sys.argv[1:] == ["--floor"]:
        with closing(PodmanMachine()) as machine:
            machine.cgroup = f"/ekb-{os.getpid()}"
            machine.start()
            asyncio.run(serve_baseline(machine))
    else:
        pythons = [sys.executable, *(Path(other).absolute() for other in sys.argv[2:])]
        commands = {python: [python, __file__, "--serve"] for python in pythons}
        commands["podman alone"] = [sys.executable, __file__, "--floor"]
        compare(commands, int(sys.argv[1]) if len(sys.argv) > 1 else 50)
