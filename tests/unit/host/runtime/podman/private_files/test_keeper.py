"""Test when the layers of images are read, without podman. Each new keeper stands for an agent restart."""

import asyncio
import json
import shutil
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from edgekube.host.runtime.base import POD_UID_LABEL, ContainerInfo, ContainerPhase, ImagePullError
from edgekube.host.runtime.podman.container_records import RecordedContainers
from edgekube.host.runtime.podman.private_files import checksum, image_store, keeper
from edgekube.host.runtime.podman.private_files.image_store import ImageStore
from edgekube.host.runtime.podman.private_files.index import read_index
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.lib.problems import Problems
from tests.support.tasks import running

pytestmark = pytest.mark.looptime

LAYERS = {"app": "a" * 64, "other": "b" * 64}
"""The only layer of each image."""


class Node:
    """An image store that records the name of each image whose layer is read."""

    def __init__(self, folder):
        self.paths = StoragePaths(folder / "root", folder / "data")
        self.reads = []
        self.apps_started = asyncio.Event()
        self.apps_started.set()

    def pull(self):
        for layer in LAYERS.values():
            (self.paths.layers / layer / "diff").mkdir(parents=True, exist_ok=True)
            (self.paths.layers / layer / "diff/file").write_text("content")
            (self.paths.layers / layer / "link").write_text(layer[:8].upper())
        layers = [{"id": layer, "diff-digest": "sha256:a"} for layer in LAYERS.values()]
        images = [{"id": name, "layer": key, "big-data-names": ["manifest"]} for name, key in LAYERS.items()]
        self.paths.layer_index.write_text(json.dumps(layers))
        self.paths.image_index.write_text(json.dumps(images))
        ImageStore(self.paths).save()
        self.reads.clear()

    def list_image(self, name, *, files=()):
        """Add or replace an image's entry. Podman lists an image before it stores the manifest."""
        entry = {"id": name, "layer": LAYERS["app"], "big-data-names": files}
        images = read_index(self.paths).images | {name: entry}
        self.paths.image_index.write_text(json.dumps(list(images.values())))

    def checksum(self, folder, stop=None):
        self.reads += [name for name, layer in LAYERS.items() if layer == folder.parent.name]
        return checksum.layer_checksum(folder, stop)

    def boot(self):
        shutil.rmtree(self.paths.root, ignore_errors=True)
        ImageStore(self.paths).prepare()

    def damage(self, image):
        (self.paths.layers / LAYERS[image] / "diff/file").write_text("damaged")

    def images(self):
        return set(ImageStore(self.paths).catalog().images)

    def new_keeper(self):
        return keeper.ImageKeeper(
            self.paths, problems=Problems(), remove_container=AsyncMock(), on_discarded=AsyncMock()
        )

    @asynccontextmanager
    async def agent(self):
        images = self.new_keeper()
        async with running(images.run(self.apps_started.wait)):
            await asyncio.sleep(10)
            yield images
            await asyncio.sleep(10)


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = Node(tmp_path)
    monkeypatch.setattr(image_store, "sync_file_system", lambda _: None)
    monkeypatch.setattr(image_store, "layer_checksum", node.checksum)
    monkeypatch.setattr(keeper, "sync_file_system", lambda _: None)
    monkeypatch.setattr(keeper, "run_program", AsyncMock())
    monkeypatch.setattr(keeper, "PORTIONS", 0)
    node.boot()
    node.pull()
    return node


async def test_layers_are_read_once_per_boot_and_not_at_an_agent_restart(node):
    async with node.agent():
        assert node.reads == []
    node.boot()
    for _ in range(2):
        async with node.agent():
            assert sorted(node.reads) == ["app", "other"]


async def test_verification_after_a_boot_waits_for_the_apps_and_survives_an_agent_restart(node):
    node.damage("other")
    node.boot()
    node.apps_started.clear()
    async with node.agent():
        assert node.reads == []
    async with node.agent():
        node.apps_started.set()
    assert node.images() == {"app"}


async def test_image_of_a_failing_container_is_repaired_without_waiting_for_the_apps(node):
    node.damage("app")
    node.boot()
    node.apps_started.clear()
    async with node.agent() as images:
        images.suspect("app")
    assert (node.images(), set(node.reads)) == ({"other"}, {"app"})


async def test_crash_loop_causes_one_check_until_the_interval_has_passed(node):
    for _ in range(2):
        async with node.agent() as images:
            for _ in range(8):
                images.suspect("app")
                await asyncio.sleep(15)
    assert node.reads == ["app"]
    node.damage("app")
    await asyncio.sleep(6 * 3600)
    async with node.agent() as images:
        images.suspect("app")
    assert node.images() == {"other"}


async def exit_after(images, seconds, *, code=1, output=""):
    """Report the exit of a container in the way that podman does."""
    log = images.paths.data / "0.log"
    log.write_text(f"{asyncio.get_running_loop().time()} stderr F {output}\n")
    created = ContainerInfo(
        id="c",
        name="c",
        image="app",
        image_id="app",
        phase=ContainerPhase.CREATED,
        labels={POD_UID_LABEL: "u", "edgekube.io/log-path": str(log)},
    )
    exited = replace(
        created, phase=ContainerPhase.EXITED, started_at=50, finished_at=50 + seconds, exit_code=code
    )
    podman = AsyncMock(inspect=AsyncMock(side_effect=[created, exited]))
    containers = RecordedContainers(podman, images.paths.data / "records", keeper=images, problems=Problems())
    await containers.start("c")
    await containers.inspect("c")
    await containers.remove("c")
    await containers.flush()
    await asyncio.sleep(10)


@pytest.mark.parametrize("run_times", [(5, 0, 2, 0), (30, 10, 90, 10), (9000, 700, 700), (0, 100, 0, 100, 0)])
async def test_crash_loop_with_varying_run_times_causes_one_check(node, run_times):
    async with node.agent() as images:
        for seconds in run_times:
            await exit_after(images, seconds)
    assert node.reads == ["app"]


@pytest.mark.parametrize("exits", [[(20, 1)], [(0, 1), (600, 1)], [(0, 1), (600, 0)]])
async def test_new_crash_loop_is_checked_despite_an_earlier_crash(node, exits):
    async with node.agent() as images:
        for seconds, code in exits:
            await exit_after(images, seconds, code=code)
    assert node.reads == ["app"]
    node.damage("app")
    async with node.agent() as images:
        await exit_after(images, 1)
    assert node.images() == {"other"}


@pytest.mark.parametrize(("code", "output"), [(139, "no database"), (1, "SyntaxError: invalid syntax")])
async def test_damage_during_a_crash_loop_is_found_when_it_changes_the_failure(node, code, output):
    async with node.agent() as images:
        await exit_after(images, 1, output="no database")
    node.damage("app")
    await asyncio.sleep(300)
    async with node.agent() as images:
        await exit_after(images, 1, code=code, output=output)
    assert node.images() == {"other"}


@pytest.mark.parametrize(
    ("runs", "checks"),
    [
        pytest.param([(1, f"pid={number} no database") for number in range(12)], 1, id="unchanged"),
        pytest.param([(1, "refused"), (60, "timeout")] * 6, 2, id="alternating"),
        pytest.param([(1, letter) for letter in "abcdefghijkl"], 3, id="always-different"),
    ],
)
async def test_hour_of_crashes_causes_few_checks_whatever_the_output(node, runs, checks):
    for seconds, output in runs:
        async with node.agent() as images:
            await exit_after(images, seconds, output=output)
        await asyncio.sleep(300)
    assert node.reads == ["app"] * checks


async def test_pull_that_keeps_failing_causes_one_check(node):
    images = node.new_keeper()
    for _ in range(8):
        assert not await images.repair_after(ImagePullError("cannot copy a layer"))
        await asyncio.sleep(300)
    assert sorted(node.reads) == ["app", "other"]


async def test_first_failure_is_checked_even_after_the_verification_at_boot_or_a_repair(node):
    node.boot()
    async with node.agent() as images:
        for _ in range(2):
            node.damage("app")
            images.suspect("app")
            await asyncio.sleep(10)
            assert node.images() == {"other"}
            node.pull()


async def test_unfinished_image_of_a_killed_agent_is_removed(node):
    node.list_image("killed")
    async with node.agent():
        assert read_index(node.paths).images.keys() == {"app", "other"}


async def test_unfinished_image_is_removed_while_another_pull_stores_its_own(node):
    images = node.new_keeper()
    await images.save_changes()
    async with images.adding(ImagePullError):
        with pytest.raises(ImagePullError):
            async with images.adding(ImagePullError):
                raise ImagePullError("podman was killed")
        node.list_image("killed")
        node.list_image("slow")
        saving = asyncio.create_task(images.save_changes())
        await asyncio.sleep(1)
        assert "slow" in read_index(node.paths).images
        node.list_image("slow", files=["manifest"])
        node.list_image("just-begun")
        await saving
        assert read_index(node.paths).images.keys() == {"app", "other", "slow", "just-begun"}
