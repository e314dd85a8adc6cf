"""Test the deltas that a real server creates with xdelta3."""

import asyncio
import json
import subprocess
from dataclasses import replace

import pytest

from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.host.runtime.podman.images.deltas import MAX_WAIT_SECONDS
from edgekube.host.runtime.registry.client import RegistryClient
from edgekube.host.runtime.registry.configuration import RegistryEndpoint
from edgekube.server.images import deltas
from edgekube.server.images.deltas import Layer, LayerPair, advance_queue, plan, plan_queue
from tests.support.layered_images import data_of, digest, layout_of, tar
from tests.support.pushed_images import registry_path
from tests.support.waiting import until

MB = 10**6


def layer(name, instruction, size):
    return Layer(digest=name, diff_id=name, instruction=instruction, size=size)


def test_base_is_the_changed_layer_with_the_same_instruction_and_the_closest_size():
    shared = layer("debian", "RUN", 30 * MB)
    needed = [shared, layer("pip", "RUN", 30 * MB), layer("code", "COPY", MB), layer("tiny", "COPY", 100)]
    present = [
        layer("other app", "RUN", 90 * MB),
        layer("model", "ADD", 30 * MB),
        layer("code 2", "COPY", MB),
        shared,
        layer("old pip", "RUN", 25 * MB),
        layer("code 1", "COPY", MB),
    ]
    pairs = {pair.layer.digest: pair.base.digest for pair in plan(needed, present)}
    assert pairs == {"pip": "old pip", "code": "code 2"}
    assert plan(needed, [shared]) == []


def test_namespace_with_many_deltas_delays_another_namespace_by_only_one():
    pairs = [LayerPair(layer(str(number), "RUN", MB), layer("base", "RUN", MB)) for number in range(300)]
    queue = plan_queue([], [("hostile", pair) for pair in pairs])
    queue = advance_queue(plan_queue(queue, [("shop", pairs[0])] * 2))
    assert queue == [("shop", pairs[0]), *(("hostile", pair) for pair in pairs[1:16])]


def layers(version):
    """Return a layer that changes slightly with each version, and one that changes completely."""
    return {
        f"COPY dir:{digest(bytes(version))[7:]}": tar({"data": data_of(version, size=200_000)}),
        f"RUN install {version}": tar({"noise": data_of(1, size=200_000, seed=version)}),
    }


async def complete_list(server, target, base, *, image="app:2", user=""):
    """Repeat the request until the server has finished its work, as a node does."""
    path = registry_path("default", image, f"deltas/{target.manifests[0].digest}")
    query = {"from": f"{digest(b'unknown')},{base.manifests[-1].digest}"}
    async with asyncio.timeout(MAX_WAIT_SECONDS):
        while True:
            found = json.loads(await server.call(lambda client: client.request("GET", path, query), user))
            if found["isComplete"]:
                return found


async def list_deltas(server, target, base, **options):
    return (await complete_list(server, target, base, **options))["deltas"]


@pytest.mark.extended
async def test_delta_that_timed_out_is_created_for_a_later_request(server, tmp_path, monkeypatch):
    old, new = (layout_of(tmp_path, "app", layers(version)) for version in (1, 2))
    await server.push(old, "app:1")
    await server.push(new, "app:2")
    monkeypatch.setattr(deltas, "RESPONSE_SECONDS", 0.001)
    with monkeypatch.context() as busy:
        busy.setattr(deltas, "TIME_LIMIT_SECONDS", 0)
        found = await complete_list(server, new, old)
    assert (found["deltas"], found["isPostponed"]) == ([], True)

    # Let eleven minutes pass for the cache only.
    results = server.plane.images._deltas._results
    results.update({key: replace(each, expires_at=each.expires_at - 660) for key, each in results.items()})
    found = await complete_list(server, new, old)
    assert (len(found["deltas"]), found["isPostponed"]) == (1, False)


async def test_server_offers_only_useful_deltas_and_deletes_them_later(server, tmp_path, monkeypatch):
    old, new, slow = (layout_of(tmp_path, "app", layers(version)) for version in (1, 2, 3))
    for version, layout in enumerate((old, new, slow), start=1):
        await server.push(layout, f"app:{version}")
    [delta], again = await asyncio.gather(list_deltas(server, new, old), list_deltas(server, new, old))
    assert again == [delta]
    base, target = (next(iter(layers(version).values())) for version in (1, 2))
    assert (delta["base"], delta["layerBytes"]) == (digest(base), len(target))

    path = f"deltas/{delta['layer']}/{delta['digest']}"
    data = await server.read(path, "app:2")
    assert (digest(data), len(data)) == (delta["digest"], delta["size"])
    assert len(data) < 1000
    (tmp_path / "base").write_bytes(base)
    assert subprocess.check_output(["xdelta3", "-dc", "-s", tmp_path / "base"], input=data) == target

    url = server.url + registry_path("default", "app:2", "").removesuffix("/registry/")
    client = RegistryClient(RegistryEndpoint("server", "registry", url=url, insecure=True), None)
    headers = {"Authorization": f"Bearer {server.plane.secret.admin_token}", "Range": "bytes=10-"}
    async with client.request(path, headers) as response:
        assert (response.status, await response.read(MB)) == (206, data[10:])

    folder = server.plane.paths.images / "deltas"
    assert len(list(folder.iterdir())) == 1
    monkeypatch.setattr(deltas, "TIME_LIMIT_SECONDS", 0)
    monkeypatch.setattr(deltas, "MAX_CACHE_BYTES", 0)
    assert await list_deltas(server, slow, new, image="app:3") == []
    await until(lambda: not any(folder.iterdir()))
    with pytest.raises(ServiceUnavailable, match="the delta has expired"):
        await server.read(path, "app:2")


@pytest.mark.attack("stolen board", "downloads another node's pushed image as a delta")
async def test_node_gets_deltas_only_for_its_own_image_and_from_its_own_namespace(server, tmp_path):
    old, own, other, foreign = (layout_of(tmp_path, "app", layers(version)) for version in (1, 2, 3, 4))
    for image, layout in {"app:1": old, "app:2": own, "other:1": other}.items():
        await server.push(layout, image)
    await server.create_namespace("shop")
    await server.push(foreign, namespace="shop")
    await server.bind_pod("node1", "app:2")
    [secret] = await list_deltas(server, other, old, image="other:1")

    [delta] = await list_deltas(server, own, old, user="node1")
    assert await server.read(f"deltas/{delta['layer']}/{delta['digest']}", "app:2", user="node1")
    assert await list_deltas(server, own, foreign, user="node1") == []
    with pytest.raises(Forbidden, match="is not a part of the newest push of app:2"):
        await list_deltas(server, other, old, user="node1")
    with pytest.raises(Forbidden, match="is not a part of the newest push of app:2"):
        await server.read(f"deltas/{secret['layer']}/{secret['digest']}", "app:2", user="node1")
    with pytest.raises(ServiceUnavailable, match="has not created the delta"):
        await server.read(f"deltas/{delta['layer']}/{secret['digest']}", "app:2", user="node1")
