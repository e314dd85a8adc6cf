"""Downloads the signatures of an image, so that podman can verify them without contacting any registry.

A signature is attached to the image in its registry, or is kept in a *lookaside storage*, which is a web
server or a directory. See containers-registries.d(5).
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from urllib.parse import unquote, urlsplit

import msgspec

from edgekube.host.runtime.base import ImagePullError, RegistryCredentials
from edgekube.host.runtime.registry.client import RegistryClient, RegistryRefusal
from edgekube.host.runtime.registry.configuration import RegistryEndpoint
from edgekube.host.runtime.registry.pull_through import PullThroughRegistry
from edgekube.host.runtime.registry.signature_policy import scopes_of
from edgekube.lib.formats import yaml
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.oci.manifests import Digest
from edgekube.lib.oci.reference import ImageReference

DEFAULT_LOOKASIDE = "file:///var/lib/containers/sigstore"
MAX_SIGNATURES = 127
"""The most that podman reads from a lookaside storage."""
MAX_SIGNATURE_BYTES = 4 << 20
"""The limit for all signatures of an image together."""
SIGSTORE_PREFIX = b"\0sigstore-json\n"
"""Marks a sigstore signature in a lookaside storage. See internal/signature in containers/image."""

Connect = Callable[[RegistryEndpoint, RegistryCredentials | None], RegistryClient]


class _Section(msgspec.Struct, frozen=True, rename="kebab"):
    lookaside: str | None = None
    sigstore: str | None = None
    """The older name of `lookaside`."""
    use_sigstore_attachments: bool | None = None


class _File(msgspec.Struct, frozen=True, rename="kebab"):
    default_docker: _Section | None = None
    docker: dict[str, _Section | None] | None = None


class _Attachment(msgspec.Struct, frozen=True, rename="camel"):
    media_type: str
    digest: Digest
    annotations: dict[str, str] = {}


class _Attachments(msgspec.Struct, frozen=True):
    layers: tuple[_Attachment, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SignatureSources:
    """The places that can have the signatures of an image."""

    lookaside: str
    has_attachments: bool


def read_signature_sources(folder: Path, reference: ImageReference) -> SignatureSources:
    """Read the most specific settings for an image from a registries.d folder, or raise ImagePullError."""
    sections: dict[str, _Section | None] = {}
    for path in sorted(folder.glob("*.yaml")):
        try:
            file = msgspec.convert(yaml.load(path.read_text()) or {}, _File)
        except (OSError, ValueError, yaml.YamlError) as error:
            # Omit the parser's message. It may quote a password, and this error appears in Events.
            raise ImagePullError(f"{path} is unreadable or invalid") from error
        sections |= {"": file.default_docker or sections.get(""), **(file.docker or {})}
    found = [section for scope in scopes_of(reference) if (section := sections.get(scope))]
    urls = (url for each in found if (url := each.lookaside or each.sigstore))
    flags = (each.use_sigstore_attachments for each in found if each.use_sigstore_attachments is not None)
    return SignatureSources(lookaside=next(urls, DEFAULT_LOOKASIDE), has_attachments=next(flags, False))


async def download_signatures(
    sources: SignatureSources, relay: PullThroughRegistry, *, path: str, digest: str, connect: Connect
) -> list[bytes]:
    """Return the unverified signatures of a manifest, in the format of a lookaside storage.

    Args:
        path: The image's repository without the registry.
        digest: The manifest's digest.
        connect: Creates the client for a web server.

    Raises:
        RegistryConnectionError: A server is unreachable or busy.
        RegistryRefusal: A server has refused a request.
        MalformedData: The signatures are malformed, too large or too many.
    """
    readers = [_read_lookaside(sources.lookaside, f"{path}@{digest.replace(':', '=')}", connect=connect)]
    if sources.has_attachments:
        readers.append(_read_attachments(relay, digest))
    signatures = []
    for reader in readers:
        async with aclosing(reader):
            async for signature in reader:
                signatures.append(signature)
                if len(signatures) > MAX_SIGNATURES or sum(map(len, signatures)) > MAX_SIGNATURE_BYTES:
                    raise MalformedData("the signatures are too many or too large")
    return signatures


async def _read_lookaside(url: str, folder: str, *, connect: Connect) -> AsyncGenerator[bytes]:
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ImagePullError("the lookaside URL in the node's registries.d is malformed") from error
    if parts.scheme == "file":
        for number in count(1):
            try:
                file = Path(f"{unquote(parts.path)}/{folder}/signature-{number}")
                yield await asyncio.to_thread(file.read_bytes)
            except FileNotFoundError:
                return
    host = parts.netloc.rpartition("@")[2]
    root = f"{parts.scheme}://{host}{parts.path.rstrip('/')}"
    login = RegistryCredentials(unquote(parts.username or ""), unquote(parts.password or ""))
    endpoint = RegistryEndpoint(host, folder, url=root, is_listed=True)
    client = connect(endpoint, login if login.username else None)
    for number in count(1):
        try:
            async with client.request(f"signature-{number}", {}) as response:
                # As in podman, a web page also means that there is no further signature.
                if response.headers.get("content-type", "").startswith("text/html"):
                    return
                signature = await response.read(MAX_SIGNATURE_BYTES)
        except RegistryRefusal as error:
            if error.status != 404:
                raise
            return
        yield signature


async def _read_attachments(relay: PullThroughRegistry, digest: str) -> AsyncGenerator[bytes]:
    """See https://github.com/sigstore/cosign/blob/main/specs/SIGNATURE_SPEC.md."""
    try:
        manifest = await relay.fetch(f"manifests/{digest.replace(':', '-')}.sig")
    except RegistryRefusal as error:
        if error.problem_reason != "ImageNotFound":
            raise
        return
    for layer in decode_json(manifest, _Attachments).layers:
        payload = await relay.blobs.read_whole(layer.digest, limit=MAX_SIGNATURE_BYTES, name="a signature")
        fields = {"mimeType": layer.media_type, "payload": payload, "annotations": layer.annotations}
        yield SIGSTORE_PREFIX + msgspec.json.encode(fields)
