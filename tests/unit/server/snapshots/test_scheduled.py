"""Tests when the server takes snapshots, and which ones it keeps."""

import asyncio
import json
from contextlib import asynccontextmanager
from dataclasses import dataclass
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.api.edge.backups import BackupConfiguration, Retention
from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.cli.main import run
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import Signal
from edgekube.lib.filesystem.checked import remove_mirrored
from edgekube.lib.problems import Problems
from edgekube.server.backups.service import BackupService
from edgekube.server.security import credentials
from edgekube.server.security.secrets_encryption import SecretsEncryption
from edgekube.server.snapshots import scheduled
from edgekube.server.snapshots.archive import Snapshots, open_snapshot, read_key
from edgekube.server.snapshots.folder import local_backups, saved_snapshots
from edgekube.server.snapshots.restore import pre_restore_file
from edgekube.server.snapshots.scheduled import ScheduledSnapshots
from tests.support.file_damage import flip_bit
from tests.support.snapshots import SECRET, put
from tests.support.tasks import running

NODE = "/registry/core/nodes/n"
HOUR = 3600.0


@dataclass
class Server:
    """The snapshots of a server whose clock stands still unless a test sets `time`."""

    paths: ServerPaths
    time: float = 1.9e9
    has_node: bool = True

    def __post_init__(self):
        paths = self.paths
        credentials.prepare(ServerOptions(), paths)
        self.raw_store = MemoryStore()
        self.encryption = SecretsEncryption(
            self.raw_store, paths.encryption_config, pre_restore_state=pre_restore_file(paths)
        )
        self.problems = Problems()
        self.snapshots = Snapshots(self.encryption, paths.backup_key)
        self.scheduled = ScheduledSnapshots(
            self.snapshots, paths, retention=lambda: 2, problems=self.problems, clock=lambda: self.time
        )

    @property
    def numbers(self):
        return [each.number for each in saved_snapshots(self.paths.snapshots)]

    @property
    def reasons(self):
        return [each.reason for each in self.problems.current]

    async def change(self, text):
        await put(self.encryption.store, SECRET, text.encode())

    async def change_and_save(self, text):
        await self.change(text)
        return await self.scheduled.save_if_changed()

    @asynccontextmanager
    async def started(self):
        work = self.scheduled.run(BackupConfiguration().schedule, has_node=lambda: self.has_node)
        async with running(work):
            await asyncio.sleep(30)
            yield


@pytest.fixture
def server(tmp_path, monkeypatch):
    async def without_thread(function, *arguments, **keywords):
        return function(*arguments, **keywords)

    # Virtual time would advance while a thread works.
    monkeypatch.setattr(asyncio, "to_thread", without_thread)
    return Server(ServerPaths(tmp_path))


@pytest.mark.looptime
async def test_snapshot_is_taken_after_a_start_only_if_data_changed_whatever_the_clock_shows(server):
    for text, numbers in (("a", [1]), ("a", [1]), ("b", [1, 2]), ("c", [2, 3])):
        await server.change(text)
        server.time -= 365 * 24 * HOUR
        async with server.started():
            assert server.numbers == numbers


@pytest.mark.looptime
async def test_running_server_takes_a_snapshot_for_its_first_node_and_then_on_schedule(server):
    server.has_node = False
    async with server.started():
        await server.change("joined")
        server.has_node = True
        await asyncio.sleep(30)
        assert server.numbers == [1, 2]
        await server.change("later")
        await asyncio.sleep(120)
        assert server.numbers == [1, 2]
        server.time = 0
        await asyncio.sleep(6 * HOUR)
        assert server.numbers == [2, 3]


@pytest.mark.looptime
async def test_failed_manual_snapshot_is_reported_and_repeated(server):
    async with server.started():
        await server.change("a")
        await server.scheduled.report_failure(OSError("disk full"))
        assert server.reasons == ["SnapshotFailed"]
        await asyncio.sleep(60)
        assert (server.numbers, server.reasons) == ([1, 2], [])


async def test_changes_that_a_restart_causes_need_no_snapshot(server):
    async def write_node(taint, status):
        node = {"metadata": {"name": "n"}, "spec": {"taints": [{"key": taint}]}, "status": status}
        await put(server.encryption.store, NODE, json.dumps(node).encode())

    await write_node("node.kubernetes.io/not-ready", {"bootID": "1"})
    first = await server.change_and_save("a")
    await write_node("node.kubernetes.io/unreachable", {"bootID": "2"})
    await put(server.encryption.store, "/registry/coordination.k8s.io/leases/a/l", b"{}")
    await server.encryption.rotate()
    assert await server.scheduled.save_if_changed() == first
    await write_node("example.com/reserved", {"bootID": "2"})
    assert await server.scheduled.save_if_changed() != first


async def test_damaged_snapshot_is_reported_replaced_and_never_displaces_an_intact_one(server):
    await server.change_and_save("a")
    flip_bit(await server.change_and_save("b"))
    await server.scheduled.save_if_changed()
    assert (server.numbers, server.reasons) == ([1, 2, 3], ["SnapshotDamaged"])
    flip_bit(saved_snapshots(server.paths.snapshots)[-1].path)
    (server.paths.snapshots / "by-hand").touch()
    await server.scheduled.remove([each.name for each in server.paths.snapshots.iterdir()])
    assert (server.numbers, server.reasons) == ([1], [])
    assert (server.paths.snapshots / "by-hand").exists()
    listed = local_backups(server.paths)
    assert [each.time for each in listed] == ["2030-03-17T17:46:40Z"]


@pytest.mark.looptime
async def test_snapshot_that_the_disk_changes_is_discarded_and_reported_until_a_retry_succeeds(
    server, monkeypatch
):
    await server.change_and_save("a")
    await server.change("b")
    write = scheduled.write_atomic
    monkeypatch.setattr(scheduled, "write_atomic", lambda path, data: write(path, data[:-1]))
    async with server.started():
        assert (server.numbers, server.reasons) == ([1], ["SnapshotFailed"])
        monkeypatch.setattr(scheduled, "write_atomic", write)
        await asyncio.sleep(60)
        assert (server.numbers, server.reasons) == ([1, 2], [])


async def test_saving_a_secret_that_cannot_be_decrypted_fails(server):
    await server.change("a")
    await server.snapshots.take()
    await put(server.raw_store, SECRET, (await server.raw_store.get(SECRET)).value[:-1])
    with pytest.raises(StoreError, match=SECRET):
        await server.snapshots.take()


@pytest.mark.looptime
async def test_lost_backup_key_is_reported_and_replaced_only_on_request(server):
    remove_mirrored(server.paths.backup_key)
    credentials.prepare(ServerOptions(), server.paths)
    async with server.started():
        (problem,) = server.problems.current
        assert "new-key" in problem.command
        run(["backup", "new-key", f"--data-dir={server.paths.root}"])
        await server.scheduled.save_if_changed()
        assert (server.numbers, server.reasons) == ([1], [])


async def test_snapshot_holds_the_key_of_its_secrets_if_the_key_is_rotated_meanwhile(server, monkeypatch):
    await server.change("a")
    old_keys = set(server.encryption.keys)
    copy = server.raw_store.snapshot

    async def copy_and_rotate(path):
        await copy(path)
        await server.encryption.rotate()

    monkeypatch.setattr(server.raw_store, "snapshot", copy_and_rotate)
    content = open_snapshot(await server.snapshots.take(), read_key(server.paths.backup_key))
    assert old_keys < set(content.keys)


@pytest.mark.looptime
async def test_local_snapshots_follow_the_schedule_and_the_retention_of_the_backups(server):
    service = BackupService(
        Mock(),
        Mock(),
        images=None,
        scheme=None,
        snapshots=server.snapshots,
        paths=server.paths,
        problems=server.problems,
    )
    settings = service._settings = Mock(synced=AsyncMock(), changed=Signal(), stored=BackupConfiguration)
    async with running(service.take_snapshots(lambda: True)):
        await asyncio.sleep(30)
        settings.stored = lambda: BackupConfiguration(schedule="@every 1m", retention=Retention(last=1))
        settings.changed.notify()
        await asyncio.sleep(30)
        await server.change("later")
        await asyncio.sleep(90)
    assert server.numbers == [2]


async def test_stopped_server_lists_and_restores_its_snapshots_by_every_printed_name(server, capsys):
    await server.change_and_save("a")
    where = f"--data-dir={server.paths.root}"
    run(["backup", "list", where])
    for name in capsys.readouterr().out.splitlines()[1].split()[:3]:
        run(["backup", "restore", name, where])
        assert "restored the backup snapshot-1-" in capsys.readouterr().out


async def test_placement_snapshots_neither_delete_nor_replace_the_scheduled_ones(server):
    await server.change_and_save("a")
    await server.change_and_save("b")
    for text in "cdee":
        await server.change(text)
        await server.scheduled.save_placement()
    assert server.numbers == [1, 2, 4, 5]
    await server.scheduled.save_if_changed()
    assert server.numbers == [2, 4, 5, 6]
