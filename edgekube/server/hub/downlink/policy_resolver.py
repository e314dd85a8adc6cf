"""Finds the NetworkPolicies that each node must enforce, and the addresses of their peers.

A node knows only its own pods, so the server evaluates the peer selectors (see `protocol.network_policy`).
Each distinct peer selector is called a query. The pods that match a query are grouped into buckets by node,
and each bucket is published as one PeerSlice.

The results are updated incrementally. The cost of a pod change is proportional to the number of distinct
selectors that apply to the pod's namespace.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

from edgekube.api.edge.dns import DNS_NAMESPACE
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1, networking_v1
from edgekube.client.control.index import Index, namespace_of
from edgekube.client.control.informer import Informers
from edgekube.client.control.object_cache import ObjectCache
from edgekube.client.control.selector_index import SelectorIndex
from edgekube.protocol.network_policy import (
    PEER_SLICES_PATH,
    PeerQuery,
    PeerSlice,
    addresses_of,
    bucket_of,
    is_policy_target,
    peer_queries,
    selects,
)
from edgekube.server.hub.downlink.node_view import ViewVersions
from edgekube.server.hub.object_refs import NAMESPACES, POLICIES, ObjectRef


class _PeerPod(NamedTuple):
    """The node, IP addresses and ports of a pod that matches a NetworkPolicy's peer selector."""

    node: str
    addresses: tuple[str, ...]
    ports: tuple[int, ...]


class NetworkPolicyResolver:
    """Resolves the peer selectors of NetworkPolicies to pod addresses.

    It watches NetworkPolicies, Namespaces and pods, and stores the results as PeerSlice objects in `slices`.
    It calls `node_changed(node)` when the policies of a node may have changed.
    """

    def __init__(
        self,
        informers: Informers,
        versions: ViewVersions,
        node_changed: Callable[[str], None],
        *,
        cron_pods: ObjectCache[core_v1.Pod] | None = None,
    ) -> None:
        self.slices: ObjectCache[PeerSlice] = ObjectCache()
        self.slices.synced.set()
        self._versions = versions
        self._node_changed = node_changed
        self._version = 0
        self._pods = informers.of(core.PODS)
        self._namespaces = informers.of(core.NAMESPACES)
        self._policies = informers.of(networking.NETWORK_POLICIES)
        self._pods_by_namespace = informers.index(core.PODS, namespace_of)
        self._policies_by_namespace: dict[str, dict[Key, networking_v1.NetworkPolicy]] = {}
        self._queries_by_policy: dict[Key, dict[str, PeerQuery]] = {}
        """The peer queries of each policy, by query name."""
        self._queries: dict[str, PeerQuery] = {}
        self._policies_by_query: dict[str, set[Key]] = {}
        """The policies that use each query."""
        self._matches: dict[str, dict[int, dict[Key, _PeerPod]]] = {}
        """The matching pods, by query name, bucket and pod key."""
        self._slice_versions: dict[str, dict[ObjectRef, str]] = {}
        """The versions of the PeerSlices of each query."""
        self._selected_per_node: dict[Key, Counter[str]] = {}
        """For each policy, the number of pods that it selects on each node."""
        self._subject_index: SelectorIndex[Key] = SelectorIndex()
        self._peer_index: SelectorIndex[str] = SelectorIndex()
        cron_pods = ObjectCache() if cron_pods is None else cron_pods
        self._cron_pods_by_namespace = Index(cron_pods, namespace_of)
        cron_pods.subscribe(self._recount)
        # Subscribe to pods first, because a new policy counts the pods that already exist.
        self._pods.subscribe(self._pod_changed)
        self._policies.subscribe(self._policy_changed)
        self._namespaces.subscribe(self._namespace_changed)

    def node_objects(self, node: str, pods: tuple[core_v1.Pod, ...]) -> dict[ObjectRef, str]:
        """Return the version of each object that a node needs to enforce its pods' NetworkPolicies.

        These are the NetworkPolicies, Namespaces and PeerSlices (the addresses of the allowed peer pods).
        """
        desired: dict[ObjectRef, str] = {}
        query_names: set[str] = set()
        namespaces = {pod.metadata.namespace for pod in pods}
        for namespace in namespaces:
            for key, policy in self._policies_by_namespace.get(namespace, {}).items():
                if self._selected_per_node[key][node]:
                    ref = ObjectRef(POLICIES, *key)
                    desired[ref] = self._versions.version(ref, policy)
                    query_names |= self._queries_by_policy[key].keys()
        # Each node decides whether a selector matches its DNS server, which counts as a pod in kube-system.
        for namespace in namespaces | {DNS_NAMESPACE} if query_names else ():
            namespace_object = self._namespaces.get(Key("", namespace))
            if namespace_object is not None:
                ref = ObjectRef(NAMESPACES, "", namespace)
                desired[ref] = self._versions.version(ref, namespace_object)
        for name in query_names:
            desired |= self._slice_versions[name]
        return desired

    def nodes_using(self, peer_slice: Any) -> set[str]:
        """Return the nodes whose NetworkPolicies need the peer pod addresses in `peer_slice`."""
        return {
            node
            for key in self._policies_by_query.get(peer_slice.query, ())
            for node, count in self._selected_per_node[key].items()
            if count
        }

    # --- Policies

    def _policy_changed(
        self, old: networking_v1.NetworkPolicy | None, new: networking_v1.NetworkPolicy | None
    ) -> None:
        if old is not None and new is not None and old.spec == new.spec:
            return
        policy = new or old
        assert policy is not None
        key = key_of(policy)
        known = self._policies_by_namespace.setdefault(key.namespace, {})
        nodes = set(self._selected_per_node.pop(key, ()))
        queries: dict[str, PeerQuery] = {}
        if new is not None:
            known[key] = new
            self._subject_index.put(key, key.namespace, new.spec.pod_selector)
            pods = self._pods_by_namespace.of(key.namespace) + self._cron_pods_by_namespace.of(key.namespace)
            self._selected_per_node[key] = Counter(_node_name(pod) for pod in pods if selects(new, pod))
            nodes |= set(self._selected_per_node[key])
            queries = peer_queries(new)
        else:
            known.pop(key, None)
            self._subject_index.drop(key)
            if not known:
                del self._policies_by_namespace[key.namespace]
        before = self._queries_by_policy.pop(key, {})
        if new is not None:
            self._queries_by_policy[key] = queries
        for name, query in queries.items():
            self._add_query(name, query, key)
        for name in before.keys() - queries.keys():
            self._remove_query(name, key)
        for node in nodes - {""}:
            self._node_changed(node)

    def _add_query(self, name: str, query: PeerQuery, policy_key: Key) -> None:
        self._policies_by_query.setdefault(name, set()).add(policy_key)
        if name in self._queries:
            return
        self._queries[name] = query
        self._matches[name] = {}
        self._slice_versions[name] = {}
        self._peer_index.put(name, query.namespace, query.pods)
        pods = self._pods_by_namespace.of(query.namespace) if query.namespace else self._pods
        touched: set[int] = set()
        for pod in pods:
            peer = self._match(query, pod)
            if peer is not None:
                bucket = bucket_of(peer.node)
                self._matches[name].setdefault(bucket, {})[key_of(pod)] = peer
                touched.add(bucket)
        for bucket in touched:
            self._publish_slice(name, bucket)

    def _remove_query(self, name: str, policy_key: Key) -> None:
        self._policies_by_query[name].discard(policy_key)
        if self._policies_by_query[name]:
            return
        del self._policies_by_query[name], self._queries[name]
        self._peer_index.drop(name)
        del self._slice_versions[name]
        for bucket in self._matches.pop(name):
            self.slices.delete(Key("", _slice_name(name, bucket)))

    # --- Pods and namespaces

    def _namespace_changed(self, old: core_v1.Namespace | None, new: core_v1.Namespace | None) -> None:
        before = old.metadata.labels if old is not None else None
        after = new.metadata.labels if new is not None else None
        namespace = new or old
        if namespace is None or before == after:
            return
        pods = self._pods_by_namespace.of(namespace.metadata.name)
        for pod in pods:
            self._update_matches(pod, pod)
        nodes = {_node_name(pod) for pod in pods}
        if namespace.metadata.name == DNS_NAMESPACE:
            nodes.update(*self._selected_per_node.values())
        for node in nodes - {""}:
            self._node_changed(node)

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        has_no_policies = not self._selected_per_node
        if has_no_policies or (
            old is not None and new is not None and _relevant_fields(old) == _relevant_fields(new)
        ):
            return
        self._recount(old, new)
        self._update_matches(old, new)

    def _recount(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        for pod, count in ((old, -1), (new, 1)):
            if pod is not None:
                self._count_selected(pod, count)

    def _count_selected(self, pod: core_v1.Pod, count: int) -> None:
        """Update the pod counter of each NetworkPolicy that selects this pod.

        A policy has one counter per node, and `count` is added to the counter of the pod's node.

        The node needs no notification here, because the change of the pod itself already triggers a
        notification.
        """
        namespace = pod.metadata.namespace
        node = _node_name(pod)
        for key in self._subject_index.candidates(namespace, pod.metadata.labels):
            if selects(self._policies_by_namespace[namespace][key], pod):
                counts = self._selected_per_node[key]
                counts[node] += count
                if not counts[node]:
                    del counts[node]

    def _update_matches(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        """Update which NetworkPolicy peer selectors match a pod, after the pod has changed."""
        matches: dict[tuple[str, int, Key], _PeerPod | None] = {}
        for pod in (old, new):
            if pod is not None:
                bucket = bucket_of(_node_name(pod))
                key = key_of(pod)
                for name in self._peer_index.candidates(pod.metadata.namespace, pod.metadata.labels):
                    matches[name, bucket, key] = self._match(self._queries[name], pod) if pod is new else None
        for (name, bucket, key), peer in matches.items():
            buckets = self._matches[name]
            if buckets.get(bucket, {}).get(key) == peer:
                continue
            if peer is not None:
                buckets.setdefault(bucket, {})[key] = peer
            else:
                del buckets[bucket][key]
            self._publish_slice(name, bucket)

    def _match(self, query: PeerQuery, pod: core_v1.Pod) -> _PeerPod | None:
        """Return a pod's node, addresses and ports if it matches a NetworkPolicy's peer selector.

        Return None if the pod does not match or has no IP address.
        """
        addresses = addresses_of(pod)
        meta = pod.metadata
        if not addresses or not is_policy_target(pod) or is_mirror_pod(pod):
            return None
        namespace = self._namespaces.get(Key("", meta.namespace))
        if namespace is None and not query.namespace:
            # The Namespace is quarantined or not loaded yet. Empty labels would match a NotIn selector.
            return None
        if not query.matches(
            meta.namespace, meta.labels, namespace.metadata.labels if namespace is not None else {}
        ):
            return None
        ports = query.ports(pod)
        return _PeerPod(_node_name(pod), addresses, ports) if ports else None

    def _publish_slice(self, name: str, bucket: int) -> None:
        """Publish the addresses of one group of pods that match a NetworkPolicy's peer selector.

        Each group (`bucket`) is published as one PeerSlice object, which is deleted when the group is empty.
        """
        pods = self._matches[name][bucket]
        ref = ObjectRef(PEER_SLICES_PATH, "", _slice_name(name, bucket))
        if not pods:
            del self._matches[name][bucket]
            del self._slice_versions[name][ref]
            self.slices.delete(Key("", ref.name))
            return
        peers: dict[str, dict[int, tuple[str, ...]]] = {}
        for peer in sorted(pods.values()):
            for port in peer.ports:
                ports = peers.setdefault(peer.node, {})
                ports[port] = (*ports.get(port, ()), *peer.addresses)
        self._version += 1
        meta = meta_v1.ObjectMeta(name=ref.name, resource_version=str(self._version))
        peer_slice = PeerSlice(metadata=meta, query=name, peers=peers)
        self._slice_versions[name][ref] = self._versions.version(ref, peer_slice)
        self.slices.set(peer_slice)


def _slice_name(query: str, bucket: int) -> str:
    return f"{query}.{bucket}"


def _node_name(pod: core_v1.Pod) -> str:
    return pod.spec.node_name or ""


def _relevant_fields(pod: core_v1.Pod) -> tuple[object, ...]:
    """Return the fields of a pod that affect network policies."""
    ports = [each.ports for each in (*pod.spec.init_containers, *pod.spec.containers)]
    return (
        _node_name(pod),
        pod.metadata.labels,
        pod.metadata.uid,
        ports,
        addresses_of(pod),
        is_policy_target(pod),
    )
