"""Tests which objects of a deleted namespace are read from a snapshot."""

import json

from edgekube.api.kinds.core_v1 import CONFIG_MAPS, NAMESPACES, SERVICE_ACCOUNTS
from edgekube.api.resource import Key
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.store.base import Record
from edgekube.apiserver.store.sqlite.backup import write_new
from edgekube.server.backups.recovery.sources import objects_in
from edgekube.server.snapshots.archive import SnapshotContent, seal_snapshot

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
