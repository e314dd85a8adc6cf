"""Tests which objects of a deleted namespace are read from a snapshot."""

import json
from unittest.mock import AsyncMock

from edgekube.api.edge.backups import Backup
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, NAMESPACES, SERVICE_ACCOUNTS
from edgekube.api.resource import Key
from edgekube.api.types import meta_v1
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.store.base import Record
from edgekube.apiserver.store.sqlite.backup import write_new
from edgekube.lib.clock import parse_time
from edgekube.server.backups.recovery import sources
from edgekube.server.backups.recovery.sources import Sources, objects_in
from edgekube.server.controllers.saved_namespaces import UID_LABEL
from edgekube.server.snapshots.archive import SnapshotContent, seal_snapshot
from tests.support.tables import cases

KEY = bytes(32)


def test_snapshot_provides_the_namespace_its_objects_and_the_accounts_of_the_users(tmp_path):
    stored = (
        (NAMESPACES, Key("", "shop")),
        (CONFIG_MAPS, Key("shop", "settings")),
        (CONFIG_MAPS, Key("edgekube-users", "unrelated")),
        (SERVICE_ACCOUNTS, Key("edgekube-users", "ann")),
        (SERVICE_ACCOUNTS, Key("edgekube-users-2", "robot")),
    )
    records = [
        Record(path_of(resource, key), json.dumps({"metadata": {"name": key.name}}).encode(), number, number)
        for number, (resource, key) in enumerate(stored, 1)
    ]
    write_new(tmp_path / "state", records, len(records))
    snapshot = seal_snapshot(SnapshotContent({"a": KEY}, (tmp_path / "state").read_bytes()), KEY)
    found = objects_in(snapshot, KEY.hex(), namespace="shop")
    assert [each["metadata"]["name"] for each in found] == ["shop", "settings", "ann"]


def day(number):
    return f"2026-05-0{number}T12:00:00Z"


@cases(
    "before, days_with_namespace, expected, reads",
    {
        "after the last deletion": (9, (1, 4), f"deletion at {day(6)}", 0),
        "after it had returned": (5, (1, 4), f"backup from {day(4)}", 1),
        "no backup since it returned": (5, (1,), f"deletion at {day(2)}", 1),
        "before it returned": (3, (1, 4), f"deletion at {day(2)}", 0),
    },
)
async def test_newest_state_of_a_namespace_that_was_deleted_twice_is_selected(
    monkeypatch, before, days_with_namespace, expected, reads
):
    objects = [{"metadata": {"name": "shop"}}]
    saved = [meta_v1.ObjectMeta(creation_timestamp=day(each), labels={UID_LABEL: "1"}) for each in (6, 2)]
    read = AsyncMock(side_effect=lambda backup, _: objects if int(backup.id) in days_with_namespace else [])
    monkeypatch.setattr(sources, "list_saved", AsyncMock(return_value=saved))
    monkeypatch.setattr(sources, "load_saved", AsyncMock(return_value=objects))
    monkeypatch.setattr(Sources, "_read", read)
    backups = [Backup(id=str(each), time=day(each)) for each in (1, 4, 7)]
    found = await Sources(None, None, snapshots=None).find("shop", backups, before=parse_time(day(before)))
    assert found.description.endswith(expected)
    assert read.call_count == reads
