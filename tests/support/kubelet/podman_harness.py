"""A kubelet that runs pods on real podman."""

import tempfile
import time
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from edgekube.host.runtime.podman.runtime import open_runtime
from tests.support.kubelet.kubelet_harness import KubeletHarness
from tests.support.runtime.machine import PodmanMachine, make_image


class PodmanKubeletHarness(KubeletHarness):
    """A kubelet harness that uses real podman and the wall clock."""

    cgroup = ""

    def now(self):
        return time.time()

    def config(self):
        return replace(super().config(), cgroup_root=self.cgroup, cgroup_mount=Path("/sys/fs/cgroup"))

    async def until(self, condition, seconds=50.0):
        await super().until(condition, seconds)


@asynccontextmanager
async def podman_harness(machine, tmp_path):
    """Yield a kubelet harness that uses the podman service of `machine`."""
    with tempfile.TemporaryDirectory(prefix="ekn-") as folder:
        harness = PodmanKubeletHarness(Path(folder))
        runtime = open_runtime(machine.service.url)
        await runtime.images.load(make_image(tmp_path))
        harness.runtime_wrapper = lambda _fake: runtime
        harness.cgroup = machine.cgroup
        yield harness
        await harness.stop()
        await runtime.close()


@pytest.fixture
async def node(tmp_path):
    machine = PodmanMachine()
    try:
        machine.start()
        async with podman_harness(machine, tmp_path) as harness:
            yield harness
    finally:
        machine.close()
