"""Saves the objects of a namespace with protected volumes before they are deleted.

The newest snapshot can be hours older than the retained data, and may lack the password of its database. The
objects are therefore compressed into Secrets in kube-system, which the namespace's LocalVolumes own. The
garbage collector deletes them with the last of those volumes, and a restore deletes them when it has ended.
They have no size limit of their own, because that of the namespace has already bounded them.

The accounts of all users are saved too, so that a restore can recognize a later user with the same name.
"""

import asyncio
import base64
import dataclasses
import zlib
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from edgekube.api.edge import users
from edgekube.api.edge.local_volumes import outlives_claim
from edgekube.api.edge.pushed_images import (
    REPOSITORY_ANNOTATION,
    PushedImage,
    kept_digests,
    namespace_repository,
)
from edgekube.api.errors import MethodNotAllowed, NotFound, StatusError
from edgekube.api.kinds.core_v1 import SECRETS, SERVICE_ACCOUNTS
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
SIZE_ENTRY = "size"
"""The entry with the size of all parts after decompression, as a big-endian integer."""
PART_BYTES = 512 << 10
PAGE_SIZE = 20


def untyped(resource: AnyResource) -> Resource[Any]:
    """Return a resource whose objects a client reads and writes as dictionaries."""
    return dataclasses.replace(resource, type=dict)


async def save_namespace(client: Client, namespace: core_v1.Namespace, *, scheme: Scheme) -> None:
    """Save a namespace and its objects, unless that was done before or it has no protected volume.

    Raises:
        StatusError: The objects cannot be read or stored.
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
    if not owners or any(
        each.labels.get(UID_LABEL) == meta.uid for each in await list_saved(client, meta.name)
    ):
        return
    data, size, images = await _compress(client, namespace, scheme=scheme)
    kept = {
        IMAGES_ANNOTATION: " ".join(sorted(images)),
        REPOSITORY_ANNOTATION: namespace_repository(namespace),
    }
    await delete_saved(client, meta.uid)
    for number, start in enumerate(range(0, len(data), PART_BYTES)):
        is_last = start + PART_BYTES >= len(data)
        part = meta_v1.ObjectMeta(
            namespace=HOME,
            name=f"deleted-namespace-{meta.uid}-{number:05}",
            labels={UID_LABEL: meta.uid} | ({NAME_LABEL: meta.name} if is_last else {}),
            annotations=kept if is_last else {},
            owner_references=owners,
        )
        entries = {ENTRY: data[start : start + PART_BYTES], SIZE_ENTRY: size.to_bytes(8)}
        content = {name: base64.b64encode(value).decode() for name, value in entries.items()}
        try:
            await client.create(SECRETS, core_v1.Secret(metadata=part, data=content))
        except StatusError:
            await delete_saved(client, meta.uid)  # The parts may have filled the disk.
            raise


async def _compress(
    client: Client, namespace: core_v1.Namespace, *, scheme: Scheme
) -> tuple[bytes, int, set[str]]:
    """Return a compressed JSON array of the objects, its original size, and the digests of pushed images."""
    compressor = zlib.compressobj()
    text = b"[" + msgspec.json.encode(namespace)
    chunks = [compressor.compress(text)]
    size = len(text)
    images: set[str] = set()
    async for objects in _read_pages(client, namespace.metadata.name, scheme=scheme):
        text = b"".join(b"," + msgspec.json.encode(each) for each in objects)
        chunks.append(await asyncio.to_thread(compressor.compress, text))
        size += len(text)
        images |= _image_digests(objects)
    return b"".join((*chunks, compressor.compress(b"]"), compressor.flush())), size + 1, images


async def _read_pages(client: Client, namespace: str, *, scheme: Scheme) -> AsyncIterator[list[JsonObject]]:
    seen: set[str] = set()
    for resource in scheme:
        is_stored = resource.durability is Durability.DURABLE and {"list", "create"} <= set(resource.verbs)
        token = ""
        with suppress(NotFound, MethodNotAllowed):
            while resource.namespaced and is_stored:
                page = await client.list(
                    untyped(resource), namespace=namespace, limit=PAGE_SIZE, continue_=token
                )
                kind = {"apiVersion": resource.api_version, "kind": resource.kind}
                # A kind with several versions lists each object several times.
                if new := [item | kind for item in page.items if item["metadata"]["uid"] not in seen]:
                    seen.update(item["metadata"]["uid"] for item in new)
                    yield new
                if not (token := page.continue_):
                    break
    if accounts := (await client.list(untyped(SERVICE_ACCOUNTS), namespace=users.NAMESPACE)).items:
        yield [each | {"apiVersion": "v1", "kind": SERVICE_ACCOUNTS.kind} for each in accounts]


def _image_digests(objects: Iterable[JsonObject]) -> set[str]:
    kind = (PUSHED_IMAGES.api_version, PUSHED_IMAGES.kind)
    images = (each for each in objects if (each["apiVersion"], each["kind"]) == kind)
    return {digest for each in images for digest in kept_digests(msgspec.convert(each, PushedImage))}


async def _parts(client: Client, uid: str) -> Sequence[core_v1.Secret]:
    return (await client.list(SECRETS, namespace=HOME, labels=f"{UID_LABEL}={uid}")).items


async def list_saved(client: Client, namespace: str) -> list[meta_v1.ObjectMeta]:
    """Return the metadata of the last part of each saved namespace with this name, newest first."""
    found = await client.list(SECRETS, namespace=HOME, labels=f"{NAME_LABEL}={namespace}")
    return sorted((each.metadata for each in found.items), key=lambda each: -int(each.resource_version))


async def load_saved(client: Client, uid: str) -> list[JsonObject]:
    """Return the namespace with this UID, its objects and the users' accounts.

    Raises:
        MalformedData: A part is missing.
    """
    return decode_json(await asyncio.to_thread(_expand, await _parts(client, uid)), list[JsonObject])


def _expand(parts: Sequence[core_v1.Secret]) -> bytes:
    size = int.from_bytes(base64.b64decode(parts[0].data.get(SIZE_ENTRY, ""))) if parts else 0
    return inflate(b"".join(base64.b64decode(each.data.get(ENTRY, "")) for each in parts), size + 1)


async def delete_saved(client: Client, uid: str) -> None:
    """Delete the saved objects of the namespace with this UID."""
    for part in reversed(await _parts(client, uid)):
        with suppress(NotFound):
            await client.delete(SECRETS, key_of(part))
