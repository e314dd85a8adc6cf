"""A kubelet that runs pods on real podman."""

import tempfile
import time
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from edgekube.runtime.podman import open_runtime
from tests.support.node.rig import Rig
from tests.support.runtime.machine import PodmanMachine, make_image


class PodmanRig(Rig):
    """The same node with podman for a runtime, and the wall's clock."""

    cgroup = ""

    def now(self):
        return time.time()

    def config(self):
        return replace(super().config(), cgroup_root=self.cgroup, cgroup_mount=Path("/sys/fs/cgroup"))

    async def until(self, true, seconds=50.0):
        await super().until(true, seconds)


@asynccontextmanager
async def podman_rig(machine, tmp_path):
    """Give a node that uses a machine's podman."""
    with tempfile.TemporaryDirectory(prefix="ekn-") as folder:
        rig = PodmanRig(Path(folder))
        runtime = open_runtime(f"unix://{machine.paths.socket}")
        await runtime.images.load(make_image(tmp_path))
        rig.runtime_wrapper = lambda _fake: runtime
        rig.cgroup = machine.cgroup
        yield rig
        await rig.stop()
        await runtime.close()


@pytest.fixture
async def node(tmp_path):
    machine = PodmanMachine()
    try:
        machine.start()
        async with podman_rig(machine, tmp_path) as rig:
            yield rig
    finally:
        machine.close()
