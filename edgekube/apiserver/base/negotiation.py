"""Selects the media type of a response from the Accept header (RFC 9110).

A client can also request a transformed response. For example, `application/json;as=Table;v=v1;g=meta.k8s.io`
requests a Table in JSON.
"""

from dataclasses import dataclass

from edgekube.api.errors import NotAcceptable
from edgekube.apiserver.base.request import JSON
from edgekube.lib.text_cache import cache_short_texts

YAML = "application/yaml"
PROTOBUF = "application/vnd.kubernetes.protobuf"
MAX_ACCEPT_LENGTH = 4096
"""The maximum length of the Accept header, in characters. It is limited because the header is a cache key."""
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
    """The media type that was negotiated for a response.

    `transform` names the representation that the client requested, such as Table. If it is "", the object is
    sent unchanged.
    """

    type: str = JSON
    transform: str = ""
    fallback: bool = False
    """Whether the client accepts JSON if this type is unavailable. Custom resources have no protobuf form."""
    version: str = "v1"
    """The version of the meta.k8s.io API to use for a transformed response."""


@dataclass(frozen=True, slots=True)
class _Offer:
    type: str
    parameters: dict[str, str]
    quality: float


def offers(accept: str) -> list[_Offer]:
    """Parse an Accept header into its media types, with the most preferred one first."""
    parsed = []
    for clause in accept[:MAX_ACCEPT_LENGTH].split(","):
        name, *rest = (part.strip() for part in clause.split(";"))
        parameters = dict(part.split("=", 1) for part in rest if "=" in part)
        try:
            quality = float(parameters.pop("q", "1"))
        except ValueError:
            quality = 0.0
        if name:
            parsed.append(_Offer(name.lower(), parameters, quality))
    return sorted(parsed, key=lambda offer: -offer.quality)


@cache_short_texts(256)
def choose(accept: str) -> MediaType:
    """Select the media type for a response. Raise NotAcceptable if no supported type is accepted."""
    if len(accept) > MAX_ACCEPT_LENGTH:
        raise not_acceptable()
    for offer in offers(accept or "*/*"):
        media = ALIASES.get(offer.type)
        transform = offer.parameters.get("as", "")
        version = offer.parameters.get("v", "") if transform else "v1"
        known = transform in TRANSFORMS and version in {"v1", "v1beta1"}
        if media == PROTOBUF and transform == "Table":
            continue
        if media and known:
            return MediaType(media, transform, media == PROTOBUF and _accepts_json(accept), version)
    raise not_acceptable()


def _accepts_json(accept: str) -> bool:
    return any(ALIASES.get(offer.type) == JSON and "as" not in offer.parameters for offer in offers(accept))


def not_acceptable() -> NotAcceptable:
    """Return the error for a client that accepts none of the supported media types."""
    kinds = "application/json, application/yaml, application/vnd.kubernetes.protobuf"
    return NotAcceptable(f"only the following media types are accepted: {kinds}")
