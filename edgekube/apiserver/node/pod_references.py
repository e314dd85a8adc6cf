"""Secrets, ConfigMaps, claims and volumes that pods refer to, which their node may read."""

import msgspec

from edgekube.api.helpers.pod_references import (
    persistent_volume_secrets,
    pod_claims,
    pod_config_map_names,
    pod_secret_names,
    projected_sources,
)
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS
from edgekube.api.selectors import FieldMatcher, FieldTerm
from edgekube.api.types import core_v1
from edgekube.apiserver.cache.watch_caches import WatchCaches

Reference = tuple[str, str, str]
"""Plural, namespace, name."""
CACHED_PODS_LIMIT = 4096
"""Pods whose references are kept at most."""


def pod_references(pod: core_v1.Pod) -> frozenset[Reference]:
    """Return the objects that a pod needs on its node, and the signers that its volumes use."""
    found = {("serviceaccounts", pod.spec.service_account_name)}
    found.update(("secrets", name) for name in pod_secret_names(pod))
    found.update(("configmaps", name) for name in pod_config_map_names(pod))
    found.update(("persistentvolumeclaims", key.name) for key, _ in pod_claims(pod))
    for source in projected_sources(pod):
        if bundle := source.cluster_trust_bundle:
            found.add(("signers", bundle.signer_name))
            found.add(("clustertrustbundles", bundle.name))
        if source.pod_certificate:
            found.add(("signers", source.pod_certificate.signer_name))
    return frozenset((plural, pod.metadata.namespace, name) for plural, name in found if name)


class PodReferenceCache:
    """References of each node's pods, cached until a pod changes."""

    def __init__(self, caches: WatchCaches) -> None:
        self._caches = caches
        self._pods: dict[str, tuple[int, frozenset[Reference]]] = {}
        self._nodes: dict[str, tuple[tuple[int, ...], frozenset[Reference]]] = {}

    def refers(self, node: str, reference: Reference) -> bool:
        """Whether a pod on `node` refers to an object, itself or through its claims."""
        return reference in self._references(node)

    def runs(self, node: str, namespace: str, name: str) -> bool:
        """Whether a pod is on `node`."""
        entry = self._caches.of(PODS).get(namespace, name)
        return entry is not None and entry.fields.get("spec.nodeName") == node

    def _references(self, node: str) -> frozenset[Reference]:
        rows = (PODS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES)
        seen = tuple(self._caches.of(row).revision for row in rows)
        known = self._nodes.get(node)
        if known is None or known[0] != seen:
            known = self._nodes[node] = (seen, self._collect(node))
        return known[1]

    def _collect(self, node: str) -> frozenset[Reference]:
        found: set[Reference] = set()
        on_node = FieldMatcher((FieldTerm("spec.nodeName", node),))
        for entry in self._caches.of(PODS).page(fields=on_node).entries:
            found |= self._of_pod(entry.path, entry.revision, entry.raw)
        for plural, namespace, name in tuple(found):
            if plural == "persistentvolumeclaims":
                found |= self._behind(namespace, name)
        return frozenset(found)

    def _of_pod(self, path: str, revision: int, raw: bytes) -> frozenset[Reference]:
        known = self._pods.get(path)
        if known is None or known[0] != revision:
            if len(self._pods) >= CACHED_PODS_LIMIT:
                self._pods.clear()
            pod = msgspec.json.decode(raw, type=core_v1.Pod)
            known = self._pods[path] = (revision, pod_references(pod))
        return known[1]

    def _behind(self, namespace: str, claim: str) -> frozenset[Reference]:
        """Return the volume of a claim and the Secrets it is mounted with."""
        entry = self._caches.of(PERSISTENT_VOLUME_CLAIMS).get(namespace, claim)
        name = (msgspec.json.decode(entry.raw).get("spec") or {}).get("volumeName", "") if entry else ""
        volume = self._caches.of(PERSISTENT_VOLUMES).get("", name) if name else None
        if entry is None or volume is None:
            return frozenset()
        # A claim may name any volume: only the volume says whose it is.
        bound = msgspec.json.decode(volume.raw, type=core_v1.PersistentVolume)
        ref = bound.spec.claim_ref
        if ref is None or (ref.namespace, ref.name, ref.uid or entry.uid) != (namespace, claim, entry.uid):
            return frozenset()
        secrets = frozenset(("secrets", *key) for key in persistent_volume_secrets(bound))
        return secrets | {("persistentvolumes", "", name)}
