"""Tests that the destination holds the pushed images of each backup of the server."""

import contextlib
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.server.backups.images import CHUNKS
from edgekube.server.images.replication import Chunk, read_chunk
from edgekube.server.images.storage import ImageStorage
from tests.support.memory_backups import ONLY_THE_LAST, MemoryDestination
from tests.support.stored_images import StoredImage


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
        yield Mock(needed=needed, read=partial(read_chunk, storage))


async def back_up(disk, local, content=b"first"):
    await disk.repositories.images.store(await disk.add_backup(content, ""), local)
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
