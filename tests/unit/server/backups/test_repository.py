"""Tests that recording, verifying and pruning never destroy a good backup. restic is simulated."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.api.edge.backups import Backup
from edgekube.api.errors import BadRequest
from edgekube.server.backups.destination import Repositories
from edgekube.server.backups.records import select_record
from edgekube.server.backups.repository import ResticFailed
from edgekube.server.backups.settings import BackupError
from tests.support.memory_backups import KEY, ONLY_THE_LAST, MemoryDestination, digest


@pytest.fixture
def disk(monkeypatch):
    return MemoryDestination(monkeypatch)


@pytest.fixture
def repository(disk):
    return disk.repositories.of("pv")


async def test_password_opens_only_one_repository_and_restic_never_uses_the_master_key(disk):
    passwords = [disk.repositories.of(name).password for name in ("", "server", "pv")]
    assert len({*passwords, KEY, Repositories(disk, "another key").server.password}) == 5
    await disk.repositories.server.check_key()
    assert disk.restic.call_args.kwargs["env"]["RESTIC_PASSWORD"] == passwords[0]


async def test_errors_of_restic_are_limited_and_hide_the_password_of_rclone(disk, repository):
    disk.errors["cat"] = f"cannot open {disk.local_url}"
    with pytest.raises(BackupError, match=r"cannot open /backups$"):
        await repository.check_key()
    assert disk.restic.call_args.kwargs["max_output_bytes"] <= 1 << 20


async def test_backup_is_recorded_once_and_only_after_its_snapshot_is_on_the_disk(disk, repository):
    with pytest.raises(BackupError, match="does not exist"):
        await repository.add_record(Backup(id="0" * 64, time=""), request="1")
    snapshots = [disk.add("volumes/pv/snapshots", content) for content in (b"good", b"forged", b"next")]
    for snapshot, request in zip(snapshots, "112", strict=True):
        await repository.add_record(Backup(id=snapshot, time=""), request=request)
    assert [(each.number, each.snapshot) for each in await repository.records()] == [
        (1, snapshots[0]),
        (2, snapshots[2]),
    ]
    assert disk.log == ["sync", "POST records/volumes/pv", "sync"] * 2


async def test_ambiguous_id_selects_no_backup(disk, repository):
    for snapshot in ("ab" * 32, "ac" * 32):
        disk.files[f"volumes/pv/snapshots/{snapshot}"] = b""
        await repository.add_record(Backup(id=snapshot, time=""), request=snapshot)
    assert select_record(await repository.records(), "ab", owner="pv").number == 1
    with pytest.raises(BadRequest, match="several backups"):
        select_record(await repository.records(), "a", owner="pv")


async def test_retention_reads_all_data_first_and_never_repacks(disk, repository):
    await disk.add_backup(b"expired")
    good = await disk.add_backup(b"good")
    disk.add("volumes/pv/snapshots", b"forged")
    disk.add("volumes/pv/locks", b"stale")
    assert await repository.maintain(ONLY_THE_LAST) == ""
    assert (
        await repository.names("snapshots")
        == {each.snapshot for each in await repository.records()}
        == {good}
    )
    assert disk.log == [
        "check --read-data --no-lock",
        "DELETE records/volumes/pv",
        *["DELETE volumes/pv/snapshots"] * 2,
        "DELETE volumes/pv/locks",
        "prune --max-repack-size=0",
        "sync",
    ]


@pytest.mark.parametrize("damage", ["is missing", "bad pack", "bad index"])
async def test_nothing_is_deleted_while_a_backup_is_damaged(disk, repository, damage):
    await disk.add_backup(b"expired")
    newest = f"volumes/pv/snapshots/{await disk.add_backup(b'newest')}"
    del disk.files[newest]
    if damage != "is missing":
        disk.files[newest] = b"damaged"
        disk.errors["check"] = damage
    before = dict(disk.files)
    assert damage in await repository.maintain(ONLY_THE_LAST)
    assert disk.files == before
    assert ("rebuild-index --read-all-packs" in disk.log) == (damage == "bad index")


async def test_intact_snapshots_survive_the_loss_of_all_records(disk, repository):
    intact = disk.add("volumes/pv/snapshots", b"good")
    disk.files[f"volumes/pv/snapshots/{'0' * 64}"] = b"half"
    await repository.maintain(ONLY_THE_LAST)
    assert await repository.names("snapshots") == {intact}


async def test_retention_keeps_the_snapshot_and_the_lock_of_another_server(disk):
    server = disk.repositories.server
    await disk.add_backup(b"expired", "")
    kept = {await disk.add_backup(b"good", ""), disk.add("server/snapshots", b"about to be recorded")}
    lock = disk.add("server/locks", b"in use")
    await server.maintain(ONLY_THE_LAST)
    assert (await server.names("snapshots"), await server.names("locks")) == (kept, {lock})


@pytest.mark.parametrize(
    ("folder", "commands"), [("snapshots", []), ("data", []), ("index", ["init", "key add", "sync"])]
)
async def test_keys_are_replaced_only_in_a_repository_without_data(disk, repository, folder, commands):
    disk.add("volumes/pv/keys", b"key")
    disk.add(f"volumes/pv/{folder}", b"content")
    await repository.prepare_backup()
    assert (disk.log[-3:], bool(await repository.names("keys"))) == (commands, not commands)


@pytest.mark.parametrize(
    ("folder", "log"),
    [
        ("index", ["rebuild-index --read-all-packs", "sync"]),
        ("locks", ["DELETE volumes/pv/locks", "rebuild-index"]),
    ],
)
async def test_remains_of_an_interrupted_backup_do_not_block_the_next_one(disk, repository, folder, log):
    disk.add("volumes/pv/data", b"pack")
    disk.add("volumes/pv/index", b"intact")
    disk.files[f"volumes/pv/{folder}/{'0' * 64}"] = b"half"
    await repository.prepare_backup()
    assert disk.log == log


async def test_deletion_flushes_the_removal_of_the_records_first_and_affects_one_volume(disk, repository):
    await disk.add_backup(b"other", "pv2")
    others = dict(disk.files)
    await disk.add_backup(b"good")
    await repository.delete()
    assert disk.files == others
    assert disk.log[:4] == ["POST deletions", "sync", "DELETE records/volumes/pv", "sync"]


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("code", "seconds", "message"), [(-9, 0, "was killed"), (1, 0, "unreachable"), (0, 900, "unreachable")]
)
async def test_outage_ends_restic_and_is_not_mistaken_for_damage(disk, repository, code, seconds, message):
    async def run(*_command, **_options):
        return await asyncio.sleep(seconds, Mock(exit_code=code, stderr=b""))

    disk.restic.side_effect = run
    disk.names = AsyncMock(side_effect=BackupError("unreachable"))
    with pytest.raises(BackupError, match=message) as failure:
        await repository.check_key()
    assert failure.type is not ResticFailed


async def test_stale_lock_blocks_neither_a_backup_of_the_server_nor_a_repair(disk):
    disk.add("server/locks", b"stale")
    disk.files[f"server/index/{'0' * 64}"] = b"half"
    await disk.repositories.back_up_server(Mock(take=AsyncMock(return_value=b""), key=str))
    assert disk.log[:3] == ["unlock", "unlock", "rebuild-index --read-all-packs"]


async def test_interrupted_creation_does_not_block_the_next_one(disk, repository):
    disk.files["volumes/pv/config"] = b"half"  # restic refuses to replace this file.
    await repository.prepare_backup()
    assert "volumes/pv/config" not in disk.files


async def test_copy_to_another_key_is_recorded_only_if_restic_has_written_it(disk, repository, monkeypatch):
    for content in (b"first", b"second"):
        await disk.add_backup(content, claim_name="data")
    disk.files[f"volumes/pv/index/{'0' * 64}"] = b"half"
    records = await repository.records()
    new_disk = MemoryDestination(monkeypatch)
    target = Repositories(new_disk, "new key").of("pv")
    with pytest.raises(ResticFailed, match="cannot be read"):
        await target.copy(repository, records[0])
    assert {"init", "rebuild-index --read-all-packs"} <= set(new_disk.log)
    assert not await target.records()

    async def copy(*command, **_options):
        if "copy" in command:
            new_disk.add("volumes/pv/snapshots", command[-1].encode())
        return Mock(exit_code=0)

    new_disk.restic.side_effect = copy
    new_disk.add("volumes/pv/snapshots", b"interrupted")
    for record in records:
        await target.copy(repository, record)
    copies = [replace(each, snapshot=digest(each.snapshot.encode())) for each in records]
    assert await target.records() == copies
    assert await target.names("snapshots") == {each.snapshot for each in copies}
    assert (await target.describe(copies[0])).claim_name == "data"


async def test_volume_without_a_repository_has_no_damage(disk, repository):
    disk.errors["check"] = "no repository"
    assert await repository.verify() == ""
