"""Tests that deltas stay in their namespace and cannot fill the server's disk. xdelta3 is simulated."""

import contextlib
import gzip
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.server.images import deltas
from edgekube.server.images.storage import ImageStorage
from tests.support.layered_images import data_of, tar
from tests.support.pushed_images import quota_of, store_layer
from tests.support.tasks import running


@pytest.fixture
async def cache(tmp_path, monkeypatch):
    digest, _, _ = store_layer(tmp_path, "shop", gzip.compress(bytes(3000)))
    layer = deltas.Layer(digest=digest, size=100, diff_id=digest)
    monkeypatch.setattr(deltas.DeltaCache, "_find_pairs", Mock(return_value=[deltas.LayerPair(layer, layer)]))
    monkeypatch.setattr(deltas, "require_program", Mock())
    monkeypatch.setattr(deltas, "create_delta", AsyncMock())
    monkeypatch.setattr(deltas, "CHUNK_BYTES", 1000)
    monkeypatch.setattr("shutil.disk_usage", lambda _path: Mock(total=0, free=10**6))
    with contextlib.closing(ImageStorage(tmp_path)) as storage:
        cache = deltas.DeltaCache(
            storage, tmp_path / "deltas", quota=quota_of(storage, shop="1Gi", small="132Ki")
        )
        async with running(cache.run()):
            yield cache


async def test_delta_is_created_and_served_only_for_the_namespace_of_its_layers(cache):
    (delta,) = (await cache.list_deltas("shop", "", bases=[])).deltas
    assert not (await cache.list_deltas("other", "", bases=[])).deltas
    assert cache.find("shop", delta.layer, digest=delta.digest)
    assert not cache.find("other", delta.layer, digest=delta.digest)
    assert not cache.find("shop", "another layer", digest=delta.digest)


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("edgekube.server.images.deltas.MAX_LAYER_BYTES", 1500, "too large"),
        ("shutil.disk_usage", lambda _path: Mock(total=0, free=999), "cannot create"),
    ],
)
async def test_layer_is_not_expanded_beyond_its_limit_or_the_free_space(
    cache, monkeypatch, name, value, reason
):
    monkeypatch.setattr(name, value)
    assert reason in (await cache.list_deltas("shop", "", bases=[])).reasons[0]


async def test_temporary_files_count_against_the_limit_of_the_namespace(cache, tmp_path, caplog):
    (blob,) = tmp_path.glob("**/blobs/**/data")
    store_layer(tmp_path, "small", blob.read_bytes())
    assert not (await cache.list_deltas("small", "", bases=[])).deltas
    assert "namespace small would exceed their limit" in caplog.text
    assert (await cache.list_deltas("shop", "", bases=[])).deltas


@pytest.mark.parametrize(("shared_files", "attempts"), [(0, 0), (30, 1), (100, 1)])
async def test_xdelta3_runs_only_for_layers_with_common_content(cache, tmp_path, shared_files, attempts):
    def layer(seeds):
        blob = gzip.compress(tar({f"file{seed}": data_of(1, size=600, seed=seed) for seed in seeds}))
        digest, _, _ = store_layer(tmp_path, "shop", blob)
        return deltas.Layer(digest=digest, size=len(blob), diff_id=digest)

    pair = deltas.LayerPair(layer(range(shared_files, shared_files + 100)), layer(range(100, 200)))
    cache._find_pairs.return_value = [pair]
    found = await cache.list_deltas("shop", "", bases=[])
    assert deltas.create_delta.await_count == attempts
    assert attempts or "changed too much" in found.reasons[0]
