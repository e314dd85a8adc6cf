"""Defines the JSON documents that describe an OCI image, with the fields that edgekube uses.

An index lists one manifest for each platform. A manifest lists a configuration and the compressed layers. The
configuration lists the *diff ID* of each layer, which is the digest of the uncompressed layer.

See https://github.com/opencontainers/image-spec/blob/main/spec.md.
"""

import hashlib
from typing import Annotated

import msgspec

INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar"
"""The media type of an uncompressed layer. A compressed layer has the suffix `+gzip` or `+zstd`."""

Digest = Annotated[str, msgspec.Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]
"""A SHA-256 digest. Decoding checks its form, so it is safe as a part of a path."""


class Platform(msgspec.Struct, frozen=True, omit_defaults=True):
    """The operating system and the processor that an image needs."""

    os: str
    architecture: str
    variant: str = ""

    @property
    def name(self) -> str:
        """The platform in the form `linux/arm64` or `linux/arm/v7`."""
        return "/".join(filter(None, (self.os, self.architecture, self.variant)))


class Descriptor(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    """A reference to a manifest or a blob."""

    media_type: str
    digest: Digest
    size: Annotated[int, msgspec.Meta(ge=0)]
    platform: Platform | None = None


class Index(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The list of an image's manifests."""

    schema_version: int = 2
    media_type: str = INDEX_TYPE
    manifests: tuple[Descriptor, ...]


class Manifest(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The blobs of an image for one platform."""

    schema_version: int = 2
    media_type: str = MANIFEST_TYPE
    config: Descriptor
    layers: tuple[Descriptor, ...]


class RootFileSystem(msgspec.Struct, frozen=True):
    """The diff IDs of an image's layers, from the bottom up."""

    diff_ids: tuple[Digest, ...] = ()


class BuildStep(msgspec.Struct, frozen=True):
    """An instruction that built an image. It has created a layer unless `empty_layer` is true."""

    created_by: str = ""
    empty_layer: bool = False


class ImageConfiguration(msgspec.Struct, frozen=True):
    """The configuration of an image. Its digest is the image's ID."""

    os: str = ""
    architecture: str = ""
    variant: str = ""
    rootfs: RootFileSystem = RootFileSystem()
    history: tuple[BuildStep, ...] | None = None

    @property
    def platform(self) -> Platform:
        """The image's platform. The variant v8 is omitted for arm64, where it is the default."""
        is_default = (self.architecture, self.variant) == ("arm64", "v8")
        return Platform(self.os, self.architecture, "" if is_default else self.variant)


def digest_of(data: bytes) -> str:
    """Return the SHA-256 digest of a manifest or a blob, such as `sha256:e3b0...`."""
    return f"sha256:{hashlib.sha256(data).hexdigest()}"
