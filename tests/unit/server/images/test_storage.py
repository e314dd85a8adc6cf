"""Tests the garbage collection and the checks of a registry's directory."""

import os
import time

import pytest

from edgekube.lib.filesystem.beneath import PathEscapes
from edgekube.server.images.storage import ImageStorage
from tests.support.pushed_images import store_layer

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
    os.utime(uploads / "abandoned/data", (0, time.time() - THREE_HOURS))
    ImageStorage(tmp_path).collect_garbage({})
    assert [each.name for each in uploads.iterdir()] == ["active"]


def test_link_that_a_power_cut_has_emptied_counts_as_missing(tmp_path):
    digest, _, link = store_layer(tmp_path, "a", b"layer")
    assert ImageStorage(tmp_path).has("a", digest)
    link.write_bytes(b"")
    assert not ImageStorage(tmp_path).has("a", digest)


def test_silently_damaged_layer_is_found_when_its_verification_has_expired(tmp_path):
    now = 0.0
    storage = ImageStorage(tmp_path, clock=lambda: now)
    digest, blob, _ = store_layer(tmp_path, "a", b"layer")
    assert storage.has("a", digest)
    before = blob.stat()
    blob.write_bytes(b"lAyer")
    os.utime(blob, ns=(before.st_atime_ns, before.st_mtime_ns))
    now = THREE_HOURS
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
