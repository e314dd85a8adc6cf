"""Tests that a restore that hangs ends by itself, and that a slow one does not."""

import asyncio
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from edgekube.api.edge.backups import Backup, BackupList, RecoveryRequest
from edgekube.api.errors import NotFound, Timeout
from edgekube.client.typed import Client
from edgekube.server.backups import components
from edgekube.server.backups.recovery.sources import Sources

pytestmark = pytest.mark.looptime
DAY_SECONDS = 86400
NAMESPACE = {
    "apiVersion": "v1",
    "kind": "Namespace",
    "metadata": {"name": "shop", "uid": "1", "annotations": {}},
}


class EmptyCluster:
    """An API transport without objects. It takes `seconds` for each request."""

    seconds = 0

    async def do(self, call):
        await asyncio.sleep(self.seconds)
        if call.verb == "get":
            raise NotFound("deleted")
        return msgspec.json.encode({"metadata": {}})


@pytest.fixture
def cluster():
    return EmptyCluster()


@pytest.fixture
def recoverer(cluster, monkeypatch):
    monkeypatch.setattr(components, "ObjectWriter", Mock())
    monkeypatch.setattr(Sources, "_read", AsyncMock(return_value=[NAMESPACE]))
    parts = components.Components(
        Client(cluster), Mock(), volumes=Mock(), snapshots=None, images=None, scheme=None, problems=None
    )
    return parts.recoverer


def download_takes(seconds):
    async def read(*_arguments):
        return await asyncio.sleep(seconds, [NAMESPACE])

    Sources._read.side_effect = read


async def search(recoverer, namespace="shop", *, size_bytes=1000):
    backup = Backup(id="a" * 64, time="2026-05-04T12:00:00Z", size_bytes=size_bytes)
    request = RecoveryRequest(namespace=namespace, is_dry_run=True)
    return await recoverer.recover_namespace(request, BackupList(items=(backup,)))


async def test_api_request_that_hangs_ends_the_restore_and_slow_ones_do_not(recoverer, cluster):
    cluster.seconds = DAY_SECONDS
    with pytest.raises(Timeout, match=r"the request to .* has timed out"):
        await search(recoverer)
    with pytest.raises(Timeout, match=r"the request to .* has timed out"):
        await recoverer.recover_claim(RecoveryRequest(namespace="shop", volume="pv"))
    cluster.seconds = 50
    assert (await search(recoverer)).source


async def test_time_to_read_a_backup_is_limited_by_its_size(recoverer):
    download_takes(DAY_SECONDS)
    with pytest.raises(Timeout, match="the server's backup from 2026-05-04"):
        await search(recoverer)
    assert (await search(recoverer, size_bytes=200_000_000)).source


async def test_restore_does_not_wait_for_that_of_another_namespace(recoverer):
    download_takes(600)
    slow = asyncio.create_task(search(recoverer, "other"))
    await asyncio.sleep(1)
    download_takes(0)
    await search(recoverer)
    assert not slow.done()
    await slow
