"""Tests that real podman reports exits and starts on demand on a full disk and with a full event log."""

import asyncio
import os
import signal
import subprocess
from contextlib import aclosing

import pytest

from edgekube.host.runtime.base import ContainerPhase
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.host.runtime.podman.service import PodmanService
from edgekube.lib.aio import cancel_and_wait
from tests.support.runtime.full_disk import disk, use_all_blocks, use_all_inodes, wait_for_reserve
from tests.support.runtime.machine import IMAGE, PodmanMachine, make_image
from tests.support.runtime.podman_node import SLEEP, Node
from tests.support.waiting import until

__all__ = ["disk"]

pytestmark = pytest.mark.root

MAX_EVENT_LOG_BYTES = 1_000_000
"""The default limit for the size of podman's event log. See containers.conf(5)."""


@pytest.fixture
async def node(disk, tmp_path):
    """Yield a node whose podman service exits after one second without clients."""
    machine = PodmanMachine()
    machine.paths.data.symlink_to(disk)
    machine.service = PodmanService(machine.paths, enter=machine.enter, idle_seconds=1)
    task = asyncio.create_task(machine.service.run())
    try:
        await machine.service.ready()
        runtime = open_runtime(machine.service.url)
        await runtime.images.load(make_image(tmp_path))
        yield Node(machine, runtime, tmp_path)
        await runtime.close()
    finally:
        await cancel_and_wait(task)
        machine.close()


async def run_container_until_idle(node):
    """Start a container, wait until the service has exited, and return the container's ID."""
    container, _ = await node.run(*SLEEP)
    await until(node.machine.service.is_idle, "the service exits")
    return container


async def first_event_after_kill(node, container):
    bundle = node.machine.paths.run / "storage/overlay-containers" / container
    pid = (bundle / "userdata/pidfile").read_text()
    async with aclosing(node.runtime.containers.events()) as events:
        waiting = asyncio.ensure_future(anext(events))
        await asyncio.sleep(0)
        subprocess.run([*node.machine.enter, "sh", "-c", f"kill -{signal.SIGKILL:d} {pid}"], check=True)
        event = await waiting
    return event.id, event.action


@pytest.mark.parametrize("fill", [use_all_blocks, use_all_inodes])
async def test_exit_is_noticed_and_first_requests_succeed_on_a_full_disk(node, disk, fill):
    await wait_for_reserve(node, disk)
    container = await run_container_until_idle(node)
    fill(disk)
    assert await first_event_after_kill(node, container) == (container, "died")
    fill(disk)
    assert (await node.runtime.containers.inspect(container)).phase is ContainerPhase.EXITED
    for remove, name in ((node.runtime.containers.remove, container), (node.runtime.images.remove, IMAGE)):
        await until(node.machine.service.is_idle, "the service exits")
        fill(disk)
        await remove(name)
    assert not list(disk.glob("layers/*/diff"))


async def test_exit_that_rotates_the_event_log_is_noticed(node):
    container = await run_container_until_idle(node)
    log = node.machine.paths.run / "tmp/events/events.log"
    with log.open("a") as file:
        while file.tell() < MAX_EVENT_LOG_BYTES:
            print(f'{{"Type":"container","Status":"died","ID":"old-{file.tell()}"}}', file=file)
    assert await first_event_after_kill(node, container) == (container, "died")
    assert log.stat().st_size < MAX_EVENT_LOG_BYTES


async def test_start_of_the_service_changes_no_file_on_the_disk(node, disk):
    def change_times():
        return {path: os.lstat(path).st_ctime_ns for path in disk.rglob("*")}

    await run_container_until_idle(node)
    before = change_times()
    await node.machine.service.ready()
    await until(node.machine.service.is_idle, "the service exits")
    assert change_times() == before
