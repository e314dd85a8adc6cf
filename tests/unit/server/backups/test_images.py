"""Tests that the destination holds the pushed images of each backup of the server."""

import asyncio
import contextlib
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.lib.problems import Problems
from edgekube.server.backups.images import CHUNKS
from edgekube.server.backups.server_schedule import ServerSchedule
from edgekube.server.images.replication import Chunk, read_chunk
from edgekube.server.images.storage import ImageStorage, MissingContent
from tests.support.memory_backups import CONFIGURATION, KEY, ONLY_THE_LAST, MemoryDestination
from tests.support.stored_images import StoredImage
from tests.support.tasks import running


@pytest.fixture
def disk(monkeypatch):
    return MemoryDestination(monkeypatch)


@pytest.fixture
def image(tmp_path):
    return StoredImage(tmp_path)


@pytest.fixture
def local(tmp_path, image):
    with contextlib.closing(ImageStorage(tmp_path)) as storage:
        needed = AsyncMock(return_value={"shop": {image.digests["index"]}})
        yield Mock(needed=needed, names=dict, read=partial(read_chunk, storage))


async def back_up(disk, local, content=b"first"):
    await disk.repositories.images.store(await disk.add_backup(content, ""), local, max_bytes=10**9)
    return [f"{CHUNKS}/{name}" for name in await disk.names(CHUNKS)]


async def test_images_are_encrypted_for_their_namespace_and_only_incomplete_files_are_sent_again(
    disk, local, image
):
    first, *_ = await back_up(disk, local)
    disk.files[first] = disk.files[first][:-1]
    await back_up(disk, local, b"second")
    assert disk.log.count(f"POST {CHUNKS}") == 1
    for part, file in image.files.items():
        assert await disk.repositories.images.read(Chunk("shop", image.digests[part], 0)) == file.read_bytes()
        assert file.read_bytes() not in b"".join(disk.files.values())
    with pytest.raises(KeyError):
        await disk.repositories.images.read(Chunk("other", image.digests["layer"], 0))


async def test_image_stays_while_a_backup_refers_to_it_even_if_the_server_lacks_it(disk, local, image):
    await back_up(disk, local)
    image.files["index"].unlink()
    await back_up(disk, local, b"after a restore")
    local.needed.return_value = {}
    await disk.repositories.maintain_server(ONLY_THE_LAST, local)
    assert len(await back_up(disk, local, b"without the image")) == 4
    await disk.repositories.maintain_server(ONLY_THE_LAST, local)
    assert not await disk.names("images")


async def test_damage_is_repaired_from_the_server_or_reported(disk, local):
    first, *_ = await back_up(disk, local)
    disk.files[first] = disk.files[first][::-1]
    assert not await disk.repositories.images.verify(local)
    local.needed.return_value = {}
    assert not await disk.repositories.images.verify(local)
    disk.files[first] = b""
    assert first in await disk.repositories.maintain_server(ONLY_THE_LAST, local)


async def test_no_image_is_pruned_while_the_backups_of_the_server_are_damaged(disk, local, monkeypatch):
    await disk.repositories.images.store("0" * 64, local, max_bytes=10**9)
    local.needed.return_value = {}
    monkeypatch.setattr(disk.repositories.server, "maintain", AsyncMock(side_effect=["a record is lost", ""]))
    await disk.repositories.maintain_server(ONLY_THE_LAST, local)
    assert await disk.names(CHUNKS)
    await disk.repositories.maintain_server(ONLY_THE_LAST, local)
    assert not await disk.names(CHUNKS)


@pytest.mark.looptime
async def test_images_stay_within_their_share_of_the_limit_until_there_is_room(
    disk, local, image, monkeypatch
):
    # Virtual time does not wait for threads.
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=lambda work, *values: work(*values)))
    contents = {image.digests[part]: file.read_bytes() for part, file in image.files.items()}
    local.read = AsyncMock(side_effect=lambda chunk: contents[chunk.digest])
    await disk.add_backup(b"first", "")
    room = sum(map(len, contents.values()))
    limit = await disk.repositories.space.total_bytes() + room
    disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=limit)
    problems = Problems()
    snapshots = Mock(key=lambda: KEY)
    schedule = ServerSchedule(
        disk.settings,
        disk.connection,
        client=Mock(list=AsyncMock(return_value=Mock(items=[]))),
        volumes=Mock(),
        images=local,
        snapshots=snapshots,
        problems=problems,
    )
    async with running(schedule.run()):
        await asyncio.sleep(3700)
        disk.files[f"{CHUNKS}/unknown"] = b"damaged"
        assert await disk.repositories.images.verify(local)
        del disk.files[f"{CHUNKS}/unknown"]
        assert sum((await disk.sizes(CHUNKS)).values()) <= 0.8 * room
        assert ["pushed images" in each.message for each in problems.current] == [True]
        assert not schedule.stored_images
        limit = 10**9
        await asyncio.sleep(3700)
        assert (len(await disk.names(CHUNKS)), list(problems.current)) == (4, [])
        assert schedule.stored_images == {("shop", image.digests["index"])}
        disk.files.clear()
        await asyncio.sleep(3700)
        assert not schedule.stored_images


@pytest.mark.parametrize("state", ["current", "deleted", "only-copy"])
async def test_namespace_over_its_fair_part_gives_way_as_far_as_needed(disk, tmp_path, state):
    images = [StoredImage(tmp_path, seed) for seed in "123"]
    contents = {each.digests[part]: file.read_bytes() for each in images for part, file in each.files.items()}
    digests = sorted(each.digests["index"] for each in images)
    needed = {"big": set(digests)}
    names = {("big", digests[0]): "a:1", ("big", digests[1]): "b:1", ("big", digests[2]): "c:1"}

    async def read(chunk):
        if state != "current" and chunk.repository == "big" and "shop" in needed:
            raise MissingContent(chunk.digest)
        return contents[chunk.digest]

    local = Mock(needed=AsyncMock(return_value=needed), names=lambda: names, read=read)
    before = set(await back_up(disk, local))
    store = partial(disk.repositories.images.store, local=local, max_bytes=1)
    await store("lower-limit")
    assert before <= disk.files.keys()
    needed["shop"] = {digests[0]}
    names["shop", digests[0]] = "till:1"
    if state == "deleted":
        del needed["big"]
    result = await store("second")
    after = {each for each in disk.files if each.startswith(CHUNKS)}
    assert (len(after), len(after - before)) == (12, 0 if state == "only-copy" else 4)
    assert (("shop", digests[0]) in result.stored) == (state != "only-copy")
    omitted = {"current": "big/c:1", "deleted": "", "only-copy": "shop/till:1"}[state]
    assert result.refusal.rpartition(": ")[2] == omitted
    disk.log.clear()
    assert (await store("second"), disk.log) == (result, ["sync"])
