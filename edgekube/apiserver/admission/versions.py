"""Presents a request to a webhook or a policy in the API version that its rules name.

A webhook for `v2` can decode only `v2`, whichever version the client sent and whichever version is stored.
See "Matching requests: matchPolicy" in the Kubernetes documentation.
"""

from collections.abc import Sequence

import msgspec

from edgekube.api.resource import AnyResource
from edgekube.apiserver.admission.matching import rule_matches
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.registry.versions import VersionRegistry
from edgekube.lib.json_types import JsonObject


def matching_resource(
    rules: Sequence[JsonObject], attributes: Attributes, *, versions: VersionRegistry, is_exact: bool
) -> AnyResource | None:
    """Return the version of the resource in which a request matches the rules, or None if it does not match.

    The version of the request is preferred. Unless `is_exact` is set, the first rule that matches another
    version of the same resource counts too.
    """
    requested = attributes.requested or attributes.target.resource
    if any(rule_matches(rule, attributes, requested) for rule in rules):
        return requested
    if is_exact:
        return None
    storage = versions.stored(attributes.target.resource)
    equivalents = [storage, *(view.resource for view in (versions.served_versions(storage) or {}).values())]
    return next(
        (each for rule in rules for each in equivalents if rule_matches(rule, attributes, each)), None
    )


async def in_version(
    attributes: Attributes, resource: AnyResource, *, versions: VersionRegistry
) -> Attributes:
    """Return a request with its objects converted to `resource`.

    This is the request itself if it is processed in that version. Otherwise, it is a copy that shares the
    warnings and the audit annotations.

    Raises:
        StatusError: A conversion webhook failed.
    """
    view = versions.of(resource) or versions.of(attributes.target.resource)
    if view is None or resource.api_version == attributes.target.resource.api_version:
        return attributes
    converted = msgspec.structs.replace(
        attributes,
        target=msgspec.structs.replace(attributes.target, resource=resource),
        requested=attributes.requested or attributes.target.resource,
    )
    if attributes.kind is None:
        [converted.obj] = await view.convert([_copy(attributes.obj)], resource.api_version)
        if attributes.old:
            [converted.old] = await view.convert([_copy(attributes.old)], resource.api_version)
    return converted


async def converted_back(
    converted: Attributes, original: Attributes, *, versions: VersionRegistry
) -> JsonObject:
    """Return the object of a request from `in_version`, in the version of the original request."""
    view = versions.of(converted.target.resource) or versions.of(original.target.resource)
    if view is None or converted.kind is not None:
        return _copy(converted.obj)
    return (await view.convert([_copy(converted.obj)], original.target.resource.api_version))[0]


def _copy(tree: JsonObject) -> JsonObject:
    return msgspec.json.decode(msgspec.json.encode(tree), type=dict)
