"""Tests the limit on the pushed bytes of a namespace."""

import shutil
from contextlib import closing
from unittest.mock import Mock

import pytest

from edgekube.api.errors import InsufficientStorage
from edgekube.server.images.storage import REPOSITORIES, ImageStorage
from tests.support.pushed_images import quota_of, store_layer

pytestmark = pytest.mark.attack("user", "fills the space for pushed images")
MIB = 1 << 20


@pytest.fixture
def disk(monkeypatch):
    disk = Mock(total=100 * MIB, free=100 * MIB)
    monkeypatch.setattr("shutil.disk_usage", lambda _path: disk)
    return disk


@pytest.fixture
def quota(tmp_path, disk):
    with closing(ImageStorage(tmp_path)) as storage:
        yield quota_of(storage, shop="2Mi")


async def write(quota, namespace, size_bytes=MIB):
    async with quota.reserve(namespace, size_bytes):
        pass


@pytest.mark.parametrize("sizes", [[], [MIB], [0] * 9], ids=["layer", "upload", "empty uploads"])
async def test_stored_data_counts_for_its_namespace_until_it_is_deleted(quota, tmp_path, sizes):
    repository = tmp_path / REPOSITORIES / "shop"
    for number, size in enumerate(sizes):
        (repository / f"_uploads/{number}").mkdir(parents=True)
        (repository / f"_uploads/{number}/data").write_bytes(bytes(size))
    if not sizes:
        store_layer(tmp_path, "shop", bytes(MIB))
    with pytest.raises(InsufficientStorage, match="limit of 2 MiB"):
        await write(quota, "shop")
    await write(quota, "other")
    shutil.rmtree(repository)
    await write(quota, "shop")


async def test_writes_count_before_they_are_measured(quota, tmp_path):
    async with quota.reserve("shop", MIB + 1):
        with pytest.raises(InsufficientStorage, match="limit of 2 MiB"):
            await write(quota, "shop")
        store_layer(tmp_path, "shop", bytes(MIB + 1))
    with pytest.raises(InsufficientStorage, match="limit of 2 MiB"):
        await write(quota, "shop")


@pytest.mark.parametrize(("free", "limit"), [(100, 25), (26, 10)])
async def test_default_limit_leaves_space_for_other_namespaces(quota, disk, free, limit):
    disk.free = free * MIB
    await write(quota, "other", limit * MIB)
    with pytest.raises(InsufficientStorage, match=f"limit of {limit} MiB"):
        await write(quota, "other", limit * MIB + 1)
