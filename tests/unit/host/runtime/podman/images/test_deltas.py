"""Tests when an update of a pushed image trusts a delta."""

import asyncio
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from edgekube.host.runtime.podman.images import deltas
from edgekube.host.runtime.registry.deltas import Delta, DeltaList
from edgekube.host.runtime.registry.resolution import ResolvedImage
from edgekube.lib.oci.manifests import Descriptor

DIGEST = "sha256:" + "0" * 64
DELTA = Delta(layer=DIGEST, layer_bytes=100, base=DIGEST, digest=DIGEST, size=1)


@pytest.fixture
def prepare(tmp_path, monkeypatch):
    """Return a function that prepares the pull of one changed layer. xdelta3 and podman are simulated."""
    part = Descriptor("gzip", DIGEST, 50)
    local = Mock(digest=DIGEST, layers=[Mock(diff_id=DIGEST, size=100)])
    monkeypatch.setattr(deltas, "read_local_images", lambda *_: [local])
    monkeypatch.setattr(deltas, "apply_delta", AsyncMock())
    monkeypatch.setattr(deltas, "export_layer", Mock())
    monkeypatch.setattr(deltas, "require_program", Mock())

    async def read(_digest):
        yield b"delta"

    async def prepare(offer, *, is_intact=True, free=300, is_metered=False):
        monkeypatch.setattr("shutil.disk_usage", lambda _path: Mock(free=free))
        blobs = Mock(has=AsyncMock(side_effect=[False, is_intact]), read=read, path=tmp_path.joinpath)
        reasons = []
        manifest = await deltas.prepare_layers(
            Mock(fetch=AsyncMock(return_value=msgspec.json.encode(offer)), blobs=blobs),
            Mock(),
            image=ResolvedImage(
                digest=DIGEST, manifest=b"", configuration=b"", layers=(part,), diff_ids=["changed"]
            ),
            paths=Mock(),
            is_metered=is_metered,
            on_fallback=reasons.append,
        )
        return "rebuilt" if manifest else f"full pull: {reasons}"

    return prepare


@pytest.mark.parametrize(
    ("fault", "outcome"),
    [({}, "rebuilt"), ({"is_intact": False}, "does not match the digest"), ({"free": 299}, "disk space")],
)
async def test_rebuilt_layer_is_used_only_if_it_fits_and_has_the_right_digest(prepare, fault, outcome):
    assert outcome in await prepare(DeltaList(deltas=(DELTA,)), **fault)


@pytest.mark.parametrize("wait_seconds", [0, 600])
async def test_metered_node_does_not_pull_in_full_because_the_server_is_busy(
    prepare, monkeypatch, wait_seconds
):
    monkeypatch.setattr(deltas, "MAX_WAIT_SECONDS", wait_seconds)
    assert "full pull" in await prepare(DeltaList(is_postponed=True))
    with pytest.raises(deltas.RegistryConnectionError, match="the deltas"):
        await prepare(DeltaList(is_postponed=True), is_metered=True)


@pytest.mark.looptime
async def test_only_a_metered_node_waits_long_for_the_delta_of_a_small_layer(prepare):
    simulated_time = asyncio.get_running_loop().time
    started_at = simulated_time()
    assert "still creating" in await prepare(DeltaList(is_complete=False))
    assert 60 <= simulated_time() - started_at < 70
    with pytest.raises(deltas.RegistryConnectionError, match="still creating"):
        await prepare(DeltaList(is_complete=False), is_metered=True)
    assert simulated_time() - started_at >= 660
