"""Tests how a server records its copy of a pushed image."""

import contextlib
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.api.edge.pushed_images import ImageCopy, PushedImageStatus
from edgekube.api.errors import InsufficientStorage, ServiceUnavailable
from edgekube.api.resource import Key
from edgekube.lib.problems import Problems
from edgekube.server.images import replication
from edgekube.server.images.replication import plan_copies
from edgekube.server.images.storage import ImageStorage
from tests.support.disk_operations import record_disk_operations
from tests.support.stored_images import StoredImage


def test_copies_have_one_entry_for_each_current_server():
    own = ImageCopy(server="b", digest="new")
    stored = (ImageCopy(server="a", digest="old"), ImageCopy(server="b"), ImageCopy(server="removed"))
    assert plan_copies(stored, own, others=["c", "a"]) == (stored[0], own, ImageCopy(server="c"))


def test_changed_error_is_recorded_only_for_a_new_push():
    stored = (ImageCopy(server="a", observed_generation=1, error="7 MB free"),)
    again = ImageCopy(server="a", observed_generation=1, error="6 MB free")
    assert plan_copies(stored, again, others=[]) == stored
    new_push = ImageCopy(server="a", observed_generation=2, error="6 MB free")
    assert plan_copies(stored, new_push, others=[]) == (new_push,)


@pytest.fixture
def storage(tmp_path):
    with contextlib.closing(ImageStorage(tmp_path)) as storage:
        yield storage


@pytest.mark.parametrize("error", [None, OSError("disk error")])
async def test_missing_image_is_reported_and_fetched_until_the_copy_is_complete(
    storage, tmp_path, monkeypatch, error
):
    monkeypatch.setattr(replication, "PROBLEM_AFTER_SECONDS", 0)
    image = StoredImage(tmp_path)
    image.files["layer"].unlink()
    digest = image.digests["index"]
    key = Key("shop", "app")
    copies = tuple(ImageCopy(server=name, digest=digest) for name in "ab")
    images = {key: replace(image.pushed(), status=PushedImageStatus(copies=copies))}
    writer = Mock(update=AsyncMock(side_effect=lambda pushed, **_: images.update({key: pushed})))
    copier = Mock(copy=AsyncMock(side_effect=error), servers=lambda: ["b"])
    problems = Problems()
    reconciler = replication.CopyReconciler(
        images, writer, server="a", storage=storage, copier=copier, problems=problems
    )
    assert await reconciler.reconcile(key) > 0
    assert (images[key].status.copies[0].digest, len(problems.current)) == ("", 1)
    copier.copy.side_effect = lambda *_, **_options: StoredImage(tmp_path)
    assert await reconciler.reconcile(key) is None
    assert (images[key].status.copies[0].digest, len(problems.current)) == (digest, 0)


async def test_copy_from_another_server_needs_space_and_is_protected_and_synced(
    storage, tmp_path, monkeypatch
):
    image = StoredImage(tmp_path / "other")
    parts = {image.digests[part]: file.read_bytes() for part, file in image.files.items()}
    others = Mock(call=AsyncMock(side_effect=lambda *_, argument, returns: parts[argument.digest]))
    reply = Mock(
        ok=False, headers={"Location": "/upload"}, content=Mock(read=AsyncMock(return_value=b"refused"))
    )
    copier = replication.ImageCopier(
        Mock(request=lambda *_, **_options: contextlib.nullcontext(reply)),
        storage,
        others=others,
        read_backup=None,
    )
    operations = record_disk_operations(monkeypatch)
    for free, error in ((0, InsufficientStorage), (1000, ServiceUnavailable)):
        monkeypatch.setattr("shutil.disk_usage", Mock(return_value=Mock(total=1000, free=free)))
        with pytest.raises(error):
            await copier.copy("b", "shop", digest=image.digests["index"])
    reply.ok = True
    await copier.copy("b", "shop", digest=image.digests["index"])
    assert "syncfs" in operations
    StoredImage(tmp_path)  # The real registry would have written these files.
    storage.collect_garbage({})
    assert storage.is_complete("shop", image.digests["index"])


async def test_image_that_stays_missing_is_fetched_from_the_backups(storage, tmp_path, monkeypatch):
    monkeypatch.setattr(replication, "BACKUP_AFTER_SECONDS", 0)
    pushed = StoredImage(tmp_path / "lost").pushed()
    key = Key("shop", pushed.metadata.name)
    copier = Mock(copy=AsyncMock(side_effect=lambda *_, **_options: StoredImage(tmp_path)), servers=tuple)
    reconciler = replication.CopyReconciler(
        {key: pushed}, AsyncMock(), server="a", storage=storage, copier=copier, problems=Problems()
    )
    assert await reconciler.reconcile(key) > 0
    assert await reconciler.reconcile(key) is None
    copier.copy.assert_called_once_with(replication.BACKUPS, "shop", digest=pushed.spec.digest)


@pytest.mark.parametrize(("before", "after"), [("", "disk full"), ("disk full", "")])
def test_start_and_end_of_an_error_are_recorded(before, after):
    own = ImageCopy(server="a", error=after)
    assert plan_copies([ImageCopy(server="a", error=before)], own, others=[]) == (own,)


async def test_missing_image_is_a_problem_after_a_minute_and_until_it_is_deleted(
    storage, tmp_path, monkeypatch
):
    monkeypatch.setattr(replication, "time", clock := Mock(monotonic=lambda: 1000))
    pushed = StoredImage(tmp_path / "lost").pushed()
    key = Key("shop", pushed.metadata.name)
    images = {key: pushed}
    read_backup = AsyncMock(side_effect=ServiceUnavailable("no route"))
    copier = replication.ImageCopier(None, storage, others=Mock(names=lambda: ["b"]), read_backup=read_backup)
    writer = AsyncMock()
    problems = Problems()
    reconciler = replication.CopyReconciler(
        images, writer, server="a", storage=storage, copier=copier, problems=problems
    )
    for _ in range(2):
        await reconciler.reconcile(key)
    assert not problems.current and not read_backup.called
    clock.monotonic = lambda: 1060
    await reconciler.reconcile(key)
    assert [each.reason for each in problems.current] == ["PushedImageMissing"]
    own, other = writer.update.call_args.args[0].status.copies
    assert ("no route" in own.error, other.server) == (True, "b")
    images.clear()
    assert await reconciler.reconcile(key) is None
    assert not problems.current


async def test_single_server_records_its_own_copy(storage, tmp_path):
    key = Key("shop", "app")
    pushed = StoredImage(tmp_path).pushed()
    copier = replication.ImageCopier(None, storage, others=None, read_backup=None)
    writer = AsyncMock()
    await replication.CopyReconciler(
        {key: pushed}, writer, server="a", storage=storage, copier=copier, problems=Problems()
    ).reconcile(key)
    assert writer.update.call_args.args[0].status.copies == (
        ImageCopy(server="a", digest=pushed.spec.digest),
    )


async def test_push_that_a_rollback_needs_is_fetched_until_the_server_has_it(storage, tmp_path):
    key = Key("shop", "app")
    earlier = StoredImage(tmp_path / "other", "earlier").digests["index"]
    pushed = replace(StoredImage(tmp_path).pushed(), status=PushedImageStatus(retained_digests=(earlier,)))
    copier = Mock(copy=AsyncMock(side_effect=OSError), servers=lambda: ["b"])
    reconciler = replication.CopyReconciler(
        {key: pushed}, AsyncMock(), server="a", storage=storage, copier=copier, problems=Problems()
    )
    assert await reconciler.reconcile(key) > 0
    copier.copy = AsyncMock(side_effect=lambda *_, digest: StoredImage(tmp_path, "earlier"))
    assert [await reconciler.reconcile(key) for _ in range(2)] == [None, None]
    copier.copy.assert_called_once_with("b", "shop", digest=earlier)


@pytest.mark.parametrize("refused", ["/blobs/uploads/", "/session", "/manifests/"])
async def test_copy_fails_if_the_registry_refuses_any_step(storage, tmp_path, monkeypatch, refused):
    def request(_method, path, **_options):
        content = Mock(read=AsyncMock(return_value=b"refused"))
        return contextlib.nullcontext(
            Mock(ok=refused not in path, headers={"Location": "/session"}, content=content)
        )

    monkeypatch.setattr("shutil.disk_usage", Mock(return_value=Mock(total=1000, free=1000)))
    record_disk_operations(monkeypatch)
    image = StoredImage(tmp_path / "other")
    parts = {image.digests[part]: file.read_bytes() for part, file in image.files.items()}
    read = AsyncMock(side_effect=lambda chunk: parts[chunk.digest])
    copier = replication.ImageCopier(Mock(request=request), storage, others=None, read_backup=read)
    with pytest.raises(ServiceUnavailable, match="refused"):
        await copier.copy(replication.BACKUPS, "shop", digest=image.digests["index"])
