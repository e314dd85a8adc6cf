"""Tests that every printed name selects its backups, and that an unknown one is an error."""

import pytest

from edgekube.api.edge.backups import Backup, BackupList
from edgekube.cli.backup.catalog import select_named
from edgekube.cli.backup.manage import removable
from edgekube.cli.parsing import UsageError
from edgekube.cli.volume.requests import VolumeError

NOTES = {"volume": "pvc-1", "claim_namespace": "shop", "claim_name": "notes"}
OLD = Backup(id="4f1c09ab77", time="2026-05-04T09:12:31Z", **NOTES)
NEW = Backup(id="9d27e6c077", time="2026-05-05T09:12:31Z", **NOTES)
LOCAL = Backup(id="snapshot-1", time="2026-05-06T09:12:31Z", path="/snapshot-1")
LISTED = BackupList(items=(LOCAL, OLD, NEW))


def test_every_form_of_a_name_works_after_the_claim_was_deleted():
    for names, backups in (
        (("notes", "shop/notes", "pvc/notes", "Volume shop/notes", "pvc-1", "pv/pvc-1"), [OLD, NEW]),
        ((OLD.id, "4f1c09ab", OLD.time), [OLD]),
        (("server", LOCAL.id, LOCAL.path), [LOCAL]),
    ):
        for name in names:
            assert select_named(name, LISTED, namespace="shop").backups == backups, name


def test_unknown_name_suggests_others_unless_the_destination_is_unreadable():
    with pytest.raises(UsageError, match="did you mean shop/notes"):
        select_named("notes", LISTED, namespace="default")
    with pytest.raises(VolumeError, match="not mounted"):
        select_named("notes", BackupList(error="not mounted"))


def test_removing_one_backup_never_removes_the_others():
    assert removable(select_named("shop/notes", LISTED), LISTED, in_use=()) == [OLD, NEW]
    for name, in_use in ((OLD.id, ()), ("shop/notes", {"pvc-1"})):
        with pytest.raises(UsageError, match="Only the retention"):
            removable(select_named(name, LISTED), LISTED, in_use=in_use)
