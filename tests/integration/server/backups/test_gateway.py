"""Tests what a node can do with backups, using real restic and rclone."""

import asyncio
import hashlib
import io
import random

import aiohttp
import pytest

from edgekube.api.edge.backups import BACKUPS_PATH, CONFIGURATION_PATH, gateway_path
from edgekube.api.edge.local_volumes import VolumeSource
from edgekube.lib.aio import cancel_and_wait
from tests.support.backups import KEY, restic
from tests.support.waiting import until

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]
GATEWAY = gateway_path("pvc-1")


async def test_backup_above_the_api_body_limit_is_restored_by_the_node_and_by_plain_restic(server):
    await server.configure()
    await server.create_volume()
    content = random.Random(0).randbytes(20 << 20)
    backup = await server.back_up(content)
    assert await server.restore() == content
    assert (
        await restic(server.destination / "volumes/pvc-1", KEY, "dump", backup, server.folder / "file")
        == content
    )
    listed = (await server.call("GET", BACKUPS_PATH))["items"][-1]
    assert listed.items() >= {"id": backup, "volume": "pvc-1", "claimName": "db", "node": "node1"}.items()


async def test_node_can_only_add_to_its_own_requested_backup(server):
    async def refused(method, path, reason, *, user="node1", **body):
        code, status = await server.request(method, GATEWAY + path, user=user, **body)
        assert 400 <= code < 500, status
        assert reason in status["message"]

    await server.configure()
    await server.create_volume()
    snapshot = f"snapshots/{await server.back_up(b'good')}"
    new = f"data/{hashlib.sha256(b'new').hexdigest()}"
    await refused("POST", new, "no backup of the volume pvc-1 is requested", data=b"new")

    access = await server.open_for_backup()
    await server.call("POST", GATEWAY + new, user="node1", data=b"new")
    stored = await server.call("GET", GATEWAY + snapshot, user="node1")
    await refused("POST", snapshot, "already exists", data=stored)
    for method, path in (
        ("DELETE", snapshot),
        ("POST", "config"),
        ("POST", f"keys/{'0' * 64}"),
        ("GET", "..%2F..%2Fserver/config"),
    ):
        await refused(method, path, "append-only")
    for size in (10, 1 << 20):
        await refused("POST", f"index/{'0' * 64}", "SHA-256", data=io.BytesIO(bytes(size)))
    await until(lambda: not (server.destination / f"volumes/pvc-1/index/{'0' * 64}").exists())
    with pytest.raises(AssertionError, match="wrong password"):
        await restic(server.destination / "server", access["password"], "snapshots")
    assert (await server.request("GET", CONFIGURATION_PATH, user="node1"))[0] == 403

    await refused("GET", snapshot, "only the primary", user="node2")
    await refused("POST", "open-for-backup", "only the primary", user="node2")
    await refused("POST", "open-for-restore", "no volume to restore", user="node2")
    await refused("GET", snapshot, "cannot get resource", user="viewer")
    await server.create_volume("pvc-2", node="node2", source=VolumeSource(type="Backup", volume="pvc-1"))
    assert await server.call("GET", GATEWAY + snapshot, user="node2") == stored
    await refused("POST", new, "only the primary", user="node2", data=b"new")
    assert await server.restore() == b"good"


@pytest.mark.attack("stolen board", "keeps an upload open, to withdraw a file after the server has pruned")
async def test_unfinished_upload_is_removed_when_its_backup_ends(server):
    await server.configure()
    await server.create_volume()
    await server.open_for_backup()
    content = bytes(2 << 20)
    name = hashlib.sha256(content).hexdigest()
    file = server.destination / "volumes/pvc-1/data" / name[:2] / name
    released = asyncio.Event()

    async def stalled_body():
        yield content
        await released.wait()

    headers = {"Authorization": "Bearer node1", "Content-Length": str(len(content) + 1)}
    async with aiohttp.ClientSession(headers=headers) as session:
        url = f"{server.server.url}{GATEWAY}data/{name}"
        upload = asyncio.ensure_future(session.post(url, data=stalled_body(), ssl=False))
        try:
            await until(file.exists, seconds=60)
            await server.patch(spec={"backupRequest": "a newer request"})
            await server.call("GET", GATEWAY + "config", user="node1")
            assert not upload.done()
            await server.report(state="Failed")
            await until(lambda: not file.exists(), seconds=60)
            assert "has ended" in (await (await upload).json())["message"]
        finally:
            released.set()
            await cancel_and_wait(upload)


@pytest.mark.attack("stolen board", "overwrites the index that the server has rebuilt during its backup")
async def test_node_cannot_replace_a_rebuilt_index(server):
    async def upload(folder, name, content):
        return await server.request("POST", f"{GATEWAY}{folder}/{name}", user="node1", data=content)

    await server.configure()
    await server.create_volume()
    await server.back_up(b"good")
    await server.open_for_backup()
    folder = server.destination / "volumes/pvc-1/index"
    for kind in ("index", "locks"):
        assert (await upload(kind, hashlib.sha256(bytes(200)).hexdigest(), bytes(200)))[0] == 200
    earlier = set(folder.iterdir())
    await server.call("POST", GATEWAY + "open-for-backup", user="node1")
    (rebuilt,) = set(folder.iterdir()) - earlier

    _, status = await upload("index", rebuilt.name, io.BytesIO(bytes(1 << 20)))
    assert await server.restore() == b"good"
    assert "already exists" in status["message"]
