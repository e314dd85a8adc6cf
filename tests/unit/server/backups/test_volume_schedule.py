"""Tests when the server requests, records and verifies the backups of a volume."""

import asyncio
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from edgekube.api.edge.backups import BackupConfiguration, Destination, Retention
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.errors import Conflict
from edgekube.api.resource import Key
from edgekube.cli.backup.restore import select_backup
from edgekube.lib.clock import parse_time
from edgekube.server.backups.retention import save_retention
from edgekube.server.backups.volume_schedule import Step, VolumeSchedule, plan, plan_request
from tests.support.memory_backups import CONFIGURATION, MemoryDestination, digest, volume
from tests.support.tables import cases
from tests.support.tasks import running

YESTERDAY = "2026-03-03T03:01:00Z"
LAST_MONTH = "2026-02-03T03:01:00Z"
DUE = {"dueSince": YESTERDAY}
EPHEMERAL = {"isEphemeral": True}
REQUESTED = {"backupRequest": "new"}
SUCCEEDED = {"backup": {"request": "new", "state": "Succeeded"}}


@pytest.mark.parametrize(
    ("spec", "report", "backup", "expected"),
    [
        ({}, {}, {}, 60),
        ({}, {}, {"time": LAST_MONTH}, 60),
        ({}, {}, {"destination": "/old"}, Step.RESET),
        ({}, {}, {"recordedAt": LAST_MONTH}, Step.MARK_DUE),
        ({}, {}, {"recordedAt": "2099-01-01T00:00:00Z"}, Step.MARK_DUE),
        ({}, {}, DUE, Step.REQUEST),
        ({}, {}, DUE | {"missingSince": "2026-03-03T15:00:00Z"}, 60),
        ({}, {}, {"verifiedAt": LAST_MONTH, "missingSince": "2026-03-03T15:00:00Z"}, 60),
        ({}, {}, DUE | {"missingSince": "2026-03-03T14:58:00Z"}, Step.REQUEST),
        ({"placements": []}, {}, {"recordedAt": ""}, 600),
        ({"retention": {"since": YESTERDAY}}, {}, {"recordedAt": ""}, 600),
        (EPHEMERAL, {}, {"recordedAt": ""}, 600),
        (EPHEMERAL | REQUESTED, SUCCEEDED, {}, Step.CONCLUDE),
        ({}, {"state": "Missing"}, DUE, 60),
        ({"source": {"type": "Backup"}}, {}, DUE, 60),
        ({"handover": "move"}, {}, DUE, 60),
        ({"request": {"id": "r", "action": "Restore"}}, {}, {"verifiedAt": LAST_MONTH}, 60),
        ({"epoch": 2}, {}, DUE, 60),
        ({}, {"state": "Missing"}, {"recordedAt": ""}, Step.MARK_DUE),
        ({}, {}, DUE | {"verifiedAt": LAST_MONTH}, Step.MAINTAIN),
        ({"backupRequest": "newer"}, SUCCEEDED, DUE, 60),
        (REQUESTED, {"backup": {"request": "new", "state": "Running"}}, DUE, 60),
        (REQUESTED, SUCCEEDED, DUE, Step.CONCLUDE),
        (REQUESTED, SUCCEEDED | {"node": "standby"}, DUE, 60),
        (REQUESTED, SUCCEEDED, {"request": "new"}, 60),
        ({}, {}, {"verifiedAt": LAST_MONTH}, Step.MAINTAIN),
        ({}, {}, {"maintenanceError": "killed"}, Step.MAINTAIN),
        ({}, {}, {"maintenanceError": "killed", "verifiedAt": "2026-03-04T01:59:30Z"}, 30),
        (REQUESTED, {}, {"verifiedAt": LAST_MONTH}, 60),
        (REQUESTED, {}, {"isInMaintenance": True}, Step.MAINTAIN),
    ],
)
def test_next_step_one_minute_before_the_schedule(spec, report, backup, expected):
    tree = {
        "metadata": {"name": "pvc-1"},
        "spec": {"placements": [{"node": "pi1", "path": "/data", "role": "Primary"}]} | spec,
        "status": {
            "nodes": [{"node": "pi1", "epoch": 1, "state": "Ready"} | report],
            "backup": {"destination": "/backups", "recordedAt": YESTERDAY, "verifiedAt": YESTERDAY} | backup,
        },
    }
    configuration = BackupConfiguration(destination=Destination(url="/backups"))
    now = parse_time("2026-03-04T02:59:00Z")
    assert plan(msgspec.convert(tree, LocalVolume), configuration, now=now) == expected


@pytest.fixture
def disk(monkeypatch):
    return MemoryDestination(monkeypatch)


async def reconcile(disk, current, *, sibling=None, error=None, events=None, on_first_backup=lambda: None):
    """Take one step, and return its patches. Each patch fails with `error`."""
    writer = Mock(patch=AsyncMock(side_effect=error))
    schedule = VolumeSchedule(
        {Key("", "pv"): current, Key("", "log"): sibling},
        writer,
        settings=disk.settings,
        destination=disk.connection,
        events=events,
        on_first_backup=on_first_backup,
    )
    await schedule.reconcile(Key("", "pv"))
    return [call.args[1] for call in writer.patch.mock_calls]


@pytest.mark.parametrize(
    ("state", "snapshot", "error", "counts"),
    [
        ("Succeeded", b"good", None, True),
        ("Failed", b"good", "could not take", False),
        ("Succeeded", b"absent", "does not exist", False),
    ],
)
async def test_backup_stays_due_unless_it_has_succeeded_and_exists(disk, state, snapshot, error, counts):
    disk.add("volumes/pv/snapshots", b"good")
    report = {"backup": {"request": "now", "state": state, "id": digest(snapshot)}}
    current = volume(report=report, backup=DUE | {"damage": "earlier damage", "verifiedAt": LAST_MONTH})
    (patch,) = await reconcile(disk, current, on_first_backup=(back_up_server := Mock()))
    status = patch["status"]["backup"]
    assert (status["request"], status["dueSince"]) == ("now", None if counts else YESTERDAY)
    assert ("time" in status) == back_up_server.called == counts
    assert status["error"] is None if counts else error in status["error"]
    assert "damage" not in status
    assert status.get("verifiedAt", LAST_MONTH) == LAST_MONTH


async def test_backups_are_pruned_only_after_the_gateways_were_closed_for_an_unchanged_volume(disk):
    await disk.add_complete_backup(b"good")
    current = volume(
        backupRequest="", backup=DUE | {"verifiedAt": "2001-01-01T00:00:00Z", "error": "backup failed"}
    )
    with pytest.raises(Conflict):
        await reconcile(disk, current, error=Conflict("changed"))
    assert not disk.log
    start, end = await reconcile(disk, current)
    assert disk.log
    assert start == {
        "metadata": {"resourceVersion": current.metadata.resource_version},
        "status": {"backup": {"isInMaintenance": True}},
    }
    assert end["status"]["backup"].items() >= {
        ("isInMaintenance", None),
        ("damage", None),
        ("maintenanceError", None),
    }
    assert "error" not in end["status"]["backup"]


async def test_verification_that_cannot_run_is_reported_and_neither_claims_nor_hides_damage(disk):
    disk.files.clear()
    _, end = await reconcile(disk, volume(backup={"isInMaintenance": True}))
    assert "could not verify" in end["status"]["backup"]["maintenanceError"]
    assert "damage" not in end["status"]["backup"]


async def test_due_backup_is_marked_and_then_requested_for_an_unchanged_volume(disk):
    (marked,) = await reconcile(disk, volume(backupRequest=""))
    current = volume(backupRequest="", backup=marked["status"]["backup"])
    (patch,) = await reconcile(disk, current)
    assert patch["spec"]["backupRequest"].startswith("scheduled-")
    assert patch["metadata"] == {"resourceVersion": current.metadata.resource_version}


async def test_status_does_not_show_the_backups_of_a_former_destination(disk):
    (patch,) = await reconcile(disk, volume(backup={"destination": "/old"}))
    assert patch["status"]["backup"].items() >= {
        (name, None) for name in ("id", "time", "verifiedAt", "missingSince")
    }
    disk.settings.encoded = lambda: ""
    assert await reconcile(disk, volume()) == [
        {"spec": {"backupRequest": None}},
        {"status": {"backup": None}},
    ]


async def test_failed_backup_is_repeated_after_a_delay(disk, monkeypatch):
    clock = Mock(time=lambda: 1_800_000_000, monotonic=lambda: 1000)
    monkeypatch.setattr("edgekube.server.backups.volume_schedule.time", clock)
    key = Key("", "pv")
    volumes = {key: volume(report={"backup": {"request": "now", "state": "Failed"}})}
    schedule = VolumeSchedule(
        volumes,
        writer := AsyncMock(),
        settings=disk.settings,
        destination=disk.connection,
        events=None,
        on_first_backup=None,
    )
    await schedule.reconcile(key)
    volumes[key] = volume(backup=writer.patch.call_args.args[1]["status"]["backup"])
    assert await schedule.reconcile(key) > 0
    clock.monotonic = lambda: 1120
    await schedule.reconcile(key)
    assert writer.patch.call_args.args[1]["spec"]["backupRequest"] != "now"


@pytest.mark.parametrize(
    ("sibling", "count"),
    [
        ({}, 2),
        ({"backupRequest": "running"}, 0),
        ({"backup": {"isInMaintenance": True}}, 0),
        ({"report": {"state": "Missing"}}, 1),
        ({"primary": "c"}, 1),
    ],
)
async def test_available_volumes_of_a_pod_get_the_same_request(disk, sibling, count):
    due = volume(backupRequest="", backup=DUE)
    due = msgspec.structs.replace(due, status=msgspec.structs.replace(due.status, siblings=("log",)))
    patches = await reconcile(disk, due, sibling=volume("log", **{"backupRequest": ""} | sibling))
    assert len(patches) == count
    assert all(each["spec"] == patches[0]["spec"] for each in patches)


@pytest.mark.parametrize(
    ("reported", "shown"), [(LAST_MONTH, LAST_MONTH), ("2099-01-01T00:00:00Z", YESTERDAY)]
)
async def test_backup_shows_the_time_of_its_data_but_is_kept_and_selected_by_the_servers_time(
    disk, monkeypatch, reported, shown
):
    now = parse_time(YESTERDAY)
    monkeypatch.setattr("time.time", lambda: now)
    attempt = {"request": "now", "state": "Succeeded", "id": disk.add("volumes/pv/snapshots", b"good")}
    current = volume(report={"backup": attempt | {"time": reported}})
    (patch,) = await reconcile(disk, current)
    assert patch["status"]["backup"].items() >= {
        ("time", shown),
        ("recordedAt", YESTERDAY),
        ("missingSince", None),
    }
    (record,) = await disk.repositories.records()
    disk.files[f"records/volumes/pv/{record.name}"] = b"damaged"
    (backup,) = await disk.repositories.backups()
    assert (backup.time, record.time) == (shown, now)
    assert [select_backup(current, [backup], before=each) for each in (now - 1, now)] == [None, backup]


@pytest.mark.parametrize(
    ("last", "used_bytes", "damage", "kept"),
    [
        (1, 1, "", [3, 4]),
        (3, 1, "", [2, 3, 4]),
        (4, 1, "", [1, 2, 3, 4]),
        (3, 10**12, "", [1, 2, 3, 4]),
        (1, 1, "bad pack", [1, 2, 3, 4]),
        (4, 1, "bad pack", [1, 2, 3, 4]),
    ],
)
async def test_size_limit_deletes_old_backups_only_if_that_is_safe_and_can_help(
    disk, last, used_bytes, damage, kept
):
    disk.settings.current = lambda: msgspec.structs.replace(
        CONFIGURATION, retention=Retention(last=last), max_size_bytes=1000
    )
    for content in (b"1", b"2", b"3", b"4"):
        await disk.add_complete_backup(content)
    disk.errors["check"] = damage
    current = volume(
        backupRequest="", report={"usedBytes": used_bytes}, backup=DUE | {"sizeLimit": "Reached"}
    )
    *_, end = await reconcile(disk, current, events=(events := Mock()))
    assert [each.number for each in await disk.repositories.records()] == kept
    assert ("prune --max-repack-size=0" in disk.log) == (not damage)
    outcome = (end["status"]["backup"]["sizeLimit"], events.normal.called)
    assert outcome == (("Exhausted", False) if 1 in kept else (None, True))


@pytest.mark.parametrize("missing_since", ["", YESTERDAY])
async def test_backup_that_replaces_a_missing_one_is_followed_by_a_verification(disk, missing_since):
    attempt = {"request": "now", "state": "Succeeded", "id": disk.add("volumes/pv/snapshots", b"new")}
    current = volume(report={"backup": attempt}, backup={"missingSince": missing_since})
    (patch,) = await reconcile(disk, current)
    status = {name: value for name, value in patch["status"]["backup"].items() if value}
    step = plan(volume(backup=status), CONFIGURATION, now=parse_time(status["recordedAt"]))
    assert (step == Step.MAINTAIN) == bool(missing_since)


@pytest.mark.parametrize("is_complete", [False, True])
async def test_verification_does_not_mistake_an_unfinished_copy_for_damage(disk, is_complete):
    status = {
        "id": await disk.add_complete_backup(b"good"),
        "verifiedAt": LAST_MONTH,
        "recordedAt": "2999-01-01T00:00:00Z",
    }
    if not is_complete:
        del disk.files[f"volumes/pv/snapshots/{status['id']}"]
    *_, end = await reconcile(disk, volume(backupRequest="", backup=status | DUE))
    outcome = end["status"]["backup"]
    assert not outcome.get("damage")
    assert ("lacked the last backup" not in str(outcome["maintenanceError"])) == is_complete


@pytest.mark.looptime
async def test_slow_verification_delays_neither_another_namespace_nor_a_due_backup(disk):
    async def hang(*_command, env, **_options):
        checked.append(env["RESTIC_REPOSITORY"].split("/")[-2])
        await asyncio.Event().wait()

    checked = []
    volumes = {}
    for name in ("a1", "a2", "b1", "c1"):
        await disk.add_complete_backup(b"good", name)
        status = DUE | {"verifiedAt": "2001-01-01T00:00:00Z"}
        volumes[Key("", name)] = volume(name, claimNamespace=name[0], backupRequest="", backup=status)
    disk.restic.side_effect = hang
    writer = AsyncMock()
    schedule = VolumeSchedule(
        volumes,
        writer,
        settings=disk.settings,
        destination=disk.connection,
        events=None,
        on_first_backup=None,
    )
    async with running(*map(schedule.reconcile, volumes)):
        await asyncio.sleep(121)
    requested = [call.args[0].name for call in writer.patch.mock_calls if "spec" in call.args[1]]
    assert (checked, requested) == (["a1", "b1"], ["a2", "c1"])


def with_status(current, **fields):
    return msgspec.structs.replace(current, status=msgspec.structs.replace(current.status, **fields))


async def test_new_volume_gets_a_status_and_a_deleted_one_is_ignored(disk):
    (patch,) = await reconcile(disk, with_status(volume(), backup=None))
    assert patch["status"]["backup"]["destination"] == "/backups"
    assert await reconcile(disk, None) == []


def test_sibling_without_a_primary_or_a_status_does_not_prevent_a_backup():
    due = volume(backupRequest="")
    new = with_status(volume("new", backupRequest=""), backup=None)
    assert plan_request([due, volume("unplaced", placements=[]), new]) == [due, new]


async def test_backups_share_a_moment_only_if_they_were_captured_together(disk):
    for name, time in (("a", YESTERDAY), ("b", YESTERDAY), ("c", LAST_MONTH)):
        snapshot = disk.add(f"volumes/{name}/snapshots", b"good")
        report = {"backup": {"request": "now", "state": "Succeeded", "id": snapshot, "time": time}}
        await reconcile(disk, with_status(volume(name, report=report), siblings=("log",)))
    first, second, earlier = await disk.repositories.backups()
    assert first.moment == second.moment != earlier.moment


@cases(
    "status, limit, saved_limit, kept, size_limit, frees_space",
    {
        "reached": ({"sizeLimit": "Reached"}, 1000, 1000, 2, None, True),
        "no refusal": ({}, 1000, 1000, 3, None, False),
        "exhausted": ({"sizeLimit": "Exhausted"}, 1000, 1000, 3, None, True),
        "raised since the refusal": ({"sizeLimit": "Reached"}, 10**12, 10**12, 3, "Exhausted", True),
        "lowered by a restore": ({"sizeLimit": "Reached"}, 1000, 10**12, 3, "Exhausted", True),
    },
)
async def test_size_limit_deletes_backups_only_after_a_refusal_that_still_applies(
    disk, status, limit, saved_limit, kept, size_limit, frees_space
):
    configuration = msgspec.structs.replace(CONFIGURATION, retention=Retention(last=2), max_size_bytes=limit)
    disk.settings.current = lambda: configuration
    await save_retention(disk, msgspec.structs.replace(configuration, max_size_bytes=saved_limit))
    for content in (b"1", b"2", b"3"):
        await disk.add_complete_backup(content)
    *_, end = await reconcile(disk, volume(backup={"isInMaintenance": True} | status), events=Mock())
    assert len(await disk.repositories.records()) == kept
    assert end["status"]["backup"]["sizeLimit"] == size_limit
    assert ("prune --max-repack-size=0" in disk.log) is frees_space


@pytest.mark.looptime
async def test_volumes_of_a_namespace_are_maintained_one_after_another(disk):
    async def check(*_command, **_options):
        return await asyncio.sleep(5, Mock(exit_code=0))

    volumes = {Key("", name): volume(name, backup={"isInMaintenance": True}) for name in "ab"}
    for name in "ab":
        await disk.add_complete_backup(b"good", name)
    disk.restic.side_effect = check
    schedule = VolumeSchedule(
        volumes,
        AsyncMock(),
        settings=disk.settings,
        destination=disk.connection,
        events=None,
        on_first_backup=None,
    )
    _, retry_seconds = await asyncio.gather(*map(schedule.reconcile, volumes))
    assert retry_seconds > 0
    await schedule.reconcile(Key("", "b"))
    assert disk.restic.call_count == 2
