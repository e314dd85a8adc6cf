"""Computes the API objects that are sent to individual nodes instead of being broadcast.

These are a node's pods, the objects that those pods refer to, network policies and endpoints.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache, partial
from itertools import product
from typing import Any

from edgekube.api.edge.cron_pods import CRON_PODS_PATH
from edgekube.api.edge.dns import DNS_CONFIG
from edgekube.api.edge.endpoints_on_demand import SUBSCRIPTIONS_PATH
from edgekube.api.edge.local_volumes import LOCAL_VOLUMES_PATH
from edgekube.api.edge.standby_images import downloading_nodes, image_holder
from edgekube.api.helpers.csi import attachable, attachment_name
from edgekube.api.helpers.persistent_volumes import is_being_reclaimed, is_bound_to_claim, is_usable_on_node
from edgekube.api.helpers.selectors import matches
from edgekube.api.helpers.trust_bundles import TRUST_BUNDLES_PATH, bundle_projections
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.kinds.certificates_v1 import CLUSTER_TRUST_BUNDLES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, PUSHED_IMAGES
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIMS
from edgekube.api.resource import AnyResource, Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.index import Index, node_of
from edgekube.client.control.informer import Informer, Informers
from edgekube.client.control.object_cache import ObjectCache
from edgekube.protocol.network_policy import PEER_SLICES_PATH
from edgekube.protocol.wire import ObjectDelta
from edgekube.server.hub.downlink.diff import ObjectDiff
from edgekube.server.hub.downlink.endpoint_distribution import EndpointDistribution
from edgekube.server.hub.downlink.node_view import ViewVersions, is_same_to_node, object_delta
from edgekube.server.hub.downlink.policy_resolver import NetworkPolicyResolver
from edgekube.server.hub.object_refs import (
    ATTACHMENTS,
    CLAIMS,
    CONFIG_MAPS,
    NAMESPACES,
    PODS,
    POLICIES,
    SELECTED_BUNDLES,
    SLICES,
    VOLUMES,
    ObjectRef,
    pod_references,
    resource_path,
    volume_secrets,
)

DNS_CONFIG_MAP = ObjectRef(CONFIG_MAPS, *DNS_CONFIG)
"""The DNS configuration, which every node receives even if no pod refers to it."""
PER_NODE_RESOURCES: tuple[AnyResource, ...] = (
    core.PODS,
    core.CONFIG_MAPS,
    core.SECRETS,
    core.PERSISTENT_VOLUME_CLAIMS,
    core.PERSISTENT_VOLUMES,
    networking.NETWORK_POLICIES,
    core.NAMESPACES,
    RESOURCE_CLAIMS,
    storage.VOLUME_ATTACHMENTS,
    CLUSTER_TRUST_BUNDLES,
    PUSHED_IMAGES,
    LOCAL_VOLUMES,
)


class NodeObjects:
    """Tracks which node-specific objects each node should have.

    Args:
        informers: The caches from which the objects are read.
        node_changed: Called with a node name and a delay in seconds when the node's objects have changed. The
            change must be sent within that delay.
        cron_pods: The pods that are prepared for CronJobs pinned to a node.
    """

    def __init__(
        self,
        informers: Informers,
        node_changed: Callable[[str, float], None],
        *,
        cron_pods: ObjectCache[core_v1.Pod],
    ) -> None:
        self._node_changed = node_changed
        self._errors = informers.errors
        self._versions = ViewVersions()
        self._references: dict[str, tuple[core_v1.Pod, frozenset[ObjectRef]]] = {}
        """The references of each pod, by UID. Replicas share one set to save memory."""
        self._shared = lru_cache(64)(frozenset[ObjectRef])
        self._nodes = informers.of(core.NODES)
        self._caches: dict[str, ObjectCache[Any]] = {
            resource_path(r): informers.of(r) for r in PER_NODE_RESOURCES
        }
        pods: Informer[core_v1.Pod] = informers.of(core.PODS)
        # The indexes subscribe before the handlers below, so that the handlers never read an outdated index.
        self._pods_by_node = informers.index(core.PODS, node_of)
        self._pods_by_reference = Index(
            pods, lambda pod: self._references_of(pod) if pod.spec.node_name else ()
        )
        self._cron_pods_by_node = Index(cron_pods, node_of)
        self._cron_pods_by_reference = Index(cron_pods, pod_references)
        self._volumes_by_secret = Index(informers.of(core.PERSISTENT_VOLUMES), volume_secrets)
        self._bundles_by_signer = Index(
            informers.of(CLUSTER_TRUST_BUNDLES), lambda bundle: filter(None, [bundle.spec.signer_name])
        )
        self._released_volumes = Index(
            informers.of(core.PERSISTENT_VOLUMES),
            lambda volume: ["going"] if is_being_reclaimed(volume) else [],
        )
        self._local_volumes_by_node = Index(
            informers.of(LOCAL_VOLUMES), lambda volume: [each.node for each in volume.spec.placements]
        )
        self._local_volumes_by_reference = Index(
            informers.of(LOCAL_VOLUMES), lambda volume: pod_references(image_holder(volume))
        )
        self._policies = NetworkPolicyResolver(
            informers, self._versions, lambda node: node_changed(node, 0), cron_pods=cron_pods
        )
        self._caches |= {PEER_SLICES_PATH: self._policies.slices, CRON_PODS_PATH: cron_pods}
        for path, cache in self._caches.items():
            cache.subscribe(partial(self._changed, path, self._affected_nodes(path)))
        self.endpoints = EndpointDistribution(informers.of(discovery.ENDPOINT_SLICES), node_changed)
        self._caches |= {SLICES: self.endpoints.parts, SUBSCRIPTIONS_PATH: self.endpoints.subscriptions}

    def deltas(self, diff: ObjectDiff, desired: Mapping[ObjectRef, str]) -> Iterable[ObjectDelta]:
        """Yield an `ObjectDelta` message entry for each API object that a node must update or delete.

        Args:
            diff: The references to the changed objects and to the removed objects.
            desired: The version of each object that the node should have.
        """
        for ref in diff.changed:
            obj = self._caches[ref.path].get(Key(ref.namespace, ref.name))
            if obj is not None:
                yield object_delta(ref, desired[ref], obj)
        for ref in diff.removed:
            yield ObjectDelta(ref.path, ref.namespace, ref.name, "", b"")

    def exists(self, ref: ObjectRef) -> bool:
        """Return whether an object exists and is of a kind that pods or their NetworkPolicies need."""
        cache = None if ref.path in {SLICES, SUBSCRIPTIONS_PATH} else self._caches.get(ref.path)
        return cache is not None and cache.get(Key(ref.namespace, ref.name)) is not None

    def versions(self, node: str) -> dict[ObjectRef, str]:
        """Return the version of each API object that a node needs and that is not broadcast."""
        desired = self.endpoints.node_objects(node)
        pods = self._pods_by_node.of(node)
        cron_pods = self._cron_pods_by_node.of(node)
        desired |= self._policies.node_objects(node, pods + cron_pods)
        self._add_version(desired, DNS_CONFIG_MAP)
        referenced: set[ObjectRef] = set()
        for path, pod in (*product([PODS], pods), *product([CRON_PODS_PATH], cron_pods)):
            ref = ObjectRef(path, pod.metadata.namespace, pod.metadata.name)
            try:
                referenced |= self._references_of(pod)
                desired[ref] = self._versions.version(ref, pod)
            except Exception as error:  # noqa: BLE001 - the node must still receive its other pods
                self._errors.report(pod, error, component="hub")
        if SELECTED_BUNDLES in referenced:
            referenced.update(*map(self._selected_bundles, pods + cron_pods))
        for ref in referenced:
            obj = self._caches[ref.path].get(Key(ref.namespace, ref.name))
            if obj is None:
                continue
            with self._errors.isolate(obj, component="hub"):
                desired[ref] = self._versions.version(ref, obj)
                if ref.path == CLAIMS and obj.spec.volume_name:
                    for needed in self._claim_dependencies(node, obj):
                        self._add_version(desired, needed)
        for ref in self._stored_volumes(node):
            self._add_version(desired, ref)
        return desired

    def _stored_volumes(self, node: str) -> Iterable[ObjectRef]:
        """Yield the objects that a node receives because it holds the data of volumes, even without pods."""
        for volume in self._released_volumes.of("going"):
            if self._has_volume_data(node, volume):
                yield ObjectRef(VOLUMES, *key_of(volume))
        for local_volume in self._local_volumes_by_node.of(node):
            yield ObjectRef(LOCAL_VOLUMES_PATH, *key_of(local_volume))
            if node in downloading_nodes(local_volume):
                yield from pod_references(image_holder(local_volume))

    def _references_of(self, pod: core_v1.Pod) -> frozenset[ObjectRef]:
        known, found = self._references.get(pod.metadata.uid, (None, frozenset()))
        if known is not pod:
            if (
                known is None
                or (known.spec, known.metadata.annotations) != (pod.spec, pod.metadata.annotations)
                or pod.spec.resource_claims
            ):
                found = self._shared(pod_references(pod))
            self._references[pod.metadata.uid] = (pod, found)
        return found

    def _selected_bundles(self, pod: core_v1.Pod) -> Iterable[ObjectRef]:
        for source in bundle_projections(pod):
            for bundle in self._bundles_by_signer.of(source.signer_name):
                if matches(source.label_selector, bundle.metadata.labels):
                    yield ObjectRef(TRUST_BUNDLES_PATH, *key_of(bundle))

    def _claim_dependencies(self, node: str, claim: core_v1.PersistentVolumeClaim) -> Iterable[ObjectRef]:
        """Yield references to a PVC's PersistentVolume and to the objects needed to mount it.

        Any user can name another user's volume in a PVC. The volume's Secrets and VolumeAttachment are
        therefore included only if the volume is bound to this PVC.
        """
        yield ObjectRef(VOLUMES, "", claim.spec.volume_name)
        volume = self._caches[VOLUMES].get(Key("", claim.spec.volume_name))
        if volume is not None and is_bound_to_claim(volume, claim):
            yield from volume_secrets(volume)
            yield ObjectRef(LOCAL_VOLUMES_PATH, *key_of(volume))
            if source := attachable(volume.spec):
                yield ObjectRef(ATTACHMENTS, "", attachment_name(source, node))

    def _add_version(self, desired: dict[ObjectRef, str], ref: ObjectRef) -> None:
        obj = self._caches[ref.path].get(Key(ref.namespace, ref.name))
        if obj is not None:
            desired[ref] = self._versions.version(ref, obj)

    def _has_volume_data(self, node: str, volume: core_v1.PersistentVolume) -> bool:
        """Return True if a PersistentVolume's data is stored on this node.

        That node is responsible for deleting the data.
        """
        found = self._nodes.get(Key("", node))
        return (
            found is not None
            and volume.spec.node_affinity is not None
            and is_usable_on_node(volume, node, found.metadata.labels)
        )

    def _affected_nodes(self, path: str) -> Callable[[Object], Iterable[str]]:
        if path in {resource_path(core.PODS), ATTACHMENTS, CRON_PODS_PATH}:
            return node_of
        if path in {VOLUMES, LOCAL_VOLUMES_PATH}:
            return self._nodes_of_volume if path == VOLUMES else self._nodes_of_local_volume
        if path == PEER_SLICES_PATH:
            return self._policies.nodes_using
        if path == TRUST_BUNDLES_PATH:
            return lambda obj: (
                self._nodes_using(ObjectRef(path, *key_of(obj))) | self._nodes_using(SELECTED_BUNDLES)
            )
        if path in {POLICIES, NAMESPACES}:
            return lambda _obj: ()  # The policy resolver notifies the affected nodes itself.
        return lambda obj: self._nodes_using(ObjectRef(path, *key_of(obj)))

    def _nodes_using(self, ref: ObjectRef) -> set[str]:
        """Return the nodes that receive an API object.

        A node receives the object if one of its pods uses it, or if the object is sent to all nodes.
        """
        users = {pod.spec.node_name for pod in self._pods_referencing(ref)}
        users.update(*map(self._nodes_of_volume, self._volumes_by_secret.of(ref)))
        users.update(*map(downloading_nodes, self._local_volumes_by_reference.of(ref)))
        return users | self._node_names() if ref == DNS_CONFIG_MAP else users

    def _nodes_of_volume(self, volume: Any) -> Iterable[str]:
        """Return the nodes that use a volume, and those that must delete its data."""
        ref = volume.spec.claim_ref
        users = self._pods_referencing(ObjectRef(CLAIMS, ref.namespace, ref.name)) if ref else ()
        nodes = {pod.spec.node_name for pod in users}
        if is_being_reclaimed(volume):
            nodes |= {name for name in self._node_names() if self._has_volume_data(name, volume)}
        return nodes

    def _nodes_of_local_volume(self, local_volume: Any) -> Iterable[str]:
        """Return the nodes that have a role for a LocalVolume, and those whose pods use it."""
        volume = self._caches[VOLUMES].get(key_of(local_volume))
        users = self._nodes_of_volume(volume) if volume else ()
        return {*users, *(each.node for each in local_volume.spec.placements)}

    def _pods_referencing(self, ref: ObjectRef) -> tuple[core_v1.Pod, ...]:
        return self._pods_by_reference.of(ref) + self._cron_pods_by_reference.of(ref)

    def _node_names(self) -> set[str]:
        return {node.metadata.name for node in self._nodes}

    def _changed(self, path: str, affected: Callable[[Object], Iterable[str]], old: Any, new: Any) -> None:
        if old is not None and (new is None or new.metadata.uid != old.metadata.uid):
            self._references.pop(old.metadata.uid, None)
            self._versions.forget(ObjectRef(path, *key_of(old)))
        elif path == PODS and old is not None and is_same_to_node(old, new):
            self._versions.keep(ObjectRef(path, *key_of(new)), old, new=new)
            return
        for node in {node for obj in (old, new) if obj is not None for node in affected(obj)}:
            self._node_changed(node, 0)
