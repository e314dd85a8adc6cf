"""Saves the objects of a namespace with protected volumes before they are deleted.

The newest snapshot can be hours older than the retained data, and may lack the password of its database. The
objects are therefore compressed into Secrets in kube-system, which the namespace's LocalVolumes own. The
garbage collector deletes them with the last of those volumes, and a restore deletes them when it has ended.
"""

import asyncio
import base64
import dataclasses
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from edgekube.api.edge.local_volumes import outlives_claim
from edgekube.api.edge.pushed_images import PushedImage, kept_digests
from edgekube.api.errors import MethodNotAllowed, NotFound, RequestEntityTooLarge
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, PUSHED_IMAGES
from edgekube.api.resource import AnyResource, Durability, Resource, key_of
from edgekube.api.scheme import Scheme
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.typed import Client
from edgekube.lib.formats.decoding import decode_json, inflate
from edgekube.lib.json_types import JsonObject

HOME = "kube-system"
NAME_LABEL = "edgekube.io/deleted-namespace"
"""The label with the namespace's name. Only the last part has it, so it marks a complete copy."""
UID_LABEL = "edgekube.io/deleted-namespace-uid"
IMAGES_ANNOTATION = "edgekube.io/saved-images"
"""The annotation of the last part that lists the pushed images whose layers the servers must keep."""
ENTRY = "objects"
PART_BYTES = 512 << 10
MAX_PARTS = 16
MAX_EXPANDED_BYTES = 32 << 20
PAGE_SIZE = 50


def untyped(resource: AnyResource) -> Resource[Any]:
    """Return a resource whose objects a client reads and writes as dictionaries."""
    return dataclasses.replace(resource, type=dict)


async def save_namespace(client: Client, namespace: core_v1.Namespace, *, scheme: Scheme) -> None:
    """Save a namespace and its objects, unless that was done before or it has no protected volume.

    Raises:
        StatusError: The objects are too large, or they cannot be read or stored.
    """
    meta = namespace.metadata
    owners = tuple(
        meta_v1.OwnerReference(
            api_version=each.api_version, kind=each.kind, name=each.metadata.name, uid=each.metadata.uid
        )
        for each in (await client.list(LOCAL_VOLUMES)).items
        if each.spec.claim_namespace == meta.name
        and outlives_claim(each.spec)
        and not (each.spec.retention and each.spec.retention.since < meta.deletion_timestamp)
    )
    if not owners or any(NAME_LABEL in each.metadata.labels for each in await _parts(client, meta.uid)):
        return
    objects = [msgspec.to_builtins(namespace), *await _read_objects(client, meta.name, scheme=scheme)]
    data = await asyncio.to_thread(zlib.compress, msgspec.json.encode(objects))
    if len(data) > MAX_PARTS * PART_BYTES:
        raise RequestEntityTooLarge(f"the compressed objects exceed {MAX_PARTS * PART_BYTES} bytes")
    await delete_saved(client, meta.uid)
    for number, start in enumerate(range(0, len(data), PART_BYTES)):
        is_last = start + PART_BYTES >= len(data)
        part = meta_v1.ObjectMeta(
            namespace=HOME,
            name=f"deleted-namespace-{meta.uid}-{number:02}",
            labels={UID_LABEL: meta.uid} | ({NAME_LABEL: meta.name} if is_last else {}),
            annotations={IMAGES_ANNOTATION: " ".join(_image_digests(objects))} if is_last else {},
            owner_references=owners,
        )
        content = base64.b64encode(data[start : start + PART_BYTES]).decode()
        await client.create(SECRETS, core_v1.Secret(metadata=part, data={ENTRY: content}))


async def _read_objects(client: Client, namespace: str, *, scheme: Scheme) -> list[JsonObject]:
    objects: dict[str, JsonObject] = {}
    size = 0
    for resource in scheme:
        is_stored = resource.durability is Durability.DURABLE and {"list", "create"} <= set(resource.verbs)
        token = ""
        with suppress(NotFound, MethodNotAllowed):
            while resource.namespaced and is_stored:
                page = await client.list(
                    untyped(resource), namespace=namespace, limit=PAGE_SIZE, continue_=token
                )
                size += len(msgspec.json.encode(page.items))
                if size > MAX_EXPANDED_BYTES:
                    raise RequestEntityTooLarge(f"the objects exceed {MAX_EXPANDED_BYTES} bytes")
                kind = {"apiVersion": resource.api_version, "kind": resource.kind}
                for item in page.items:
                    # A kind with several versions lists each object several times.
                    objects.setdefault(item["metadata"]["uid"], item | kind)
                if not (token := page.continue_):
                    break
    return list(objects.values())


def _image_digests(objects: Iterable[JsonObject]) -> list[str]:
    kind = (PUSHED_IMAGES.api_version, PUSHED_IMAGES.kind)
    images = (each for each in objects if (each["apiVersion"], each["kind"]) == kind)
    return sorted({digest for each in images for digest in kept_digests(msgspec.convert(each, PushedImage))})


async def _parts(client: Client, uid: str) -> Sequence[core_v1.Secret]:
    return (await client.list(SECRETS, namespace=HOME, labels=f"{UID_LABEL}={uid}")).items


async def list_saved(client: Client, namespace: str) -> list[meta_v1.ObjectMeta]:
    """Return the metadata of the last part of each saved namespace with this name, newest first."""
    found = await client.list(SECRETS, namespace=HOME, labels=f"{NAME_LABEL}={namespace}")
    return sorted((each.metadata for each in found.items), key=lambda each: -int(each.resource_version))


async def load_saved(client: Client, uid: str) -> list[JsonObject]:
    """Return the namespace with this UID and its objects. Raise MalformedData if a part is missing."""
    data = b"".join(base64.b64decode(each.data.get(ENTRY, "")) for each in await _parts(client, uid))
    return decode_json(inflate(data, 2 * MAX_EXPANDED_BYTES), list[JsonObject])


async def delete_saved(client: Client, uid: str) -> None:
    """Delete the saved objects of the namespace with this UID."""
    for part in reversed(await _parts(client, uid)):
        with suppress(NotFound):
            await client.delete(SECRETS, key_of(part))
