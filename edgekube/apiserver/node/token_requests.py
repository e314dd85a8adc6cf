"""Allows a node to request only the ServiceAccount tokens that its pods mount.

This implements the node audience restriction (KEP-4412). It matters because verifiers outside the cluster
accept a token until it expires, even after its pod or node is deleted.
"""

from collections.abc import AsyncIterator

import msgspec

from edgekube.api.errors import Forbidden
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS
from edgekube.api.kinds.storage_v1 import CSI_DRIVERS
from edgekube.api.resource import AnyResource, Key
from edgekube.api.types import core_v1
from edgekube.apiserver.base.admission import ObjectReader
from edgekube.apiserver.base.user import User
from edgekube.apiserver.node.identity import node_of
from edgekube.lib.json_types import JsonObject

DEFAULT_TOKEN_SECONDS = 3600


async def check_token(objects: ObjectReader, user: User, *, namespace: str, spec: JsonObject) -> None:
    """Check that a node requests a token that one of its pods mounts.

    Args:
        objects: Provides the pod, its volumes and their CSI drivers.
        user: The requesting user. Users that are not nodes are not checked.
        namespace: The namespace of the ServiceAccount and the pod.
        spec: The spec of the TokenRequest.

    Raises:
        Forbidden: The token is not bound to a pod on the node, or no volume requests its audience and
            lifetime.
    """
    node = node_of(user)
    reference = spec.get("boundObjectRef") or {}
    if not node:
        return
    if reference.get("kind") != "Pod" or not reference.get("name"):
        raise Forbidden(f'node "{node}" can only request tokens bound to a pod')
    if not reference.get("uid"):
        raise Forbidden(f'node "{node}" can only request tokens with a bound object UID')
    pod = await objects.find(PODS, Key(namespace, reference["name"]))
    if pod is None or (pod.get("spec") or {}).get("nodeName") != node:
        raise Forbidden(f'node "{node}" can only request tokens for pods running on the node')
    mounted = {
        token.get("audience", "")
        async for token in _mounted_tokens(objects, pod)
        if _expiration_seconds(spec) <= _expiration_seconds(token)
    }
    for audience in spec.get("audiences") or ("",):
        if audience not in mounted:
            raise Forbidden(
                f'node "{node}" can only request tokens that the pod mounts, but no volume of '
                f'the pod has a token with the audience "{audience}" and a lifetime of '
                f"{_expiration_seconds(spec)} seconds or more"
            )


def _expiration_seconds(token: JsonObject) -> int:
    return int(token.get("expirationSeconds") or DEFAULT_TOKEN_SECONDS)


async def _mounted_tokens(objects: ObjectReader, pod: JsonObject) -> AsyncIterator[JsonObject]:
    """Yield the pod's token projections and the tokenRequests of its volumes' CSI drivers."""
    volumes = list(pod["spec"].get("volumes") or ())
    for key, _ in pod_claims(msgspec.convert(pod, core_v1.Pod)):
        claim = await _spec(objects, PERSISTENT_VOLUME_CLAIMS, key)
        volumes.append(await _spec(objects, PERSISTENT_VOLUMES, Key("", claim.get("volumeName", ""))))
    for volume in volumes:
        for source in (volume.get("projected") or {}).get("sources") or ():
            if token := source.get("serviceAccountToken"):
                yield token
        driver = await _spec(objects, CSI_DRIVERS, Key("", (volume.get("csi") or {}).get("driver", "")))
        for token in driver.get("tokenRequests") or ():
            yield token


async def _spec(objects: ObjectReader, resource: AnyResource, key: Key) -> JsonObject:
    found = await objects.find(resource, key) if key.name else None
    return (found or {}).get("spec") or {}
