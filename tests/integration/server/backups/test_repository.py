"""Tests that faults and forged snapshots never destroy a good backup, using real restic and rclone."""

import hashlib
import json
import shutil
import tracemalloc
from unittest.mock import AsyncMock

import pytest

from edgekube.api.edge.backups import CONFIGURATION_PATH, SERVER_BACKUP_PATH, VERIFY_PATH
from edgekube.server.backups.destination import Repositories
from edgekube.server.backups.repository import ResticFailed
from tests.support.backups import KEY, restic
from tests.support.waiting import until

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


@pytest.fixture
async def repository(server):
    await server.configure(retention={"last": 2, "daily": 0, "weekly": 0, "monthly": 0})
    await server.create_volume()
    return server.destination / "volumes/pvc-1"


def snapshots(repository):
    return {file.name for file in (repository / "snapshots").iterdir()}


def add_garbage(folder):
    (folder / hashlib.sha256(bytes(200)).hexdigest()).write_bytes(bytes(200))


async def test_forged_snapshots_do_not_displace_a_good_backup(server, repository):
    await server.back_up(b"expired")
    expired_packs = set(repository.glob("data/*/*"))
    good = await server.back_up(b"good")
    access = await server.open_for_backup()
    forged = [await server.upload(access, b"forged", f"--time=209{year}-01-01 00:00:00") for year in range(3)]
    for snapshot in forged:
        await server.report(state="Succeeded", id=snapshot)
    add_garbage(repository / "locks")
    add_garbage(repository / "index")

    assert (await server.maintain()).damage == ""
    assert snapshots(repository) == {good, forged[0]}
    assert not expired_packs & set(repository.glob("data/*/*"))
    assert await server.restore(good[:8]) == b"good"


async def test_damaged_backup_is_reported_and_stops_the_retention(server, repository):
    earlier = [await server.back_up(content) for content in (b"first", b"second")]
    packs = set(repository.glob("data/*/*"))
    newest = await server.back_up(b"third")
    pack = min(set(repository.glob("data/*/*")) - packs, key=lambda file: file.stat().st_size)
    intact = pack.read_bytes()
    pack.write_bytes(bytes(8) + intact[8:])

    assert f"pvc-1 at {server.destination} are damaged" in (await server.maintain()).damage
    assert pack.name[:8] in (await server.call("POST", VERIFY_PATH, json={"volume": "pvc-1"}))["error"]
    assert snapshots(repository) == {*earlier, newest}
    assert await server.restore(earlier[0]) == b"first"

    pack.write_bytes(intact)
    assert await server.call("POST", VERIFY_PATH, json={"volume": "pvc-1"}) == {}
    assert (await server.volume()).status.backup.damage == ""


async def test_half_written_files_block_neither_a_restore_nor_a_backup(server, repository):
    await server.back_up(b"good")
    for folder in ("index", "snapshots", "data/00", "locks"):
        (repository / folder).mkdir(exist_ok=True)
        (repository / folder / ("0" * 64)).write_bytes(bytes(100))
    assert await server.restore() == b"good"

    add_garbage(repository / "locks")
    access = await server.open_for_backup()
    assert not any((repository / "locks").iterdir())
    await server.report(
        state="Succeeded", id=await server.upload(access, b"newer", "--parent", access["backup"])
    )
    assert (await server.maintain()).damage == ""
    assert await server.restore() == b"newer"


@pytest.mark.attack("stolen board", "holds the destination, and swaps keys to read the server's backups")
async def test_server_does_not_back_up_into_a_repository_that_a_node_can_open(server, repository):
    await server.open_for_backup()
    await until(lambda: any(server.destination.glob("server-verified/*")), seconds=120, interval=0.05)
    assert b"cluster.snapshot" in await restic(
        server.destination / "server", KEY, "--no-lock", "ls", "latest"
    )
    shutil.rmtree(server.destination / "server")
    shutil.copytree(repository, server.destination / "server")

    taken = await server.call("POST", SERVER_BACKUP_PATH)
    assert "the key does not open the backups of the server" in taken["error"]
    assert not snapshots(server.destination / "server")


async def test_verification_fails_if_a_node_could_not_open_the_repository(server, repository):
    access = await server.open_for_backup()
    await server.report(state="Succeeded", id=await server.upload(access, b"good"))
    assert await server.call("POST", VERIFY_PATH, json={"volume": "pvc-1"}) == {}
    keys = json.loads(await restic(repository, access["password"], "--no-lock", "key", "list", "--json"))
    (used,) = (each["id"] for each in keys if each["current"])
    next(repository.glob(f"keys/{used}*")).unlink()
    assert "are damaged" in (await server.call("POST", VERIFY_PATH, json={"volume": "pvc-1"})).get(
        "error", ""
    )


async def test_wrong_key_is_refused_if_only_the_backups_of_volumes_remain(server, repository):
    await server.back_up(b"good")
    moved = server.folder / "moved"
    for folder in ("volumes", "records/volumes"):
        shutil.copytree(server.destination / folder, moved / folder)
    configuration = server.configuration(destination={"url": str(moved)})

    code, status = await server.request("PUT", CONFIGURATION_PATH, json=configuration | {"key": "x" * 20})
    assert code != 200
    assert "the key does not open the backups of the volume pvc-1" in status["message"]
    await server.configure(**configuration)
    assert await server.restore() == b"good"


@pytest.mark.attack("stolen board", "forges a repository whose errors fill the server's memory")
async def test_output_of_restic_about_a_volume_is_not_kept_in_memory(monkeypatch):
    flood = "yes hint | head -c 30000000; yes error | head -c 30000000 >&2; exit 1"
    monkeypatch.setattr(
        "edgekube.server.backups.repository.background_command", lambda *_: ["sh", "-c", flood]
    )
    files = AsyncMock(url="/backups", local_url="http://local", names=AsyncMock(return_value=()))
    tracemalloc.start()
    try:
        with pytest.raises(ResticFailed, match="restic check failed: error error"):
            await Repositories(files, KEY).of("pvc-1").restic("check")
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()
