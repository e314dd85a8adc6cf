"""Test container starts when the Podman service is killed before or after each OCI runtime call."""

import asyncio
import subprocess
from contextlib import suppress

import pytest

from edgekube.host.runtime.base import (
    ContainerPhase,
    ContainerRuntimeError,
    RuntimeUnavailable,
    StartInterrupted,
)
from edgekube.host.runtime.spec import Mount
from tests.support.runtime.podman_faults import machine, plan_fault, service
from tests.support.runtime.podman_node import Node, node, wait_for_exit

__all__ = ["machine", "node", "service"]

pytestmark = pytest.mark.root


async def start_despite_fault(node: Node, command: str, fault: str) -> str:
    """Start a container as a pod worker does, kill the service at `fault`, and return the container ID."""
    mount = Mount(source=str(node.folder), target="/data")
    spec = node.spec("sh", "-c", f"trap 'exit 7' TERM; echo run >> /data/runs; {command}", mounts=(mount,))
    container = await node.runtime.containers.create(spec)
    fault_marker = plan_fault(node.machine, fault)
    with pytest.raises(RuntimeUnavailable):
        await node.runtime.containers.start(container)
    assert fault_marker.exists()
    node.machine.wait()
    node.machine.start()
    try:
        await node.runtime.containers.start(container)
    except StartInterrupted:
        await node.runtime.containers.remove(container)
        container = await node.runtime.containers.create(spec)
        await node.runtime.containers.start(container)
    return container


@pytest.mark.parametrize("fault", ["before create", "after create", "before start", "after start"])
async def test_container_runs_once_when_podman_is_killed_at_any_start_step(node, fault):
    container = await start_despite_fault(node, "sleep 1000 & wait", fault)
    (info,) = await node.runtime.containers.list()
    assert (info.id, info.phase) == (container, ContainerPhase.RUNNING)
    while not (node.folder / "runs").exists():
        await asyncio.sleep(0.01)
    await node.runtime.containers.stop(container, grace=10)
    assert (await wait_for_exit(node.runtime, container)).exit_code == 7
    assert (node.folder / "runs").read_text() == "run\n"


async def test_container_that_exited_while_podman_was_down_is_not_rerun(node):
    container = await start_despite_fault(node, "exit 5", "after start")
    assert (await wait_for_exit(node.runtime, container)).exit_code == 5
    # The agent sends such a request if the container exits just after podman has reported its state.
    with pytest.raises(subprocess.CalledProcessError) as refusal:
        node.machine.podman("start", container)
    assert "has already run" in refusal.value.stderr
    (info,) = await node.runtime.containers.list()
    assert (info.phase, info.exit_code) == (ContainerPhase.EXITED, 5)
    assert (node.folder / "runs").read_text() == "run\n"


async def test_container_create_succeeds_after_interrupted_create(node):
    spec = node.spec("true")
    folder = node.machine.paths.storage / "overlay-containers"
    create_task = asyncio.create_task(node.runtime.containers.create(spec))
    # Podman 5 lists containers with a volatile layer in volatile-containers.json.
    while not any(f'"{spec.name}"' in file.read_text() for file in folder.glob("*containers.json")):
        await asyncio.sleep(0.001)
    node.machine.kill()
    with suppress(RuntimeUnavailable):  # The call may have finished before the kill.
        await create_task
    node.machine.start()
    assert await node.runtime.containers.create(spec)


async def test_failed_start_leaves_container_in_created_phase(node):
    container = await node.runtime.containers.create(node.spec("/nosuch"))
    with pytest.raises(ContainerRuntimeError):
        await node.runtime.containers.start(container)
    assert (await node.runtime.containers.inspect(container)).phase is ContainerPhase.CREATED
