"""Holds the desired state of this node, which is the set of objects that the server sent to it.

This module applies the server's changes to the agent's object cache. It also maintains a map from the key of
each object to its version, which is called the digest.
"""

import logging
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from typing import Any

from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.cron_pods import CRON_PODS_PATH
from edgekube.api.edge.endpoints_on_demand import (
    SAMPLES_PATH,
    SUBSCRIPTIONS_PATH,
    EndpointSample,
    EndpointSubscription,
)
from edgekube.api.edge.local_volumes import LOCAL_VOLUMES_PATH, LocalVolume
from edgekube.api.edge.pushed_images import PUSHED_IMAGES_PATH, PushedImage
from edgekube.api.edge.resource_claims import RESOURCE_CLAIMS_PATH, ClaimedDevices
from edgekube.api.helpers.trust_bundles import TRUST_BUNDLES_PATH, TrustBundle
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, networking_v1, node_v1, storage_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.protocol.digest import bucket_of
from edgekube.protocol.network_policy import PEER_SLICES_PATH, PeerSlice
from edgekube.protocol.wire import ObjectDelta

log = logging.getLogger(__name__)

KINDS: dict[str, tuple[str, type[Any]]] = {
    "v1/configmaps": ("config_maps", core_v1.ConfigMap),
    "v1/secrets": ("secrets", core_v1.Secret),
    TRUST_BUNDLES_PATH: ("trust_bundles", TrustBundle),
    PUSHED_IMAGES_PATH: ("pushed_images", PushedImage),
    LOCAL_VOLUMES_PATH: ("local_volumes", LocalVolume),
    "v1/persistentvolumeclaims": ("claims", core_v1.PersistentVolumeClaim),
    "v1/persistentvolumes": ("volumes", core_v1.PersistentVolume),
    "storage.k8s.io/v1/csidrivers": ("csi_drivers", storage_v1.CSIDriver),
    "storage.k8s.io/v1/volumeattachments": ("attachments", storage_v1.VolumeAttachment),
    RESOURCE_CLAIMS_PATH: ("resource_claims", ClaimedDevices),
    "v1/nodes": ("nodes", core_v1.Node),
    "node.k8s.io/v1/runtimeclasses": ("runtime_classes", node_v1.RuntimeClass),
    "v1/services": ("services", core_v1.Service),
    "discovery.k8s.io/v1/endpointslices": ("endpoint_slices", discovery_v1.EndpointSlice),
    SUBSCRIPTIONS_PATH: ("endpoint_subscriptions", EndpointSubscription),
    SAMPLES_PATH: ("endpoint_samples", EndpointSample),
    "v1/namespaces": ("namespaces", core_v1.Namespace),
    PEER_SLICES_PATH: ("peer_slices", PeerSlice),
    "networking.k8s.io/v1/networkpolicies": ("policies", networking_v1.NetworkPolicy),
    CRON_PODS_PATH: ("cron_pods", core_v1.Pod),
    "v1/pods": ("pods", core_v1.Pod),
}
"""The ClusterCache attribute and the object type for each resource path.

Pods come last, so that the objects that they refer to are applied first.
"""
ORDER = {path: number for number, path in enumerate(KINDS)}


@dataclass(slots=True)
class DesiredState:
    """The objects that this node has received from the server, and the version of each object."""

    cache: ClusterCache = field(default_factory=ClusterCache)
    digest: dict[str, str] = field(default_factory=dict)
    malformed: int = 0
    """The number of objects that could not be decoded.

    They stay in the digest, because every resync would otherwise request them again.
    """

    def apply(self, deltas: Iterable[ObjectDelta]) -> tuple[ObjectDelta, ...]:
        """Apply object changes from the server to the cache, and record the objects' versions.

        Return the changes that had an effect.
        """
        changes = [delta for delta in deltas if self._is_change(delta)]
        for delta in sorted(changes, key=lambda d: ORDER.get(d.path, -1)):
            if delta.raw:
                self.digest[delta.key] = delta.version
            else:
                self.digest.pop(delta.key, None)
            self._update_cache(delta)
        return tuple(changes)

    def missing(self, digest: dict[str, str]) -> bool:
        """Return True if an object in `digest` is missing on the node or has a different version there.

        `digest` is the server's list of the objects that this node should have, with their versions.
        """
        return any(self.digest.get(key) != version for key, version in digest.items())

    def surplus(self, keys: Container[str], equal_buckets: bytes) -> tuple[ObjectDelta, ...]:
        """Return deletions for the cached objects that the server no longer lists for this node.

        Args:
            keys: The server's list of the objects that this node should have.
            equal_buckets: The groups of objects whose checksums match on the node and the server. `keys`
                omits these objects, so they are kept.
        """
        omitted_buckets = set(equal_buckets)
        return tuple(
            _removal(key) for key in self.digest if key not in keys and bucket_of(key) not in omitted_buckets
        )

    def mark_synced(self, *, except_secrets: bool = False) -> None:
        """Signal that the agent's object cache now contains all objects that this node needs."""
        for attribute, _ in KINDS.values():
            if not (except_secrets and attribute == "secrets"):
                self._cache_for(attribute).synced.set()

    def _is_change(self, delta: ObjectDelta) -> bool:
        known = self.digest.get(delta.key)
        return known != delta.version if delta.raw else known is not None

    def _update_cache(self, delta: ObjectDelta) -> None:
        entry = KINDS.get(delta.path)
        if entry is None:
            return  # The object stays in the digest. Otherwise, every resync would request it again.
        attribute, object_type = entry
        cache = self._cache_for(attribute)
        if not delta.raw:
            cache.delete(Key(delta.namespace, delta.name))
            return
        try:
            cache.set(decode_json(delta.raw, object_type))
        except MalformedData as error:
            self.malformed += 1
            log.error("%s: %s", delta.key, error)  # noqa: TRY400 - this error is expected and needs no traceback

    def _cache_for(self, attribute: str) -> ObjectCache[Any]:
        cache: ObjectCache[Any] = getattr(self.cache, attribute)
        return cache


def _removal(key: str) -> ObjectDelta:
    path, namespace, name = key.rsplit("/", 2)
    return ObjectDelta(path, namespace, name, "", b"")
