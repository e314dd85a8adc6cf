"""Test what the records of containers cost, and what is left of them after damage."""

import asyncio
import os
from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from edgekube.host.runtime.base import POD_UID_LABEL, ContainerInfo, ContainerPhase
from edgekube.host.runtime.podman.container_records import RecordedContainers
from edgekube.host.runtime.spec import ContainerSpec
from edgekube.lib.filesystem.checked import copy_of
from edgekube.lib.problems import Problems
from tests.support.file_damage import DAMAGES, flip_bit

NAMES = [f"c{number}" for number in range(10)]
FILES = 2
"""The records are stored in a file and its second copy."""


class FakePodman:
    """Runs containers whose ID is their name, and checks that each is in `file` before it runs."""

    def __init__(self, file):
        self.file = file
        self.infos = {}

    async def create(self, spec):
        self.infos[spec.name] = ContainerInfo(
            id=spec.name,
            name=spec.name,
            image="",
            image_id="",
            phase=ContainerPhase.CREATED,
            labels=spec.labels,
        )
        return spec.name

    async def start(self, container, *, before_run):
        await before_run()
        assert container in await after_reboot(self.file)
        self.infos[container] = replace(self.infos[container], phase=ContainerPhase.RUNNING)

    def exit_all(self):
        for key, info in self.infos.items():
            self.infos[key] = replace(info, phase=ContainerPhase.EXITED, exit_code=3)

    async def inspect(self, container):
        return self.infos[container]

    async def list(self):
        return list(self.infos.values())

    async def remove(self, container):
        del self.infos[container]


def recorded(podman, problems=None):
    keeper = MagicMock(make_room=lambda: asyncio.sleep(0))
    return RecordedContainers(podman, podman.file, keeper=keeper, problems=problems or Problems())


async def after_reboot(file, problems=None):
    """Return the exit code of each container that a new agent finds, by ID."""
    return {info.id: info.exit_code for info in await recorded(FakePodman(file), problems).list()}


async def run(containers, name):
    spec = ContainerSpec(name=name, image="image", labels={POD_UID_LABEL: "uid"}, log_path=os.devnull)
    await containers.start(await containers.create(spec))


@pytest.fixture
def podman(tmp_path):
    return FakePodman(tmp_path / "containers.log")


@pytest.fixture
async def containers(podman):
    containers = recorded(podman)
    await run(containers, "first")
    return containers


@pytest.fixture
def fsyncs(containers, monkeypatch):
    """Return a list that gets one item for each later fsync call."""
    calls = []
    monkeypatch.setattr(os, "fsync", calls.append)
    return calls


@pytest.mark.parametrize("count", [1, 10])
async def test_containers_that_start_together_cost_one_fsync_per_file(containers, fsyncs, count):
    await asyncio.gather(*(run(containers, name) for name in NAMES[:count]))
    assert len(fsyncs) == FILES


@pytest.mark.parametrize("is_listed", [False, True], ids=["inspected", "listed"])
async def test_containers_that_exit_together_cost_one_fsync_per_file(podman, containers, fsyncs, is_listed):
    for name in NAMES:
        await run(containers, name)
    fsyncs.clear()
    podman.exit_all()
    await (containers.list() if is_listed else asyncio.gather(*map(containers.inspect, podman.infos)))
    assert len(fsyncs) == FILES
    assert await after_reboot(podman.file) == dict.fromkeys(podman.infos, 3)


async def test_exit_is_durable_before_a_second_caller_learns_of_it(podman, containers):
    podman.exit_all()
    async with asyncio.TaskGroup() as group:
        group.create_task(containers.inspect("first"))
        await asyncio.sleep(0)
        await containers.inspect("first")
        assert await after_reboot(podman.file) == {"first": 3}


async def test_removal_of_a_container_is_written_together_with_the_next_start(podman, containers, fsyncs):
    await containers.remove("first")
    await run(containers, "second")
    assert len(fsyncs) == FILES
    assert (await after_reboot(podman.file)).keys() == {"second"}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.usefixtures("containers")
async def test_records_survive_damage_to_either_file(podman, damage):
    for file in (podman.file, copy_of(podman.file)):
        damage(file)
        assert await after_reboot(podman.file) == {"first": 137}


@pytest.mark.usefixtures("containers")
async def test_repair_from_the_second_copy_is_reported_once(podman):
    flip_bit(podman.file)
    problems = MagicMock()
    for _ in range(2):
        await after_reboot(podman.file, problems)
    assert [call.args[0] for call in problems.repaired.call_args_list] == ["FileRepaired"]


@pytest.mark.usefixtures("containers")
async def test_damage_to_both_files_is_reported_once(podman):
    for file in (podman.file, copy_of(podman.file)):
        flip_bit(file)
    problems = MagicMock()
    for _ in range(2):
        assert await after_reboot(podman.file, problems) == {}
    assert [call.args[0] for call in problems.repaired.call_args_list] == ["ContainerRecordDamaged"]


async def test_copy_that_was_unwritable_is_written_without_a_further_change(podman):
    obstacle = copy_of(podman.file).parent
    obstacle.touch()
    containers = recorded(podman)
    await run(containers, "job")
    podman.exit_all()
    await containers.list()
    obstacle.unlink()
    await containers.list()
    podman.file.unlink()
    assert await after_reboot(podman.file) == {"job": 3}
