"""Test the freezer with real processes, on each cgroup version that the machine has mounted."""

import asyncio
import os
import signal
import subprocess
import sys
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

import pytest

from edgekube.agent.kubelet.containers.freeze import FreezeError, Freezer
from edgekube.agent.kubelet.probes.check import ProbeResult, ProbeTarget
from edgekube.agent.kubelet.probes.prober import ProbeKey, Prober, ProbeSpec
from edgekube.agent.kubelet.probes.state import ProbeKind
from edgekube.api.types import core_v1
from edgekube.host.runtime.cgroups import ROOT, Cgroups
from edgekube.lab.power import cut_power
from tests.support.waiting import eventually

pytestmark = pytest.mark.root
AGENT = """
import asyncio, pathlib, sys, time
from edgekube.agent.kubelet.containers.freeze import Freezer
async def main():
    async with Freezer(pathlib.Path(sys.argv[1])).frozen([sys.argv[2]], limit_seconds=float(sys.argv[3])):
        print("frozen", flush=True)
        time.sleep(600)
asyncio.run(main())
"""


@dataclass
class Pod:
    mount: Path
    cgroup: str
    output: Path

    def is_writing(self):
        before = self.output.stat().st_size
        time.sleep(0.05)
        return self.output.stat().st_size > before


@pytest.fixture(params=[mount for mount in (ROOT, ROOT / "unified") if mount.exists()], ids=str)
def pod(request, tmp_path):
    pod = Pod(request.param, f"/ekt-{os.getpid()}-{uuid.uuid4().hex}/pod1", tmp_path / "output")
    folder = Cgroups(pod.mount).folder("freezer", pod.cgroup)
    folder.mkdir(parents=True)
    writer = ["bash", "-c", "for ((i = 0; i < 60000; i++)); do echo; read -t 0.005; done"]
    with pod.output.open("w") as out, subprocess.Popen(writer, stdin=subprocess.PIPE, stdout=out) as process:
        (folder / "cgroup.procs").write_text(str(process.pid))
        eventually(pod.is_writing, "the pod writes")
        yield pod
        Freezer(pod.mount).thaw_all(f"/{folder.parent.name}")
        process.kill()
    folder.rmdir()
    folder.parent.rmdir()


async def test_pod_stays_frozen_for_each_of_two_tasks(pod):
    freezer = Freezer(pod.mount)

    async def freeze(seconds):
        async with freezer.frozen([pod.cgroup, "/missing/pod2", ""], limit_seconds=60):
            await asyncio.sleep(seconds)
            assert not pod.is_writing()

    await asyncio.gather(freeze(0), freeze(0.1))
    eventually(pod.is_writing, "the pod writes again")


async def test_time_limit_cancels_the_work_and_thaws(pod):
    with pytest.raises(FreezeError, match=r"for only 0\.1 seconds"):
        async with Freezer(pod.mount).frozen([pod.cgroup], limit_seconds=0.1):
            await asyncio.Event().wait()
    eventually(pod.is_writing, "the pod writes again")


@pytest.mark.extended
@pytest.mark.parametrize(("fault", "limit"), [(signal.SIGKILL, "600"), (signal.SIGSTOP, "3")])
def test_pod_is_thawed_if_the_agent_crashes_or_hangs(pod, fault, limit):
    command = [sys.executable, "-c", AGENT, pod.mount, pod.cgroup, limit]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as agent:
        try:
            assert agent.stdout.readline() == b"frozen\n"
            agent.send_signal(fault)
            eventually(pod.is_writing, "the pod writes again")
        finally:
            agent.kill()


@pytest.mark.extended
async def test_simulated_power_cut_ends_a_frozen_pod(pod, simulated_disk):
    processes = Cgroups(pod.mount).folder("freezer", pod.cgroup) / "cgroup.procs"
    async with Freezer(pod.mount).frozen([pod.cgroup], limit_seconds=600):
        cut_power(simulated_disk, lambda: set(map(int, processes.read_text().split())))
        eventually(lambda: not processes.read_text(), "the pod has exited")


async def test_new_agent_thaws_all_pods(pod):
    async with Freezer(pod.mount).frozen([pod.cgroup], limit_seconds=600):
        Freezer(pod.mount).thaw_all(pod.cgroup.removesuffix("/pod1"))
        eventually(pod.is_writing, "the pod writes again")


@pytest.mark.parametrize(("frozen", "is_success"), [("/pod1", True), ("/pod2", False)])
async def test_failed_probe_is_repeated_only_if_its_own_pod_was_frozen(tmp_path, frozen, is_success):
    freezer = Freezer(tmp_path)
    outcomes = iter([False, True])

    async def check(_probe, _target):
        async with freezer.frozen([frozen], limit_seconds=60):
            return ProbeResult(success=next(outcomes))

    prober = Prober(check, clock=time.time, until_thawed=freezer.until_thawed)
    target = ProbeTarget(container=core_v1.Container(name="main"), id="id", address="")
    probes = {ProbeKey("id", ProbeKind.LIVENESS): ProbeSpec(probe=core_v1.Probe(), target=target, since=0)}
    first = asyncio.Future()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(prober.run())
        prober.set_probes("1", probes, lambda _key, result, _verdict: first.set_result(result))
        assert (await first).success is is_success
        task.cancel()
