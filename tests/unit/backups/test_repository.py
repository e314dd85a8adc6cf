"""Tests that faults and forged snapshots never destroy a good backup, using real restic and rclone."""

import hashlib

import pytest

from edgekube.api.edge.backups import VERIFY_PATH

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

    assert (await server.maintain()).error == ""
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

    assert f"pvc-1 at {server.destination} are damaged" in (await server.maintain()).error
    assert pack.name[:8] in (await server.call("POST", VERIFY_PATH, json={"volume": "pvc-1"}))["error"]
    assert snapshots(repository) == {*earlier, newest}
    assert await server.restore(earlier[0]) == b"first"

    pack.write_bytes(intact)
    assert await server.call("POST", VERIFY_PATH, json={"volume": "pvc-1"}) == {}
    assert (await server.volume()).status.backup.error == ""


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
    assert (await server.maintain()).error == ""
    assert await server.restore() == b"newer"
