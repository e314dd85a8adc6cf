"""Finds the manifest and the configuration of an image for this node, and validates them."""

import hashlib
import json
import platform
import re
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from edgekube.host.runtime.base import NoMemoryForImage
from edgekube.host.runtime.registry.blobs import DIGEST, BlobCache
from edgekube.host.runtime.registry.client import RegistryRefusal
from edgekube.host.runtime.registry.pull_through import MAX_JSON_VALUES, PullThroughRegistry
from edgekube.lib.architecture import POINTER_BITS, userland_architecture
from edgekube.lib.formats.decoding import MalformedData, decode_json, has_more_values
from edgekube.lib.oci.manifests import Descriptor, ImageConfiguration, Manifest, Platform, digest_of
from edgekube.lib.oci.reference import ImageReference

MAX_LAYERS = 256
MAX_CONFIGURATION_BYTES = 512 << 10
"""Podman's description of an image can be twelve times as large as the image's configuration."""
TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]([01]\d|2[0-3]):[0-5]\d)", re.ASCII)


class _Document(msgspec.Struct, rename="camel"):
    """An index, or a manifest if `manifests` is None."""

    schema_version: int = 2
    manifests: tuple[Descriptor, ...] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolvedImage:
    """An image whose layers have not been verified yet."""

    digest: str
    """The digest of the index, or of the manifest if the image has no index."""
    manifest: bytes
    """The registry's manifest for this node's platform."""
    configuration: bytes
    layers: Sequence[Descriptor]
    diff_ids: Sequence[str]

    @property
    def manifest_digest(self) -> str:
        """The digest of `manifest`, which is what a signature covers."""
        return digest_of(self.manifest)


def node_platforms(machine: str, *, is_64_bit: bool) -> list[Platform]:
    """Return the platforms for a `uname -m` value, best first. A 32-bit system can have a 64-bit kernel."""
    architecture = userland_architecture(machine, 64 if is_64_bit else 32)
    newest_arm = {"armv6l": 6, "armv7l": 7}.get(machine, 8)
    variants = {
        "arm": [*(f"v{version}" for version in range(newest_arm, 4, -1)), ""],
        "arm64": ["v8", "", "8"],
        "amd64": ["", "v1"],
    }
    return [Platform("linux", architecture, variant) for variant in variants.get(architecture, [""])]


def _select(entries: Sequence[Descriptor], platforms: Sequence[Platform]) -> Descriptor:
    for wanted in (*platforms, None):
        for entry in entries:
            if entry.platform == wanted:
                return entry
    names = [each.platform.name for each in entries if each.platform and each.platform.os != "unknown"]
    raise RegistryRefusal(
        f"no match for platform in manifest. It is built for {', '.join(names)[:400]}",
        problem_reason="ImageWrongArchitecture",
    )


async def resolve(relay: PullThroughRegistry, reference: ImageReference) -> ResolvedImage:
    """Download everything of an image except its layers.

    Raises:
        RegistryConnectionError: The registry is unreachable or busy.
        RegistryRefusal: The registry does not provide the image for this node's platform.
        MalformedData: The image is invalid.
    """
    data = await _fetch(relay, reference.digest or reference.tag)
    digest = reference.digest or digest_of(data)
    document = decode_json(data, _Document)
    if document.schema_version != 2:
        raise MalformedData(f"schema version {document.schema_version} is not supported. Rebuild the image")
    if document.manifests is not None:
        platforms = node_platforms(platform.machine(), is_64_bit=POINTER_BITS == 64)
        data = await _fetch(relay, _select(document.manifests, platforms).digest)
    manifest = decode_json(data, Manifest)
    configuration, diff_ids = await _read_configuration(relay.blobs, manifest)
    return ResolvedImage(
        digest=digest,
        manifest=data,
        configuration=configuration,
        layers=manifest.layers,
        diff_ids=diff_ids,
    )


async def _fetch(relay: PullThroughRegistry, name: str) -> bytes:
    data = await relay.fetch(f"manifests/{name}")
    algorithm, is_digest, expected = name.partition(":")
    if is_digest and not (DIGEST.fullmatch(name) and hashlib.new(algorithm, data).hexdigest() == expected):
        raise MalformedData("the manifest does not match its digest")
    return data


async def _read_configuration(blobs: BlobCache, manifest: Manifest) -> tuple[bytes, Sequence[str]]:
    """Download an image's configuration, and return it with the diff ID that it claims for each layer."""
    if len(manifest.layers) > MAX_LAYERS:
        raise MalformedData(f"the image has more than {MAX_LAYERS} layers")
    data = await blobs.read_whole(
        manifest.config.digest, limit=MAX_CONFIGURATION_BYTES, name="the configuration"
    )
    if has_more_values(data, MAX_JSON_VALUES):
        raise NoMemoryForImage(f"the image's configuration has more than {MAX_JSON_VALUES} values")
    diff_ids = decode_json(data, ImageConfiguration).rootfs.diff_ids
    if len(diff_ids) != len(manifest.layers):
        raise MalformedData("the image's configuration and its manifest have different numbers of layers")
    _require_valid_creation_time(data)
    return data, diff_ids


def _require_valid_creation_time(configuration: bytes) -> None:
    """Check the only value that podman copies from a configuration into the index of all images.

    A check after the pull would be too late, because a concurrent pull can overwrite an unreadable index. Go
    ignores the case of keys and reads each duplicate, so all of them are checked.
    """
    text = configuration.decode(errors="replace")
    for key, value in json.loads(text, object_pairs_hook=list, parse_int=float, strict=False):
        is_valid = value is None or (isinstance(value, str) and TIMESTAMP.fullmatch(value))
        if key.casefold() == "created" and not is_valid:
            raise MalformedData("the creation time is not a valid RFC 3339 timestamp")
