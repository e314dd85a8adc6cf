"""
ServiceAccount tokens that a node may request: those that its pods mount (KEP-4412, node audience restriction).

Verifiers outside the cluster believe a token until it expires, whatever has become of its pod and its node.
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
    """Check the spec of a node's TokenRequest; other users pass. Raises Forbidden."""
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
        if _seconds(spec) <= _seconds(token)
    }
    for audience in spec.get("audiences") or ("",):
        if audience not in mounted:
            raise Forbidden(
                f'node "{node}" can only request tokens that a volume of the pod asks for: '
                f'none has the audience "{audience}" and {_seconds(spec)} seconds or more'
            )


def _seconds(token: JsonObject) -> int:
    return int(token.get("expirationSeconds") or DEFAULT_TOKEN_SECONDS)


async def _mounted_tokens(objects: ObjectReader, pod: JsonObject) -> AsyncIterator[JsonObject]:
    """Yield the pod's token projections, and the tokenRequests of its volumes' CSI drivers."""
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


async def _spec(objects: ObjectReader, row: AnyResource, key: Key) -> JsonObject:
    found = await objects.find(row, key) if key.name else None
    return (found or {}).get("spec") or {}
