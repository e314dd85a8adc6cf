"""
Resolves NetworkPolicies for each node: the policies of its pods, and the addresses of their peers.

See `control.policies` for why the master answers the selectors. Everything is kept up to date
change by change: a pod's costs as much as there are different selectors about its namespace.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1, networking_v1
from edgekube.control.index import Index, namespace_of
from edgekube.control.informer import Informers
from edgekube.control.object_cache import ObjectCache
from edgekube.control.selector_index import SelectorIndex
from edgekube.hub.downlink.node_view import ViewVersions
from edgekube.hub.object_refs import NAMESPACES, POLICIES, ObjectRef
from edgekube.node_state.network_policy import (
    PEER_SLICES_PATH,
    PeerQuery,
    PeerSlice,
    addresses_of,
    bucket_of,
    is_policy_target,
    peer_queries,
    selects,
)


class _PeerPod(NamedTuple):
    """A pod as an answer."""

    node: str
    addresses: tuple[str, ...]
    ports: tuple[int, ...]


class NetworkPolicyResolver:
    """Follows policies, namespaces and pods; calls `look(node)` when a node's policies may have changed."""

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
        """Queries of each policy."""
        self._queries: dict[str, PeerQuery] = {}
        self._policies_by_query: dict[str, set[Key]] = {}
        """Policies by query."""
        self._matches: dict[str, dict[int, dict[Key, _PeerPod]]] = {}
        """Query, bucket, pod."""
        self._slice_versions: dict[str, dict[ObjectRef, str]] = {}
        """The slices of each query, and their versions."""
        self._selected_per_node: dict[Key, Counter[str]] = {}
        """How many pods a policy selects on each node."""
        self._subject_index: SelectorIndex[Key] = SelectorIndex()
        self._peer_index: SelectorIndex[str] = SelectorIndex()
        cron_pods = ObjectCache() if cron_pods is None else cron_pods
        self._cron_pods_by_namespace = Index(cron_pods, namespace_of)
        cron_pods.subscribe(self._recount)
        # Pods first: a policy counts those that are there.
        self._pods.subscribe(self._pod_changed)
        self._policies.subscribe(self._policy_changed)
        self._namespaces.subscribe(self._namespace_changed)

    def node_objects(self, node: str, pods: tuple[core_v1.Pod, ...]) -> dict[ObjectRef, str]:
        """Return what a node with these pods needs to enforce what is about them, and the versions."""
        desired: dict[ObjectRef, str] = {}
        wanted: set[str] = set()
        spaces = {pod.metadata.namespace for pod in pods}
        for namespace in spaces:
            for key, policy in self._policies_by_namespace.get(namespace, {}).items():
                if self._selected_per_node[key][node]:
                    ref = ObjectRef(POLICIES, *key)
                    desired[ref] = self._versions.version(ref, policy)
                    wanted |= self._queries_by_policy[key].keys()
        for namespace in spaces if wanted else ():
            space = self._namespaces.get(Key("", namespace))
            if space is not None:
                ref = ObjectRef(NAMESPACES, "", namespace)
                desired[ref] = self._versions.version(ref, space)
        for name in wanted:
            desired |= self._slice_versions[name]
        return desired

    def nodes_using(self, piece: Any) -> set[str]:
        """Return the nodes that enforce a policy which asks what the slice answers."""
        return {
            node
            for key in self._policies_by_query.get(piece.query, ())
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
        wanted: dict[str, PeerQuery] = {}
        if new is not None:
            known[key] = new
            self._subject_index.put(key, key.namespace, new.spec.pod_selector)
            pods = self._pods_by_namespace.of(key.namespace) + self._cron_pods_by_namespace.of(key.namespace)
            self._selected_per_node[key] = Counter(_node_name(pod) for pod in pods if selects(new, pod))
            nodes |= set(self._selected_per_node[key])
            wanted = peer_queries(new)
        else:
            known.pop(key, None)
            self._subject_index.drop(key)
        before = self._queries_by_policy.pop(key, {})
        if new is not None:
            self._queries_by_policy[key] = wanted
        for name, query in wanted.items():
            self._add_query(name, query, key)
        for name in before.keys() - wanted.keys():
            self._remove_query(name, key)
        for node in nodes - {""}:
            self._node_changed(node)

    def _add_query(self, name: str, query: PeerQuery, asker: Key) -> None:
        self._policies_by_query.setdefault(name, set()).add(asker)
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

    def _remove_query(self, name: str, asker: Key) -> None:
        self._policies_by_query[name].discard(asker)
        if self._policies_by_query[name]:
            return
        del self._policies_by_query[name], self._queries[name]
        self._peer_index.drop(name)
        del self._slice_versions[name]
        for bucket in self._matches.pop(name):
            self.slices.delete(Key("", _slice_name(name, bucket)))

    # --- Pods and namespaces

    def _namespace_changed(self, old: core_v1.Namespace | None, new: core_v1.Namespace | None) -> None:
        before = old.metadata.labels if old is not None else {}
        after = new.metadata.labels if new is not None else {}
        one = new or old
        if one is None or before == after:
            return
        pods = self._pods_by_namespace.of(one.metadata.name)
        for pod in pods:
            self._update_matches(pod, pod)
        for node in {_node_name(pod) for pod in pods} - {""}:
            self._node_changed(node)

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        nobody_asks = not self._selected_per_node
        if nobody_asks or (
            old is not None and new is not None and _relevant_fields(old) == _relevant_fields(new)
        ):
            return
        self._recount(old, new)
        self._update_matches(old, new)

    def _recount(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        for form, count in ((old, -1), (new, 1)):
            if form is not None:
                self._count_selected(form, count)

    def _count_selected(self, pod: core_v1.Pod, count: int) -> None:
        """Count the pod where it is selected; its own node looks anyway, because it has changed."""
        namespace = pod.metadata.namespace
        node = _node_name(pod)
        for key in self._subject_index.candidates(namespace, pod.metadata.labels):
            if selects(self._policies_by_namespace[namespace][key], pod):
                counts = self._selected_per_node[key]
                counts[node] += count
                if not counts[node]:
                    del counts[node]

    def _update_matches(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        """Bring a pod's part of every answer up to date."""
        found: dict[tuple[str, int, Key], _PeerPod | None] = {}
        for pod in (old, new):
            if pod is not None:
                bucket = bucket_of(_node_name(pod))
                key = key_of(pod)
                for name in self._peer_index.candidates(pod.metadata.namespace, pod.metadata.labels):
                    found[name, bucket, key] = self._match(self._queries[name], pod) if pod is new else None
        for (name, bucket, key), peer in found.items():
            answers = self._matches[name]
            if answers.get(bucket, {}).get(key) == peer:
                continue
            if peer is not None:
                answers.setdefault(bucket, {})[key] = peer
            else:
                del answers[bucket][key]
            self._publish_slice(name, bucket)

    def _match(self, query: PeerQuery, pod: core_v1.Pod) -> _PeerPod | None:
        """Return the pod as an answer, or None if it is none or has no address yet."""
        addresses = addresses_of(pod)
        meta = pod.metadata
        if not addresses or not is_policy_target(pod) or is_mirror_pod(pod):
            return None
        space = self._namespaces.get(Key("", meta.namespace))
        if not query.matches(meta.namespace, meta.labels, space.metadata.labels if space is not None else {}):
            return None
        ports = query.ports(pod)
        return _PeerPod(_node_name(pod), addresses, ports) if ports else None

    def _publish_slice(self, name: str, bucket: int) -> None:
        """Publish a slice, or withdraw an empty one."""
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
        piece = PeerSlice(metadata=meta, query=name, peers=peers)
        self._slice_versions[name][ref] = self._versions.version(ref, piece)
        self.slices.set(piece)


def _slice_name(query: str, bucket: int) -> str:
    return f"{query}.{bucket}"


def _node_name(pod: core_v1.Pod) -> str:
    return pod.spec.node_name or ""


def _relevant_fields(pod: core_v1.Pod) -> tuple[object, ...]:
    """Return what of a pod matters here."""
    return _node_name(pod), pod.metadata.labels, pod.metadata.uid, addresses_of(pod), is_policy_target(pod)
