"""Runs containers on an isolated podman."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from edgekube.host.runtime.base import (
    ContainerInfo,
    ContainerPhase,
)
from edgekube.host.runtime.podman.runtime import PodmanRuntime, open_runtime
from edgekube.host.runtime.spec import ContainerSpec
from tests.support.runtime.machine import IMAGE, PodmanMachine, make_image

SLEEP = ("sh", "-c", "trap 'exit 7' TERM; echo ready; sleep 1000 & wait")


@dataclass
class Node:
    machine: PodmanMachine
    runtime: PodmanRuntime
    folder: Path
    spec_count: int = 0

    def spec(self, *command: str, **changes) -> ContainerSpec:
        self.spec_count += 1
        return replace(
            ContainerSpec(
                name=f"t{self.spec_count}",
                image=IMAGE,
                command=command or None,
                log_path=self.folder / f"t{self.spec_count}.log",
                labels={"edgekube.io/pod-uid": "uid"},
                cgroup_parent=f"{self.machine.cgroup}/pod{self.spec_count}",
            ),
            **changes,
        )

    async def run(self, *command: str, **changes) -> tuple[str, ContainerSpec]:
        spec = self.spec(*command, **changes)
        container = await self.runtime.containers.create(spec)
        await self.runtime.containers.start(container)
        return container, spec

    async def run_to_exit(self, *command: str, **changes) -> tuple[ContainerInfo, str]:
        """Run a container until it exits, and return its state and its log text."""
        container, spec = await self.run(*command, **changes)
        return await wait_for_exit(self.runtime, container), text(spec.log_path)


async def wait_for_exit(runtime: PodmanRuntime, container: str) -> ContainerInfo:
    while (info := await runtime.containers.inspect(container)).phase is not ContainerPhase.EXITED:
        await asyncio.sleep(0.02)
    return info


def text(*logs: Path) -> str:
    """Return the text of container log files, with partial records joined."""
    found = ""
    for log in logs:
        for line in log.read_text().splitlines():
            _, _, tag, message = line.split(" ", 3)
            found += message + ("\n" if tag == "F" else "")
    return found


@pytest.fixture
async def node(machine: PodmanMachine, tmp_path: Path) -> AsyncIterator[Node]:
    runtime = open_runtime(machine.service.url)
    await runtime.images.load(make_image(tmp_path))
    yield Node(machine, runtime, tmp_path)
    # Remove the newest container first, because it may use the namespaces of an older one.
    for info in sorted(await runtime.containers.list(), key=lambda info: -info.created_at):
        await runtime.containers.remove(info.id)
    await runtime.close()
