"""Defines a metadata-only view of any object, for controllers that need neither its spec nor its status."""

import msgspec

from edgekube.api.types import meta_v1


class PartialObject(msgspec.Struct, frozen=True, kw_only=True):
    """An object's type and metadata (metav1.PartialObjectMetadata)."""

    api_version: str = msgspec.field(default="", name="apiVersion")
    kind: str = ""
    metadata: meta_v1.ObjectMeta = meta_v1.ObjectMeta()
