"""Tests that a restore does not delete the images that an undo needs."""

from contextlib import closing
from unittest.mock import Mock

from edgekube.client.control.informer import Informers
from edgekube.config.paths import ServerPaths
from edgekube.server.images.process import DATA
from edgekube.server.images.service import ImageRegistry
from edgekube.server.images.undo_hold import UndoHold
from edgekube.server.snapshots.restore import Admitted, empty_snapshot, restore_snapshot
from tests.support.stored_images import StoredImage


async def test_image_that_the_restored_store_lacks_is_kept_for_a_week(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _descriptor: None)
    paths = ServerPaths(tmp_path)
    StoredImage(paths.images / DATA)
    blobs = set(paths.images.glob("**/blobs/**/data"))
    with empty_snapshot(paths) as snapshot:
        restore_snapshot(paths, snapshot, revoked=Admitted())
    registry = ImageRegistry(
        paths.images,
        Mock(),
        informers=Informers(Mock()),
        server="a",
        others=None,
        read_backup=None,
        problems=Mock(),
    )
    with closing(registry):
        for hours, is_kept in ((0, True), (167, True), (1, False)):
            for _ in range(hours):
                UndoHold(paths.held_images).count_hour()
            registry._delete_unneeded({})
            assert {each.exists() for each in blobs} == {is_kept}
