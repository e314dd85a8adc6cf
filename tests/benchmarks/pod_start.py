"""
Measure how long a pod takes: from POST to Running as a watcher sees it, the image being there.

Run as root: `python tests/benchmarks/pod_start.py [runs [OTHER/bin/python ...]]`. Nothing is asserted.
Each other Python is that of another commit's environment. All have a cluster of their own and take turns, pod by pod,
so that they meet the same load. So does the floor: podman alone, without our scripts around crun and conmon, creating and
starting such a container on the machine's network.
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
from edgekube.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.runtime.podman.runtime import open_runtime
from edgekube.runtime.podman.translate import create_body
from edgekube.runtime.spec import ContainerSecurityContext, ContainerSpec
from tests.benchmarks.sandboxed_cluster import (
    SCRIPT,
    busy,
    cluster,
    connected,
    gone,
    percentiles,
    pod,
    prepared,
)
from tests.support.runtime.machine import IMAGE, PodmanMachine, make_image

WARM_UP = 3


async def one_pod(client, watcher, name):
    """Start and delete a pod; return seconds by what they passed for."""
    begun = time.perf_counter()
    await client.create(core.PODS, pod(name))
    running = await watcher.when(name, "Running")
    bound = await watcher.when(name, "Scheduled")
    deleted = time.perf_counter()
    await gone(client, watcher, [name])
    return {
        "POST to bound": bound - begun,
        "POST to Running": running - begun,
        "DELETE to gone": await watcher.when(name, "Gone") - deleted,
    }


async def serve(options):
    """Answer each name on stdin with a line of figures."""
    async with connected(options) as (client, watcher):
        await prepared(client)
        while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
            print(json.dumps(await one_pod(client, watcher, name)), flush=True)


async def serve_floor(machine):
    """Do as `serve` with a container of podman's own."""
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
        begun = time.perf_counter()
        await podman.send(ApiRequest("POST", "/containers/create", body=create_body(spec)))
        await podman.send(ApiRequest("POST", f"/containers/{name}/start"))
        seconds = time.perf_counter() - begun
        await runtime.containers.remove(name)
        print(json.dumps({"create and start": seconds}), flush=True)


def compare(commands, runs):
    """Let the programs take turns; `commands` are by the title of their figures."""
    found = [{} for _ in commands]
    with ExitStack() as stack:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        # Elsewhere than here, or their programs would import this checkout.
        workers = [
            stack.enter_context(subprocess.Popen(command, cwd="/", **pipes)) for command in commands.values()
        ]
        for number in range(-WARM_UP, runs):
            for worker, figures in zip(workers, found, strict=True):
                print(f"start-{number + WARM_UP}", file=worker.stdin, flush=True)
                for what, seconds in json.loads(worker.stdout.readline()).items():
                    figures.setdefault(what, []).append(seconds)
    for title, figures in zip(commands, found, strict=True):
        print(f"{title}: {runs} one after another, {busy()}")
        for what, seconds in figures.items():
            print(f"{what + ':':<24} {percentiles(seconds[WARM_UP:])}")


if __name__ == "__main__":
    if sys.argv[1:] == ["--serve"]:
        with cluster() as options:
            asyncio.run(serve(options))
    elif sys.argv[1:] == ["--floor"]:
        with closing(PodmanMachine()) as machine:
            machine.cgroup = f"/ekb-{os.getpid()}"
            machine.start()
            asyncio.run(serve_floor(machine))
    else:
        pythons = [sys.executable, *(Path(other).absolute() for other in sys.argv[2:])]
        commands = {python: [python, __file__, "--serve"] for python in pythons}
        commands["podman alone"] = [sys.executable, __file__, "--floor"]
        compare(commands, int(sys.argv[1]) if len(sys.argv) > 1 else 50)
