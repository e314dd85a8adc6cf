"""Runs containers on an isolated podman."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from edgekube.runtime.base import (
    ContainerInfo,
    ContainerPhase,
)
from edgekube.runtime.podman import PodmanRuntime, open_runtime
from edgekube.runtime.spec import ContainerSpec
from tests.support.runtime.machine import IMAGE, PodmanMachine, make_image

SLEEP = ("sh", "-c", "trap 'exit 7' TERM; echo ready; sleep 1000 & wait")


@dataclass
class Node:
    machine: PodmanMachine
    runtime: PodmanRuntime
    folder: Path
    made: int = 0

    def spec(self, *command: str, **changes) -> ContainerSpec:
        self.made += 1
        return replace(
            ContainerSpec(
                name=f"t{self.made}",
                image=IMAGE,
                command=command or None,
                log_path=self.folder / f"t{self.made}.log",
                labels={"edgekube.io/pod-uid": "uid"},
                cgroup_parent=f"{self.machine.cgroup}/pod{self.made}",
            ),
            **changes,
        )

    async def run(self, *command: str, **changes) -> tuple[str, ContainerSpec]:
        spec = self.spec(*command, **changes)
        container = await self.runtime.containers.create(spec)
        await self.runtime.containers.start(container)
        return container, spec

    async def ended(self, *command: str, **changes) -> tuple[ContainerInfo, str]:
        container, spec = await self.run(*command, **changes)
        return await over(self.runtime, container), text(spec.log_path)


async def over(runtime: PodmanRuntime, container: str) -> ContainerInfo:
    while (info := await runtime.containers.inspect(container)).phase is not ContainerPhase.EXITED:
        await asyncio.sleep(0.02)
    return info


def text(*logs: Path) -> str:
    """Return what was logged, partial records joined."""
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
    # The youngest first: it may live in another's namespaces.
    for info in sorted(await runtime.containers.list(), key=lambda info: -info.created_at):
        await runtime.containers.remove(info.id)
    await runtime.close()
