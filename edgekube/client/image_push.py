"""Uploads an image to a server with the OCI distribution API, and records it as a PushedImage.

See https://github.com/opencontainers/distribution-spec/blob/main/spec.md#push.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from urllib.parse import parse_qsl, urlsplit

import msgspec

from edgekube.api.edge.pushed_images import (
    MAX_PREVIOUS_DIGESTS,
    REGISTRY_SUBRESOURCE,
    PushedImage,
    PushedImageSpec,
    pushed_image_name,
    short_image_name,
)
from edgekube.api.errors import NotFound, StatusError
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import key_of
from edgekube.api.types import meta_v1
from edgekube.client.rest import RestClient
from edgekube.lib.clock import format_time
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.oci.image_layout import ImageLayout, LayoutBlob

CHUNK_BYTES = 2 << 20
"""The size of one upload request. The API server accepts bodies of up to 3 MiB."""
BINARY = "application/octet-stream"
MERGE_PATCH = "application/merge-patch+json"
POLL_SECONDS = 0.25


class TooFewCopies(EdgekubeError):
    """The image was pushed, but a majority of the servers does not store it yet."""


@dataclass(frozen=True, slots=True)
class PushResult:
    """The stored PushedImage, and the blobs that the server did not have before."""

    pushed: PushedImage
    uploaded: tuple[LayoutBlob, ...]
    has_moved_tag: bool
    """Whether the name pointed to another image before this push."""


def push_layout(
    client: RestClient,
    layout: ImageLayout,
    *,
    namespace: str,
    image: str,
    progress: Callable[[int, int], None] = lambda _sent, _total: None,
) -> PushResult:
    """Upload the parts of an image that the server lacks, and then point its name to it.

    Args:
        image: The name by which pods will refer to the image.
        progress: Receives the bytes that were uploaded so far, and the total to upload.

    Raises:
        StatusError: The server refused the push.
        Unreachable: The connection failed. The server keeps the finished layers for another attempt.
    """
    pushed = PushedImage(
        metadata=meta_v1.ObjectMeta(namespace=namespace, name=pushed_image_name(image)),
        spec=PushedImageSpec(
            image=short_image_name(image),
            digest=layout.manifests[-1].digest,
            platforms=layout.platforms,
            size_bytes=sum(blob.size for blob in layout.blobs),
            pushed_at=format_time(time.time()),
        ),
    )
    # The dry run finds a missing namespace or permission before a long upload.
    _record(client, pushed, query={"dryRun": "All"})
    registry = PUSHED_IMAGES.path(*key_of(pushed), REGISTRY_SUBRESOURCE)
    missing = tuple(blob for blob in layout.blobs if not _has_blob(client, f"{registry}/blobs/{blob.digest}"))
    total_bytes = sum(blob.size for blob in missing)
    sent_bytes = 0
    for blob in missing:
        for size in _upload(client, blob, registry=registry):
            sent_bytes += size
            progress(sent_bytes, total_bytes)
    for manifest in layout.manifests:
        path = f"{registry}/manifests/{manifest.digest}"
        client.request("PUT", path, body=manifest.data, content_type=manifest.media_type)
    stored, has_moved_tag = _record(client, pushed, query={})
    return PushResult(stored, missing, has_moved_tag=has_moved_tag)


def wait_for_copies(client: RestClient, pushed: PushedImage, *, deadline: float) -> PushedImage:
    """Wait until a majority of the servers stores a push, and return the current object.

    Args:
        pushed: The object as the push has stored it.
        deadline: The time on the monotonic clock at which to give up.

    Raises:
        TooFewCopies: The deadline has passed, or too many servers report errors.
    """
    generation = pushed.metadata.generation or 0
    while True:
        current = decode_json(client.request("GET", PUSHED_IMAGES.path(*key_of(pushed))), PushedImage)
        servers = len(current.status.copies)
        checked = [copy for copy in current.status.copies if copy.observed_generation >= generation]
        stored = sum(copy.digest == current.spec.digest for copy in checked)
        errors = [f"\n{copy.server}: {copy.error}" for copy in checked if copy.error]
        if 2 * stored > servers:
            return current
        if (errors and 2 * len(errors) >= servers) or time.monotonic() >= deadline:
            raise TooFewCopies(
                f"{pushed.spec.image} was pushed, but only {stored} of {servers or 1} servers store it. The "
                f"servers keep trying to copy it. Check them with: edgekube image list{''.join(errors)}"
            )
        time.sleep(POLL_SECONDS)


def _record(client: RestClient, pushed: PushedImage, *, query: dict[str, str]) -> tuple[PushedImage, bool]:
    """Create or update the PushedImage. Return it, and whether it had another digest before."""
    namespace, name = key_of(pushed)
    path = PUSHED_IMAGES.path(namespace, name)
    try:
        old = decode_json(client.request("GET", path), PushedImage).spec
    except NotFound:
        body = msgspec.json.encode(pushed)
        created = client.request("POST", PUSHED_IMAGES.path(namespace), query, body=body)
        return decode_json(created, PushedImage), False
    previous = [digest for digest in (old.digest, *old.previous_digests) if digest != pushed.spec.digest]
    spec = msgspec.to_builtins(pushed.spec) | {"previousDigests": previous[:MAX_PREVIOUS_DIGESTS]}
    body = msgspec.json.encode({"spec": spec})
    patched = client.request("PATCH", path, query, body=body, content_type=MERGE_PATCH)
    return decode_json(patched, PushedImage), old.digest != pushed.spec.digest


def _has_blob(client: RestClient, path: str) -> bool:
    try:
        client.request("HEAD", path)
    except StatusError:
        # The response to HEAD has no body. If the blob is not simply missing, the upload reports the cause.
        return False
    return True


def _upload(client: RestClient, blob: LayoutBlob, *, registry: str) -> Iterator[int]:
    """Upload a blob in chunks, and yield the size of each."""
    upload = urlsplit(client.location_of("POST", f"{registry}/blobs/uploads/"))
    try:
        with blob.path.open("rb") as file:
            for chunk in iter(partial(file.read, CHUNK_BYTES), b""):
                end = file.tell()
                headers = {"Content-Type": BINARY, "Content-Range": f"{end - len(chunk)}-{end - 1}"}
                query = parse_qsl(upload.query)
                upload = urlsplit(
                    client.location_of("PATCH", upload.path, query, body=chunk, headers=headers)
                )
                yield len(chunk)
        client.request("PUT", upload.path, [*parse_qsl(upload.query), ("digest", blob.digest)])
    except StatusError:
        # Free the space at once, because the cause may be a full disk.
        with suppress(EdgekubeError):
            client.request("DELETE", upload.path, parse_qsl(upload.query))
        raise
