"""Podman's service is killed at the worst instants of a start: before and after each call of the OCI runtime."""

import asyncio
from contextlib import suppress

import pytest

from edgekube.runtime.base import ContainerPhase, ContainerRuntimeError, RuntimeUnavailable, StartInterrupted
from edgekube.runtime.spec import Mount
from tests.support.runtime.podman_faults import machine, plan_fault, service
from tests.support.runtime.podman_node import Node, node, over

__all__ = ["machine", "node", "service"]

pytestmark = pytest.mark.root


async def start_surely(node: Node, command: str, fault: str) -> str:
    """Start a container as a pod's worker does, the service being killed at `fault`; return its id."""
    mount = Mount(source=str(node.folder), target="/data")
    spec = node.spec("sh", "-c", f"trap 'exit 7' TERM; echo run >> /data/runs; {command}", mounts=(mount,))
    container = await node.runtime.containers.create(spec)
    struck = plan_fault(node.machine, fault)
    with pytest.raises(RuntimeUnavailable):
        await node.runtime.containers.start(container)
    assert struck.exists()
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
async def test_a_program_runs_once_wherever_the_service_is_killed(node, fault):
    container = await start_surely(node, "sleep 1000 & wait", fault)
    (info,) = await node.runtime.containers.list()
    assert (info.id, info.phase) == (container, ContainerPhase.RUNNING)
    while not (node.folder / "runs").exists():
        await asyncio.sleep(0.01)
    await node.runtime.containers.stop(container, grace=10)
    assert (await over(node.runtime, container)).exit_code == 7
    assert (node.folder / "runs").read_text() == "run\n"


async def test_a_program_that_ended_while_the_service_was_away_is_not_run_again(node):
    container = await start_surely(node, "exit 5", "after start")
    assert (await over(node.runtime, container)).exit_code == 5
    (info,) = await node.runtime.containers.list()
    assert (info.phase, info.exit_code) == (ContainerPhase.EXITED, 5)
    assert (node.folder / "runs").read_text() == "run\n"


async def test_a_container_is_made_though_its_making_was_cut_short(node):
    spec = node.spec("true")
    known = node.machine.paths.storage / "overlay-containers" / "containers.json"
    making = asyncio.create_task(node.runtime.containers.create(spec))
    while not known.exists() or f'"{spec.name}"' not in known.read_text():
        await asyncio.sleep(0.001)
    node.machine.kill()
    with suppress(RuntimeUnavailable):  # It may have been quicker.
        await making
    node.machine.start()
    assert await node.runtime.containers.create(spec)


async def test_a_failed_start_leaves_no_program(node):
    container = await node.runtime.containers.create(node.spec("/nosuch"))
    with pytest.raises(ContainerRuntimeError):
        await node.runtime.containers.start(container)
    assert (await node.runtime.containers.inspect(container)).phase is ContainerPhase.CREATED
