"""Tests which users and nodes may push and download images, with a real server and docker-registry."""

import asyncio
import json
from functools import partial
from urllib.parse import parse_qsl, urlsplit

import msgspec
import pytest
import yaml

from edgekube.api.edge.backups import BackupList, RecoveryRequest
from edgekube.api.edge.image_pins import IMAGES_ANNOTATION, ImagePin, PodImages
from edgekube.api.edge.local_volumes import LocalVolume, LocalVolumeSpec, VolumePlacement
from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION, PodUpdate, encode
from edgekube.api.edge.pushed_images import local_reference
from edgekube.api.errors import BadRequest, Forbidden, NotFound, StatusError
from edgekube.api.kinds.core_v1 import NAMESPACES, PODS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, PUSHED_IMAGES
from edgekube.api.kinds.rbac_v1 import ROLE_BINDINGS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import meta_v1, rbac_v1
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import User
from edgekube.client.rest import RestClient
from edgekube.server.backups.recovery.objects import as_new
from edgekube.server.backups.recovery.service import Recoverer
from edgekube.server.backups.recovery.sources import Sources
from edgekube.server.controllers.saved_namespaces import delete_saved, save_namespace
from tests.support.paths import REPO_ROOT
from tests.support.pushed_images import layer_of, registry_path, small_layout
from tests.support.waiting import until

RBAC = "rbac.authorization.k8s.io"


async def grant(server, user, role):
    """Give a user a default role in the namespace default, and wait until it is effective."""
    binding = rbac_v1.RoleBinding(
        metadata=meta_v1.ObjectMeta(namespace="default", name=user),
        role_ref=rbac_v1.RoleRef(api_group=RBAC, kind="ClusterRole", name=role),
        subjects=(rbac_v1.Subject(api_group=RBAC, kind="User", name=user),),
    )
    await server.plane.manager.create(ROLE_BINDINGS, binding)
    access = AccessRequest(verb="list", plural="pods", namespace="default")
    await until(lambda: server.plane.api.services.authorization.allows(User(user, ()), access))


@pytest.mark.attack("user", "pushes or downloads an image without the permission")
async def test_only_editors_of_a_namespace_can_push_and_download_its_images(server, tmp_path):
    await grant(server, "viewer", "view")
    await grant(server, "editor", "edit")
    await server.create_namespace("shop")
    own, foreign = (small_layout(tmp_path, seed=seed) for seed in (1, 2))
    await server.push(foreign, namespace="shop")
    await server.push(own, user="editor")
    own_layer = f"blobs/{layer_of(own).digest}"
    assert await server.read(own_layer, user="editor") == layer_of(own).path.read_bytes()

    def send(method, path, user, **options):
        return server.call(
            lambda client: client.request(method, registry_path("default", "app:1", path), **options), user
        )

    with pytest.raises(Forbidden, match='cannot patch resource "pushedimages"'):
        await server.push(foreign, user="viewer")
    with pytest.raises(Forbidden, match='cannot create resource "pushedimages/registry"'):
        await send("POST", "blobs/uploads/", "viewer")
    with pytest.raises(Forbidden, match='cannot get resource "pushedimages/registry"'):
        await server.read(own_layer, user="viewer")
    with pytest.raises(Forbidden, match='in the namespace "shop"'):
        await server.read(f"blobs/{layer_of(foreign).digest}", namespace="shop", user="editor")

    # Knowing a digest is not enough to get a blob of another namespace.
    stolen = layer_of(foreign).digest
    await send("POST", "blobs/uploads/", "editor", query={"mount": stolen, "from": "shop"})
    manifest = foreign.manifests[0]
    with pytest.raises(BadRequest, match="MANIFEST_BLOB_UNKNOWN"):
        await send(
            "PUT",
            f"manifests/{manifest.digest}",
            "editor",
            body=manifest.data,
            content_type=manifest.media_type,
        )
    with pytest.raises(NotFound, match="has no blob"):
        await server.read(f"blobs/{stolen}", user="editor")
    for path in (f"../shop/blobs/{stolen}", "manifests/latest", "tags/list"):
        with pytest.raises(NotFound, match="does not serve"):
            await server.read(path, user="editor")
    with pytest.raises(BadRequest, match="the manifest is invalid"):
        await send(
            "PUT", f"manifests/{manifest.digest}", "editor", body=b"[]", content_type=manifest.media_type
        )


@pytest.mark.extended
async def test_documented_admission_policy_forbids_pushes(server, tmp_path):
    layout = small_layout(tmp_path)
    await server.push(layout)
    section = (REPO_ROOT / "docs/reference/images.md").read_text().partition("### Forbidding pushes")[2]
    manifests = yaml.safe_load_all(section.split("```")[1].removeprefix("yaml"))
    for plural, manifest in zip(("policies", "policybindings"), manifests, strict=True):
        path = f"/apis/{manifest['apiVersion']}/validatingadmission{plural}"
        body = json.dumps(manifest).encode()
        await server.call(partial(RestClient.request, method="POST", path=path, body=body))

    async def push_until_the_policy_applies(image):
        for _ in range(100):
            await server.push(layout, image)
            await asyncio.sleep(0.1)

    for image in ("app:1", "registry.example.com/app:1"):
        with pytest.raises(StatusError, match="Images must come from a registry"):
            await push_until_the_policy_applies(image)


@pytest.mark.attack("stolen board", "downloads the pushed image of another node")
async def test_node_can_download_only_the_images_of_its_own_pods(server, tmp_path):
    layouts = {image: small_layout(tmp_path, image, seed=image) for image in ("app:1", "app:2", "other:1")}
    for image, layout in layouts.items():
        await server.push(layout, image)
    layers = {image: f"blobs/{layer_of(layout).digest}" for image, layout in layouts.items()}
    update = encode(PodUpdate(id="1", images=("app:2",)))
    key = await server.bind_pod("node1", "library/app:1")
    await server.plane.manager.patch(PODS, key, {"metadata": {"annotations": {UPDATE_ANNOTATION: update}}})
    await server.bind_pod("node1", "other:1", annotations={"kubernetes.io/config.mirror": "x"})
    await server.bind_pod("node2", "other:1")

    for node, image in (("node1", "app:1"), ("node1", "app:2"), ("node2", "other:1")):
        assert (
            await server.read(layers[image], image, user=node) == layer_of(layouts[image]).path.read_bytes()
        )
    with pytest.raises(Forbidden, match='cannot get resource "pushedimages/registry"'):
        await server.read(layers["other:1"], "other:1", user="node1")
    with pytest.raises(Forbidden, match="is not a part of the newest push of app:1"):
        await server.read(layers["other:1"], "app:1", user="node1")
    path = registry_path("default", "app:1", "blobs/uploads/")
    with pytest.raises(Forbidden, match='cannot create resource "pushedimages/registry"'):
        await server.call(lambda client: client.request("POST", path), "node1")


async def test_node_can_download_an_earlier_push_only_if_it_is_pinned(server, tmp_path):
    layouts = [small_layout(tmp_path, seed=seed) for seed in range(5)]
    digest = (await server.push(layouts[0])).pushed.spec.digest
    images = PodImages(pins=(ImagePin(image="app:1", digest=digest, source="Push"),))
    await server.bind_pod("node1", "app:1", annotations={IMAGES_ANNOTATION: encode(images)})
    for layout in layouts[1:]:
        await server.push(layout)
    await until(lambda: layer_of(layouts[1]).digest not in server.blobs)
    layer = layer_of(layouts[0])
    assert await server.read(f"blobs/{layer.digest}", user="node1") == layer.path.read_bytes()
    with pytest.raises(Forbidden, match="or of a revision"):
        await server.read(f"blobs/{layer_of(layouts[3]).digest}", user="node1")


async def test_unfinished_upload_cannot_exceed_the_limit_of_its_namespace(server, tmp_path):
    limit = {"metadata": {"annotations": {"edgekube.io/max-pushed-bytes": "3Mi"}}}
    await server.plane.manager.patch(NAMESPACES, Key("", "default"), limit)
    await server.push(small_layout(tmp_path))

    def upload(client):
        url = urlsplit(client.location_of("POST", registry_path("default", "app:1", "blobs/uploads/")))
        headers = {"Content-Type": "application/octet-stream"}
        client.location_of("PATCH", url.path, parse_qsl(url.query), body=bytes(3 << 19), headers=headers)

    await server.call(upload)
    with pytest.raises(StatusError, match="limit of 3 MiB"):
        await server.call(upload)


@pytest.mark.attack("user", "downloads the pushed images of a deleted namespace")
async def test_only_a_restored_namespace_gets_the_images_of_a_deleted_one(server, tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.server.controllers.namespace_deletion.START_DELAY_SECONDS", 0)
    client = server.plane.manager
    namespaces = server.plane.informers.of(NAMESPACES)
    key = Key("", "shop")
    layout = small_layout(tmp_path)
    layer = layer_of(layout)
    await server.create_namespace("shop")
    pushed = (await server.push(layout, namespace="shop")).pushed

    async def delete_namespace():
        await client.delete(NAMESPACES, key)
        await until(lambda: not namespaces.get(key), seconds=30)

    # A saved namespace keeps its layers while it has retained data.
    volume = LocalVolume(
        metadata=meta_v1.ObjectMeta(name="pvc-1"),
        spec=LocalVolumeSpec(
            claim_namespace="shop",
            claim_name="db",
            is_protected=True,
            placements=(VolumePlacement(node="node1", path="/storage/pvc-1_shop_db", role="Primary"),),
        ),
    )
    await client.create(LOCAL_VOLUMES, volume)
    await save_namespace(client, await client.get(NAMESPACES, key), scheme=server.plane.api.scheme)
    await delete_namespace()

    await server.create_namespace("shop")
    forged = await client.create(PUSHED_IMAGES, as_new(msgspec.to_builtins(pushed)), namespace="shop")
    index = layout.manifests[-1]
    for path in (f"blobs/{layer.digest}", f"manifests/{index.digest}"):
        with pytest.raises(NotFound, match="the namespace shop has no blob"):
            await server.read(path, namespace="shop")
    path = registry_path("shop", "app:1", f"manifests/{index.digest}")
    with pytest.raises(BadRequest, match="MANIFEST_BLOB_UNKNOWN"):
        await server.call(
            lambda rest: rest.request("PUT", path, body=index.data, content_type=index.media_type)
        )
    assert local_reference(forged) != local_reference(pushed)
    new_uid = namespaces.get(key).metadata.uid
    await delete_namespace()
    # The volume has no retention time yet, so the new namespace was saved too.
    await delete_saved(client, new_uid)

    recoverer = Recoverer(client, Sources(client, None, snapshots=None), scheme=server.plane.api.scheme)
    dry_run = RecoveryRequest(namespace="shop", is_dry_run=True)
    planned = await recoverer.recover_namespace(dry_run, BackupList())
    await client.create(NAMESPACES, msgspec.convert(planned.namespace, NAMESPACES.type))
    assert not (await recoverer.recover_namespace(RecoveryRequest(namespace="shop"), BackupList())).failures
    assert await server.read(f"blobs/{layer.digest}", namespace="shop") == layer.path.read_bytes()
    assert local_reference(await client.get(PUSHED_IMAGES, key_of(pushed))) == local_reference(pushed)
