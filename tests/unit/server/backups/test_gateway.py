"""Tests that a node can only add to its own requested backup, and read only what it must restore."""

import asyncio
import json
import time
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.api.edge.backups import gateway_path
from edgekube.api.errors import BadRequest, Conflict, Expired, Forbidden, NotFound, TooManyRequests
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import User
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.clock import format_time
from edgekube.server.backups import gateway
from edgekube.server.backups.settings import BackupError
from tests.support.memory_backups import CONFIGURATION, MemoryDestination, digest, volume
from tests.support.tables import cases
from tests.support.tasks import running

NAME = digest(b"content")
PACK = f"data/{NAME}"
RESTORE = {"type": "Backup", "volume": "pv"}
ENDED = volume(backup={"request": "now"})


class Server:
    """A gateway. The store has the volume `live`, and the cache can be behind it."""

    def __init__(self, monkeypatch):
        self.disk = MemoryDestination(monkeypatch)
        self.live = volume()
        self.transport = Mock()
        self.patch = AsyncMock()
        self.cache = ObjectCache([self.live])
        self.cache.synced.set()
        self.gateway = gateway.BackupGateway(self.disk.connection, volumes=self.cache, reader=self)
        monkeypatch.setattr(gateway, "send_stream", AsyncMock())
        monkeypatch.setattr(gateway, "renew_allowance", lambda _raw: None)

    async def get_live(self, _key):
        return self.live

    async def send(self, method, path, *, user="system:node:a", name="pv", size=7, during=None, headers=()):
        """Send a request with the body "content". The coroutine function `during` runs before its end."""
        chunks = [b"tent", b""]

        async def read():
            if during:
                await during()
            return chunks.pop(0)

        raw = SimpleNamespace(
            method=method,
            headers=dict(headers),
            content_length=size,
            content=SimpleNamespace(readany=read),
            transport=self.transport,
        )
        request = Request(
            method=method, path=gateway_path(name) + path, user=User(user, ("system:nodes",)), body=b"con"
        )
        return await self.gateway.serve(raw, request)


@pytest.fixture
def server(monkeypatch):
    return Server(monkeypatch)


@pytest.mark.parametrize(
    ("method", "path"),
    [("POST", "open-for-backup"), ("GET", "config"), ("POST", PACK), ("DELETE", f"locks/{NAME}")],
    ids=["open", "read", "write", "unlock"],
)
@cases(
    "user, live, error",
    {
        "standby": ("system:node:b", volume(), Forbidden),
        "not a node": ("a", volume(), Forbidden),
        "former primary": ("system:node:a", volume(primary="c"), Forbidden),
        "being deleted": ("system:node:a", volume(placements=[]), Forbidden),
        "deleted": ("system:node:a", None, Forbidden),
        "never requested": ("system:node:a", volume(backupRequest="", backup={"request": "old"}), Expired),
        "ended": ("system:node:a", ENDED, Expired),
        "being pruned": ("system:node:a", volume(backup={"isInMaintenance": True}), Conflict),
    },
)
async def test_only_the_primary_has_access_and_only_during_a_backup(server, method, path, user, live, error):
    server.live = live
    with pytest.raises(error):
        await server.send(method, path, user=user)
    assert not server.disk.log
    server.live = volume()
    assert (await server.send(method, path)).status == 200


@pytest.mark.parametrize(
    ("method", "path"),
    [
        *(("DELETE", f"{folder}/NAME") for folder in ("data", "index", "snapshots", "keys", "locks/../data")),
        ("DELETE", "config"),
        ("DELETE", "locks"),
        ("POST", "config"),
        ("POST", "keys/NAME"),
        ("PUT", "locks/NAME"),
        ("POST", "data/NAME/../../config"),
        ("GET", "../../server/config"),
        ("GET", "config/../../other/config"),
    ],
)
async def test_node_can_delete_only_locks_and_cannot_leave_its_repository(server, method, path):
    with pytest.raises(Forbidden, match="append-only"):
        await server.send(method, path.replace("NAME", NAME))
    await server.send("DELETE", f"locks/{NAME}")
    assert server.disk.log == ["DELETE volumes/pv/locks"]


@pytest.mark.parametrize("folder", ["data", "index", "snapshots"])
async def test_file_of_an_earlier_backup_cannot_be_replaced(server, folder):
    await server.send("POST", f"{folder}/{NAME}")
    assert server.disk.files[f"volumes/pv/{folder}/{NAME}"] == b"content"
    if folder != "index":  # The server can write an index even during a backup.
        server.live = volume(backupRequest="next")
    with pytest.raises(Forbidden, match="already exists"):
        await server.send("POST", f"{folder}/{NAME}")


@cases(
    "path, options, message",
    {
        "wrong digest": (f"data/{'0' * 64}", {}, "SHA-256"),
        "no length": (PACK, {"size": None}, "Content-Length"),
        "too large": (PACK, {"size": (128 << 20) + 1}, "Content-Length"),
        "invalid volume": (PACK, {"name": "pv_"}, "name of a volume"),
    },
)
async def test_invalid_upload_is_not_stored(server, path, options, message):
    with pytest.raises(BadRequest, match=message):
        await server.send("POST", path, **options)
    assert not await server.disk.names("volumes")


@pytest.mark.looptime
@cases(
    "changed, stalls",
    {
        "ends normally": (ENDED, False),
        "stalls": (ENDED, True),
        "request is withdrawn": (volume(backupRequest=""), True),
        "next backup has begun": (volume(backupRequest="next", backup={"request": "now"}), True),
    },
)
async def test_upload_cannot_outlast_its_backup(server, changed, stalls):
    await server.send("POST", PACK, during=lambda: asyncio.sleep(1))
    del server.disk.files[f"volumes/pv/{PACK}"]

    async def end_backup():
        await asyncio.sleep(1)
        server.live = changed
        if stalls:
            server.cache.set(changed)
            await asyncio.Event().wait()

    with pytest.raises(Expired):
        await server.send("POST", PACK, during=end_backup)
    assert not await server.disk.names("volumes")


@pytest.mark.looptime
async def test_open_requests_are_limited(server, monkeypatch):
    monkeypatch.setattr(gateway, "BUSY_REQUESTS", 8)
    async with running(*(server.send("POST", PACK, during=asyncio.Event().wait) for _ in range(8))):
        await asyncio.sleep(1)
        with pytest.raises(TooManyRequests):
            await server.send("GET", "config")
        server.live = volume(primary="c")
        with pytest.raises(Conflict, match="busy"):
            await server.send("POST", "open-for-backup", user="system:node:c")
        server.live = volume("db", primary="c", claimNamespace="other")
        server.cache.set(server.live)
        await server.send("POST", "open-for-backup", user="system:node:c", name="db")
    server.live = volume(primary="c")
    await server.send("POST", "open-for-backup", user="system:node:c")


@pytest.mark.parametrize(("method", "path"), [("POST", "open-for-restore"), ("GET", "config")])
@cases(
    "primary, source",
    {
        "no restore": ("c", None),
        "another kind of source": ("c", RESTORE | {"type": "Standby"}),
        "its own backups": ("c", {"type": "Backup"}),
        "restore on another node": ("d", RESTORE),
    },
)
async def test_other_node_can_read_only_while_it_must_restore_these_backups(
    server, method, path, primary, source
):
    await server.disk.add_backup(b"good")
    server.cache.set(volume("clone", primary=primary, source=source))
    with pytest.raises(Forbidden):
        await server.send(method, path, user="system:node:c")
    server.cache.set(volume("clone", primary="c", source=RESTORE))
    await server.send(method, path, user="system:node:c")
    with pytest.raises(Forbidden, match="only the primary"):
        await server.send("POST", PACK, user="system:node:c")


async def test_restore_gets_exactly_the_recorded_backup_that_was_requested(server):
    async def open_for(backup, name="pv"):
        server.cache.set(volume(name, source=RESTORE | {"backup": backup}))
        return json.loads((await server.send("POST", "open-for-restore")).body)["backup"]

    first, second = [await server.disk.add_backup(content) for content in (b"1", b"2")]
    with pytest.raises(NotFound):
        await open_for(server.disk.add("volumes/pv/snapshots", b"forged"))
    server.disk.files[f"volumes/pv/index/{NAME}"] = b"half"
    assert [await open_for(""), await open_for(first[:8])] == [second, first]
    assert "rebuild-index --read-all-packs" in server.disk.log
    with pytest.raises(BadRequest, match="one backup"):
        await open_for(second, "clone")


async def test_backup_does_not_fill_the_mount_point_of_an_unmounted_disk(server):
    await server.send("POST", "open-for-backup")
    server.disk.files.clear()
    with pytest.raises(BackupError, match="its disk is mounted"):
        await server.send("POST", "open-for-backup")
    assert server.disk.log.count("init") == 1


async def test_parent_of_a_backup_is_the_last_recorded_snapshot_while_that_exists(server):
    recorded = await server.disk.add_backup(b"good")
    server.disk.add("volumes/pv/snapshots", b"forged")
    assert json.loads((await server.send("POST", "open-for-backup")).body)["backup"] == recorded
    del server.disk.files[f"volumes/pv/snapshots/{recorded}"]
    assert "backup" not in json.loads((await server.send("POST", "open-for-backup")).body)


@cases(
    "requested, missing_hours, is_refused",
    {
        "not noticed before": ("scheduled-1", None, True),
        "missing for 11 hours": ("scheduled-1", 11, True),
        "missing for 13 hours": ("scheduled-1", 13, False),
        "requested by the owner": ("1", 0, False),
    },
)
async def test_schedule_starts_no_second_repository_while_the_first_may_be_on_its_way(
    server, requested, missing_hours, is_refused
):
    # The backup has been due for long, because the disk was absent before the copy began.
    status = {"id": await server.disk.add_complete_backup(b"first"), "dueSince": "2020-01-01T00:00:00Z"}
    if missing_hours is not None:
        status["missingSince"] = format_time(time.time() - 3600 * missing_hours)
    server.live = volume(backupRequest=requested, backup=status)
    complete = dict(server.disk.files)
    server.disk.files = {path: content for path, content in complete.items() if "volumes/" not in path}
    if is_refused:
        with pytest.raises(BackupError, match="lacked the last backup"):
            await server.send("POST", "open-for-backup")
        server.disk.files = complete
    await server.send("POST", "open-for-backup")
    assert ("init" not in server.disk.log) == is_refused


async def test_upload_is_refused_when_the_destination_vanishes_during_a_backup(server):
    assert (await server.send("POST", PACK)).status == 200
    server.disk.files.clear()
    with pytest.raises(BackupError, match="disk is mounted"):
        await server.send("POST", PACK)
    assert not server.disk.files


async def test_many_volumes_of_one_namespace_leave_room_for_other_namespaces(server):
    disk = server.disk
    disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=200)
    await disk.add_backup(b"s", "shop", claim_namespace="shop")
    for name in map(str, range(30)):
        server.live = volume(name, claimNamespace="big")
        await disk.add_backup(b"", name, claim_namespace="big")
        with suppress(Forbidden):
            await server.send("POST", PACK, name=name)
            disk.files[f"volumes/{name}/data/{name}"] = disk.files.pop(f"volumes/{name}/{PACK}")
    assert server.patch.called
    for name in ("new", "shop"):
        server.live = volume(name, claimNamespace=name)
        assert (await server.send("POST", PACK, name=name)).status == 200


async def test_one_volume_cannot_take_all_the_room_that_other_backups_leave(server):
    server.disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=141)
    server.disk.add("volumes/other/data", bytes(100))
    await server.send("POST", PACK)
    with pytest.raises(Forbidden, match="size limit"):
        await server.send("POST", f"index/{NAME}")
    assert not await server.disk.names("volumes/pv/index")
    assert server.patch.call_args.args[1] == {"status": {"backup": {"sizeLimit": "Reached"}}}
    server.live = volume("new")
    await server.send("POST", PACK, name="new")
    server.live = volume()
    server.disk.settings.current = lambda: CONFIGURATION
    await server.send("POST", f"index/{NAME}")


@pytest.mark.looptime
@pytest.mark.parametrize(("seconds", "reports"), [(1, []), (30, [b"HTTP/1.1 102 Processing\r\n\r\n"])])
async def test_progress_of_a_slow_upload_is_reported_to_the_node(server, seconds, reports):
    await server.send("POST", PACK, during=lambda: asyncio.sleep(seconds))
    assert [each.args[0] for each in server.transport.write.call_args_list] == reports


@pytest.mark.parametrize(
    ("method", "path"),
    [("POST", "open-for-backup"), ("GET", "config"), ("POST", PACK)],
    ids=["open", "read", "write"],
)
async def test_revoked_key_ends_the_access_of_the_primary(server, method, path):
    await server.send(method, path)
    server.disk.settings.current = lambda: replace(CONFIGURATION, revoked_key="stolen")
    with pytest.raises(Forbidden, match="paused"):
        await server.send(method, path)


async def test_revoked_key_gets_no_backup_after_a_restore_of_the_earlier_settings(server):
    await server.send("POST", "open-for-backup")
    server.disk.files["revoked-keys/stolen"] = b""
    with pytest.raises(Forbidden, match="paused"):
        await server.send("POST", "open-for-backup")


async def test_node_can_repeat_an_upload_of_the_current_backup(server):
    assert [(await server.send("POST", PACK)).status for _ in range(2)] == [200, 200]


@pytest.mark.looptime
async def test_busy_server_refuses_a_namespace_only_while_it_has_open_requests(server, monkeypatch):
    monkeypatch.setattr(gateway, "BUSY_REQUESTS", 0)
    server.live = volume(claimNamespace="shop")
    server.cache.set(server.live)
    async with running(server.send("POST", PACK, during=asyncio.Event().wait)):
        await asyncio.sleep(1)
        with pytest.raises(Conflict, match="busy"):
            await server.send("POST", "open-for-backup")
    await server.send("POST", "open-for-backup")


@pytest.mark.parametrize(("size_limit", "starts_pruning"), [("", True), ("Exhausted", False)])
async def test_node_cannot_repeat_a_pruning_that_has_not_helped(server, size_limit, starts_pruning):
    server.disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=1)
    server.live = volume(backup={"sizeLimit": size_limit})
    with pytest.raises(Forbidden, match="size limit"):
        await server.send("POST", PACK)
    assert server.patch.called is starts_pruning


@pytest.mark.parametrize(
    ("path", "target", "headers"), [("data", "data/", {}), ("config", "config", {"Range": "bytes=2-4"})]
)
async def test_download_passes_listings_and_ranges_to_the_destination(server, path, target, headers):
    server.disk.request = forward = Mock(wraps=server.disk.request)
    await server.send("GET", path, headers=headers)
    assert forward.call_args.args == ("GET", f"volumes/pv/{target}")
    assert (forward.call_args.kwargs["headers"] or {}) == headers
    gateway.send_stream.assert_awaited_once()


async def test_upload_renews_the_allowance_of_its_connection(server, monkeypatch):
    monkeypatch.setattr(gateway, "renew_allowance", renew := Mock())
    await server.send("POST", PACK)
    renew.assert_called()


async def test_stale_cache_does_not_give_a_former_primary_the_password_for_a_restore(server):
    await server.disk.add_backup(b"good")
    server.cache.set(volume(source=RESTORE))
    await server.send("POST", "open-for-restore")
    # A live read of an ObjectWriter also updates the cache.
    moved = volume(primary="c", source=RESTORE)
    server.get_live = AsyncMock(side_effect=lambda _key: server.cache.set(moved))
    with pytest.raises(Forbidden, match="no volume to restore"):
        await server.send("POST", "open-for-restore")
