"""
Content negotiation: the Accept header's media types and `as=Table` transforms (RFC 9110).

`application/json;as=Table;v=v1;g=meta.k8s.io` asks for a transformed JSON answer.
"""

from dataclasses import dataclass
from functools import lru_cache

from edgekube.api.errors import NotAcceptable
from edgekube.apiserver.base.request import JSON

YAML = "application/yaml"
PROTOBUF = "application/vnd.kubernetes.protobuf"
MAX_ACCEPT = 4096
"""Characters of the header, which a cache keeps."""
ALIASES = {
    "application/json": JSON,
    "*/*": JSON,
    "application/*": JSON,
    "application/yaml": YAML,
    PROTOBUF: PROTOBUF,
}
TRANSFORMS = frozenset({"", "Table", "PartialObjectMetadata", "PartialObjectMetadataList"})


@dataclass(frozen=True, slots=True)
class MediaType:
    """The negotiated media type; `transform` is "" for the object itself."""

    type: str = JSON
    transform: str = ""
    fallback: bool = False
    """Whether JSON will do where this type cannot be had (custom resources have no protobuf form)."""
    version: str = "v1"
    """Of meta.k8s.io, for a transform."""


@dataclass(frozen=True, slots=True)
class _Offer:
    type: str
    parameters: dict[str, str]
    quality: float


def offers(accept: str) -> list[_Offer]:
    """Take an Accept header apart, best first."""
    found = []
    for clause in accept.split(","):
        name, *rest = (part.strip() for part in clause.split(";"))
        parameters = dict(part.split("=", 1) for part in rest if "=" in part)
        try:
            quality = float(parameters.pop("q", "1"))
        except ValueError:
            quality = 0.0
        if name:
            found.append(_Offer(name.lower(), parameters, quality))
    return sorted(found, key=lambda offer: -offer.quality)


@lru_cache(maxsize=256)
def choose(accept: str) -> MediaType:
    """Return what to answer with; raises NotAcceptable."""
    if len(accept) > MAX_ACCEPT:
        raise not_acceptable()
    for offer in offers(accept or "*/*"):
        media = ALIASES.get(offer.type)
        transform = offer.parameters.get("as", "")
        version = offer.parameters.get("v", "") if transform else "v1"
        known = transform in TRANSFORMS and version in {"v1", "v1beta1"}
        if media == PROTOBUF and transform == "Table":
            continue
        if media and known:
            return MediaType(media, transform, media == PROTOBUF and _takes_json(accept), version)
    raise not_acceptable()


def _takes_json(accept: str) -> bool:
    return any(ALIASES.get(offer.type) == JSON and "as" not in offer.parameters for offer in offers(accept))


def not_acceptable() -> NotAcceptable:
    """Return the error for a client that accepts none of our media types."""
    kinds = "application/json, application/yaml, application/vnd.kubernetes.protobuf"
    return NotAcceptable(f"only the following media types are accepted: {kinds}")
