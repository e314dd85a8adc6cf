"""Finds the Secrets, ConfigMaps, claims, volumes and pushed images that a node's pods refer to.

The Node authorizer allows a node to read only these objects.
"""

import msgspec

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.pushed_images import pushed_image_names
from edgekube.api.edge.standby_images import downloading_nodes, image_holder
from edgekube.api.helpers.pod_references import (
    persistent_volume_secrets,
    pod_claims,
    pod_config_map_names,
    pod_secret_names,
    projected_sources,
)
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.selectors import FieldMatcher, FieldTerm
from edgekube.api.types import core_v1
from edgekube.apiserver.cache.watch_caches import WatchCaches

Reference = tuple[str, str, str]
"""The plural resource name, namespace and name of an object."""
MAX_CACHED_PODS = 4096
"""The maximum number of pods whose references are cached."""


def pod_references(pod: core_v1.Pod) -> frozenset[Reference]:
    """Return the objects that a node must access to run a pod, such as Secrets and ConfigMaps.

    The result also includes the certificate signers that the pod's projected volumes refer to.
    """
    found = {("serviceaccounts", pod.spec.service_account_name)}
    found.update(("secrets", name) for name in pod_secret_names(pod))
    found.update(("configmaps", name) for name in pod_config_map_names(pod))
    found.update(("persistentvolumeclaims", key.name) for key, _ in pod_claims(pod))
    found.update(("pushedimages", name) for name in pushed_image_names(pod))
    for source in projected_sources(pod):
        if bundle := source.cluster_trust_bundle:
            found.add(("signers", bundle.signer_name))
            found.add(("clustertrustbundles", bundle.name))
        if source.pod_certificate:
            found.add(("signers", source.pod_certificate.signer_name))
    return frozenset((plural, pod.metadata.namespace, name) for plural, name in found if name)


class PodReferenceCache:
    """Caches the objects that each node's pods refer to, until a pod, claim or volume changes."""

    def __init__(self, caches: WatchCaches) -> None:
        self._caches = caches
        self._pods: dict[str, tuple[int, frozenset[Reference]]] = {}
        self._nodes: dict[str, tuple[tuple[int, ...], frozenset[Reference]]] = {}

    def refers(self, node: str, reference: Reference) -> bool:
        """Return whether a pod on `node` refers to an object, directly or through a claim."""
        return reference in self._references(node)

    def stands_by_for(self, node: str, reference: Reference) -> bool:
        """Return whether `node` needs an object to download the images for a volume whose standby it is."""
        entries = self._caches.of(LOCAL_VOLUMES).page().entries
        volumes = (msgspec.json.decode(each.raw, type=LocalVolume) for each in entries)
        return any(
            reference in pod_references(image_holder(each))
            for each in volumes
            if node in downloading_nodes(each)
        )

    def runs(self, node: str, namespace: str, name: str) -> bool:
        """Return whether the pod `namespace/name` is bound to `node`."""
        entry = self._caches.of(PODS).get(namespace, name)
        return entry is not None and entry.fields.get("spec.nodeName") == node

    def _references(self, node: str) -> frozenset[Reference]:
        resources = (PODS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES)
        revisions = tuple(self._caches.of(resource).revision for resource in resources)
        cached = self._nodes.get(node)
        if cached is None or cached[0] != revisions:
            cached = self._nodes[node] = (revisions, self._collect(node))
        return cached[1]

    def _collect(self, node: str) -> frozenset[Reference]:
        found: set[Reference] = set()
        on_node = FieldMatcher((FieldTerm("spec.nodeName", node),))
        for entry in self._caches.of(PODS).page(fields=on_node).entries:
            found |= self._of_pod(entry.path, entry.revision, entry.raw)
        for plural, namespace, name in tuple(found):
            if plural == "persistentvolumeclaims":
                found |= self._claim_references(namespace, name)
        return frozenset(found)

    def _of_pod(self, path: str, revision: int, raw: bytes) -> frozenset[Reference]:
        cached = self._pods.get(path)
        if cached is None or cached[0] != revision:
            if len(self._pods) >= MAX_CACHED_PODS:
                self._pods.clear()
            pod = msgspec.json.decode(raw, type=core_v1.Pod)
            cached = self._pods[path] = (revision, pod_references(pod))
        return cached[1]

    def _claim_references(self, namespace: str, claim: str) -> frozenset[Reference]:
        """Return a claim's PersistentVolume and the Secrets that are needed to mount that volume."""
        entry = self._caches.of(PERSISTENT_VOLUME_CLAIMS).get(namespace, claim)
        name = (msgspec.json.decode(entry.raw).get("spec") or {}).get("volumeName", "") if entry else ""
        volume = self._caches.of(PERSISTENT_VOLUMES).get("", name) if name else None
        if entry is None or volume is None:
            return frozenset()
        # A claim can name any volume, so only the volume's claimRef proves the binding.
        bound = msgspec.json.decode(volume.raw, type=core_v1.PersistentVolume)
        ref = bound.spec.claim_ref
        if ref is None or (ref.namespace, ref.name, ref.uid or entry.uid) != (namespace, claim, entry.uid):
            return frozenset()
        secrets = frozenset(("secrets", *key) for key in persistent_volume_secrets(bound))
        return secrets | {("persistentvolumes", "", name)}
