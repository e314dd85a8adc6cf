"""Tests the garbage collection and the checks of a registry's directory."""

import errno
import os
import time
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from edgekube.api.errors import InsufficientStorage
from edgekube.lib.filesystem.beneath import PathEscapes
from edgekube.lib.formats.decoding import MalformedData
from edgekube.lib.oci.manifests import INDEX_TYPE
from edgekube.server.images.service import needed_digests
from edgekube.server.images.storage import ImageStorage, MissingContent, references_of
from tests.support.pushed_images import store_layer
from tests.support.stored_images import PARTS, StoredImage

THREE_HOURS = 3 * 3600


def test_layer_of_an_unfinished_push_is_kept_for_a_limited_time(tmp_path):
    now = 0.0
    storage = ImageStorage(tmp_path, clock=lambda: now)
    digest, blob, _ = store_layer(tmp_path, "a", b"layer")
    store_layer(tmp_path, "b", b"layer")
    storage.protect("a", digest)
    storage.collect_garbage({})
    assert (storage.has("a", digest), storage.has("b", digest)) == (True, False)
    now = THREE_HOURS
    storage.collect_garbage({})
    assert not blob.exists()


def test_only_abandoned_uploads_are_deleted(tmp_path):
    uploads = tmp_path / "docker/registry/v2/repositories/a/_uploads"
    for name in ("abandoned", "active"):
        (uploads / name).mkdir(parents=True)
        (uploads / name / "data").touch()
    (uploads / "without-data").mkdir()
    os.utime(uploads / "without-data", (0, time.time() - THREE_HOURS))
    os.utime(uploads / "abandoned/data", (0, time.time() - THREE_HOURS))
    ImageStorage(tmp_path).collect_garbage({})
    assert [each.name for each in uploads.iterdir()] == ["active"]


def test_link_that_a_power_cut_has_emptied_counts_as_missing(tmp_path):
    digest, _, link = store_layer(tmp_path, "a", b"layer")
    assert ImageStorage(tmp_path).has("a", digest)
    link.write_bytes(b"")
    assert not ImageStorage(tmp_path).has("a", digest)


def test_layer_is_read_again_only_when_its_verification_has_expired(tmp_path):
    now = THREE_HOURS
    storage = ImageStorage(tmp_path, clock=lambda: now)
    digest, blob, _ = store_layer(tmp_path, "a", b"layer")
    assert storage.has("a", digest)
    before = blob.stat()
    blob.write_bytes(b"lAyer")
    os.utime(blob, ns=(before.st_atime_ns, before.st_mtime_ns))
    now += 60
    assert storage.has("a", digest)
    now += THREE_HOURS
    assert not storage.has("a", digest)
    assert not blob.exists()


def test_garbage_collection_does_not_follow_links_out_of_the_registry(tmp_path):
    _, blob, _ = store_layer(tmp_path / "registry", "a", b"layer")
    (tmp_path / "tls").mkdir()
    (tmp_path / "tls/ca.key").touch()
    (blob.parents[2] / "zz").symlink_to(tmp_path / "tls")
    with pytest.raises(PathEscapes):
        ImageStorage(tmp_path / "registry").collect_garbage({})
    assert (tmp_path / "tls/ca.key").exists()


def test_current_and_previous_pushes_keep_all_their_parts(tmp_path):
    current, previous, unused = images = [StoredImage(tmp_path, seed) for seed in "123"]
    storage = ImageStorage(tmp_path)
    storage.collect_garbage(needed_digests([current.pushed(previous_digests=(previous.digests["index"],))]))
    assert [storage.is_complete("shop", each.digests["index"]) for each in images] == [True, True, False]
    assert not unused.files["layer"].exists()


@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize("damage", ["deleted", "truncated", "unlinked"])
def test_image_is_complete_only_with_all_its_parts(tmp_path, part, damage):
    image = StoredImage(tmp_path)
    storage = ImageStorage(tmp_path)
    assert storage.is_complete("shop", image.digests["index"])
    (image.links if damage == "unlinked" else image.files)[part].unlink()
    if damage == "truncated":
        image.files[part].touch()
    assert not storage.is_complete("shop", image.digests["index"])


async def test_changed_layer_is_not_served_and_its_loss_starts_a_repair(tmp_path):
    digest, blob, _ = store_layer(tmp_path, "a", b"layer")
    storage = ImageStorage(tmp_path)
    assert storage.read("a", digest, offset=1, limit=2) == b"ay"
    blob.write_bytes(b"damaged")
    with pytest.raises(MissingContent):
        await storage.run(lambda: storage.read("a", digest, offset=0, limit=9))
    storage.close()
    assert storage.content_lost.is_set()


def test_manifest_is_verified_at_every_read(tmp_path):
    digest, blob, _ = store_layer(tmp_path, "a", b"{}")
    storage = ImageStorage(tmp_path)
    assert storage.read_json("a", digest) == b"{}"
    before = blob.stat()
    blob.write_bytes(b"[]")
    os.utime(blob, ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(MissingContent, match="damaged"):
        storage.read_json("a", digest)
    assert not storage.has("a", digest)


def test_push_replaces_an_unreadable_layer_but_a_temporary_error_deletes_nothing(tmp_path):
    digest, blob, _ = store_layer(tmp_path, "a", b"layer")
    storage = ImageStorage(tmp_path)
    storage.open_blob = Mock(side_effect=[OSError(errno.EMFILE, "busy"), OSError(errno.EIO, "bad")])
    with pytest.raises(OSError, match="busy"):
        storage.protect("a", digest)
    assert blob.exists()
    storage.protect("a", digest)
    assert not blob.exists()


def test_images_leave_room_for_the_store(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda _path: Mock(total=1000, free=100))
    ImageStorage(tmp_path).require_space(40)
    with pytest.raises(InsufficientStorage):
        ImageStorage(tmp_path).require_space(41)


@pytest.mark.parametrize(
    ("media_type", "count", "padding", "message"),
    [("text/plain", 1, 0, "media type"), (INDEX_TYPE, 33, 0, "entries"), (INDEX_TYPE, 1, 1 << 20, "larger")],
)
def test_size_of_an_index_is_limited(media_type, count, padding, message):
    def index(count):
        entry = b'{"mediaType": "", "size": 1, "digest": "sha256:%s"}' % (b"0" * 64)
        return b'{"manifests": [%s]}' % b",".join([entry] * count)

    assert len(references_of(INDEX_TYPE, index(32))) == 32
    with pytest.raises(MalformedData, match=message):
        references_of(media_type, index(count) + b" " * padding)


def test_number_of_protected_layers_is_limited(tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.server.images.storage.MAX_PROTECTED_BLOBS", 1)
    storage = ImageStorage(tmp_path)
    digests = [store_layer(tmp_path, "a", data)[0] for data in (b"first", b"second")]
    for digest in digests:
        storage.protect("a", digest)
    storage.collect_garbage({})
    assert [storage.has("a", digest) for digest in digests] == [False, True]


async def test_each_loss_starts_only_one_repair(tmp_path):
    digest, blob, _ = store_layer(tmp_path, "a", b"layer")
    with closing(ImageStorage(tmp_path)) as storage:
        await storage.run(storage.has, "a", digest)
        assert not storage.content_lost.is_set()
        blob.write_bytes(b"damaged")
        for is_new_loss in (True, False):
            await storage.run(storage.has, "a", digest)
            assert storage.content_lost.is_set() is is_new_loss
            storage.content_lost.clear()


def test_empty_chunks_of_an_upload_count_as_used_space(tmp_path):
    states = tmp_path / "docker/registry/v2/repositories/a/_uploads/1/hashstates/sha256"
    states.mkdir(parents=True)
    storage = ImageStorage(tmp_path)
    before = storage.used_bytes("a")
    (states / "0").touch()
    assert storage.used_bytes("a") >= before + 4096


def test_disk_is_measured_before_the_first_push(tmp_path):
    total, _ = ImageStorage(tmp_path / "absent").disk_bytes()
    assert total > 0


def test_manifest_that_was_uploaded_as_a_layer_does_not_complete_an_image(tmp_path):
    image = StoredImage(tmp_path)
    store_layer(tmp_path, "shop", image.files["manifest"].read_bytes())
    storage = ImageStorage(tmp_path)
    assert storage.is_complete("shop", image.digests["index"])
    image.links["manifest"].unlink()
    assert not storage.is_complete("shop", image.digests["index"])


def test_reading_a_layer_leaves_no_file_open(tmp_path):
    digest, blob, _ = store_layer(tmp_path, "a", b"layer")
    assert ImageStorage(tmp_path).has("a", digest)
    assert blob not in {each.resolve() for each in Path("/proc/self/fd").iterdir()}
