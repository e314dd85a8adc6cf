"""Tests pushes to a real server, which stores them in Debian's docker-registry."""

import shutil

import pytest

from edgekube.api.errors import InsufficientStorage, NotFound, ServiceUnavailable
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key
from edgekube.client.control.informer import Informers
from edgekube.lib.problems import Problems
from edgekube.server.images import process, replication
from edgekube.server.images.service import ImageRegistry
from tests.support.pushed_images import layer_of, small_layout, store_layer
from tests.support.tasks import running
from tests.support.waiting import until


def digests_of(*layouts):
    return {part.digest for layout in layouts for part in (*layout.blobs, *layout.manifests)}


async def test_push_uploads_only_missing_layers_and_unneeded_layers_are_deleted(server, tmp_path):
    assert not server.plane.paths.images.exists()
    first = small_layout(tmp_path, size_bytes=5_000_000)
    assert (await server.push(first)).uploaded == first.blobs
    assert await server.read(f"blobs/{layer_of(first).digest}") == layer_of(first).path.read_bytes()
    assert await server.read(f"manifests/{first.manifests[-1].digest}") == first.manifests[-1].data

    same_layer = small_layout(tmp_path, size_bytes=5_000_000, command=["other"])
    (config,) = (await server.push(same_layer, "app:2")).uploaded
    assert config != layer_of(first)

    # The server keeps the two pushes before the newest one.
    later = [small_layout(tmp_path, seed=seed) for seed in (1, 2, 3)]
    for layout in later:
        await server.push(layout, "library/app:1")
    pushed = await server.pushed()
    assert pushed.spec.previous_digests == (later[1].manifests[-1].digest, later[0].manifests[-1].digest)
    await until(lambda: server.blobs.keys() == digests_of(same_layer, *later))
    await server.delete("app:1")
    await until(lambda: server.blobs.keys() == digests_of(same_layer))

    with pytest.raises(NotFound, match='namespaces "absent" not found'):
        await server.push(first, namespace="absent")


@pytest.mark.extended
async def test_damaged_layer_is_not_served_and_a_new_push_replaces_it(server, tmp_path, monkeypatch):
    monkeypatch.setattr(replication, "PROBLEM_AFTER_SECONDS", 0.0)
    layout = small_layout(tmp_path)
    layer = layer_of(layout)
    await server.push(layout)
    await server.bind_pod("node1", "app:1")
    server.blobs[layer.digest].write_bytes(bytes(layer.size))

    def problems():
        return [each.message for each in server.plane.problems.current if each.reason == "PushedImageMissing"]

    with pytest.raises(ServiceUnavailable, match="no intact copy"):
        await server.read(f"blobs/{layer.digest}", user="node1")
    assert "app:1 in the namespace default" in (await until(problems))[0]

    assert (await server.push(layout)).uploaded == (layer,)
    assert await server.read(f"blobs/{layer.digest}", user="node1") == layer.path.read_bytes()
    await until(lambda: not problems())


@pytest.mark.extended
async def test_push_names_the_remedy_for_a_missing_registry_and_a_full_disk(server, tmp_path, monkeypatch):
    layout = small_layout(tmp_path, size_bytes=3_000_000)
    with monkeypatch.context() as patch:
        patch.setattr(process, "PROGRAM", "absent-registry")
        with pytest.raises(ServiceUnavailable, match="sudo apt-get install -y absent-registry"):
            await server.push(layout)

    with monkeypatch.context() as patch:
        nearly_full = shutil.disk_usage(tmp_path)._replace(total=1000 * 10**6, free=61 * 10**6)
        patch.setattr(shutil, "disk_usage", lambda _path: nearly_full)
        with pytest.raises(InsufficientStorage, match="61 MB free, and 60 MB must stay free"):
            await server.push(layout)
    assert not list(server.plane.paths.images.glob("**/_uploads/*/data"))
    with pytest.raises(NotFound):
        await server.pushed()

    assert (await server.push(layout)).uploaded == (layer_of(layout),)


@pytest.mark.parametrize("cause", ["not synced", "quarantined"])
async def test_no_layer_is_deleted_while_the_list_of_pushed_images_is_incomplete(api_client, tmp_path, cause):
    _, blob, _ = store_layer(tmp_path / "data", "default", b"layer")
    informers = Informers(api_client)
    images = informers.of(PUSHED_IMAGES)
    if cause == "quarantined":
        images.quarantined = frozenset({Key("default", "app")})
        images.synced.set()
    registry = ImageRegistry(
        tmp_path,
        api_client,
        informers=informers,
        server="a",
        others=None,
        read_backup=None,
        problems=Problems(),
    )
    async with running(registry.run()):
        for _ in range(10):
            # The storage has one thread, so this call waits for any collection that has started.
            await registry._storage.run(lambda: None)
        assert blob.exists()
        async with running(informers.run()):
            await until(lambda: not blob.exists())
    registry.close()


@pytest.mark.extended
async def test_push_reports_whether_it_has_replaced_another_image(server, tmp_path):
    first, second = (small_layout(tmp_path, seed=seed) for seed in (1, 2))
    results = [await server.push(layout) for layout in (first, second, second)]
    assert [result.has_moved_tag for result in results] == [False, True, False]
