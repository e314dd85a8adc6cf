"""Sends nodes the objects they may see, as deltas. Keys are node names, ALL for the broadcast."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.kinds import node_v1 as node_kinds
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIMS
from edgekube.api.resource import AnyResource, Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.control.csi import attachable, attachment_name
from edgekube.control.dns import DNS_CONFIG
from edgekube.control.index import Index, node_of
from edgekube.control.informer import Informer, Informers
from edgekube.control.network_policy import PEER_SLICES_PATH
from edgekube.control.object_cache import ObjectCache
from edgekube.control.persistent_volumes import is_being_reclaimed, is_bound_to_claim, is_usable_on_node
from edgekube.control.reconcile import Controller
from edgekube.hub.diff import ObjectDiff, diff_versions, parse_object_ref, split_messages
from edgekube.hub.node_view import ViewVersions, object_delta
from edgekube.hub.object_refs import (
    ATTACHMENTS,
    CLAIMS,
    CONFIG_MAPS,
    NAMESPACES,
    PER_NODE,
    POLICIES,
    VOLUMES,
    ObjectRef,
    pod_references,
    resource_path,
    volume_secrets,
)
from edgekube.hub.policy_resolver import NetworkPolicyResolver
from edgekube.hub.sessions import NodeSession, NodeSessions
from edgekube.lib.backoff import Backoff
from edgekube.transport.base import Disconnected, Message, Transport
from edgekube.transport.sequence import SequenceSender
from edgekube.transport.topics import Topics
from edgekube.transport.wire import MessageKind, ObjectDelta, Objects, SnapshotEnd, Written

log = logging.getLogger(__name__)

ALL_NODES = ""
"""The key of what every node gets."""
DNS_CONFIG_MAP = ObjectRef(CONFIG_MAPS, *DNS_CONFIG)
"""What every node gets though no pod may name it."""
WORKERS = 4
RESEND_SECONDS, MAX_RESEND_SECONDS = 1.0, 60.0
"""Seconds until something is sent again that the broker did not acknowledge: the first time, and at most."""
PER_NODE_RESOURCES: tuple[AnyResource, ...] = (
    core.PODS, core.CONFIG_MAPS, core.SECRETS, core.PERSISTENT_VOLUME_CLAIMS, core.PERSISTENT_VOLUMES,
    networking.NETWORK_POLICIES, core.NAMESPACES, RESOURCE_CLAIMS, storage.VOLUME_ATTACHMENTS,
)  # fmt: skip
BROADCAST_RESOURCES: tuple[AnyResource, ...] = (
    core.SERVICES, discovery.ENDPOINT_SLICES, core.NODES, node_kinds.RUNTIME_CLASSES, storage.CSI_DRIVERS,
)  # fmt: skip


class Downlink:
    """Computes and publishes deltas; `controller.queue.add(node)` triggers it."""

    def __init__(
        self, transport: Transport, topics: Topics, informers: Informers, sessions: NodeSessions
    ) -> None:
        self._transport, self._topics, self._sessions = transport, topics, sessions
        self._resends = Backoff[str](first=RESEND_SECONDS, limit=MAX_RESEND_SECONDS)
        self._versions = ViewVersions()
        self._caches: dict[str, ObjectCache[Any]] = {
            resource_path(r): informers.of(r) for r in (*PER_NODE_RESOURCES, *BROADCAST_RESOURCES)
        }
        self._broadcast: dict[ObjectRef, str] | None = None
        """What all nodes were told; None while none was: those who come get it by their resync."""
        self._changed: set[ObjectRef] = set()
        """What may differ from that, so that a change costs the same however much there is."""
        pods: Informer[core_v1.Pod] = informers.of(core.PODS)
        # The indexes subscribe before the controller, so that it never reads outdated ones.
        self._pods_by_node = informers.index(core.PODS, node_of)
        self._pods_by_reference = Index(pods, lambda pod: pod_references(pod) if pod.spec.node_name else ())
        self._volumes_by_secret = Index(informers.of(core.PERSISTENT_VOLUMES), volume_secrets)
        self._released_volumes = Index(
            informers.of(core.PERSISTENT_VOLUMES),
            lambda volume: ["going"] if is_being_reclaimed(volume) else [],
        )
        self.controller: Controller[str] = Controller("hub-downlink", self, workers=WORKERS)
        self._policies = NetworkPolicyResolver(informers, self._versions, self.controller.queue.add)
        self._caches[PEER_SLICES_PATH] = self._policies.slices
        self._subscribe()

    async def reconcile(self, key: str) -> float | None:
        """Send what `key` lacks."""
        try:
            if key == ALL_NODES:
                await self._sync_broadcast()
            elif (session := self._sessions.get(key)) is not None:
                await self._sync_node(key, session)
        except Disconnected as error:
            # The node may still have its connection, and no reason to ask for what it lacks.
            log.info("%s: sending again: %s", key or "all nodes", error)
            return self._resends.next(key)
        self._resends.forget(key)
        return None

    async def broadcast_hello(self) -> None:
        """Tell every node that we are here, or that nothing got lost since."""
        await self._publish(self._topics.broadcast, self._sessions.broadcast_sender, MessageKind.HELLO)

    async def send_empty(self, node: str, session: NodeSession) -> None:
        """Say something empty: a node that missed the last message notices the gap."""
        await self._send_acknowledged(node, session, MessageKind.OBJECTS, Objects(()))

    async def _sync_node(self, node: str, session: NodeSession) -> None:
        if self._caches[resource_path(core.NODES)].get(Key("", node)) is None:
            # A board that no Node belongs to is told nothing of the cluster.
            await self._send_replies(node, session)
            return
        desired = self._node_objects(node)
        if session.resync_digest is not None:
            asked, session.resync_digest = session.resync_digest, None
            session.known_versions, session.is_synced = desired, True
            common = self._broadcast_objects()
            self._broadcast = common if self._broadcast is None else self._broadcast
            everything = {**common, **desired}
            known = {parse_object_ref(key): version for key, version in asked.items() if key.count("/") >= 3}
            # What is surplus goes by not being on the final list.
            await self._send_diff(
                node, session, ObjectDiff(diff_versions(everything, known).changed, ()), everything
            )
            digest = SnapshotEnd({str(ref): version for ref, version in everything.items()})
            await self._send_acknowledged(node, session, MessageKind.SNAPSHOT_END, digest)
        elif session.is_synced:
            # Known only once all of it went out: what did not is in the next difference again.
            await self._send_diff(node, session, diff_versions(desired, session.known_versions), desired)
            session.known_versions = desired
        await self._send_replies(node, session)

    async def _send_replies(self, node: str, session: NodeSession) -> None:
        replies = session.pending_replies
        while replies:
            await self._publish(self._topics.to_node(node), session.sender, *replies[0])
            del replies[0]
        if session.written_seqs:
            done = frozenset(session.written_seqs)
            body = Written(session.receiver.epoch, tuple(sorted(done)))
            await self._publish(self._topics.to_node(node), session.sender, MessageKind.WRITTEN, body)
            session.written_seqs -= done

    async def _sync_broadcast(self) -> None:
        touched, self._changed = self._changed, set()
        told = self._broadcast
        if told is None:
            self._broadcast = self._broadcast_objects()
            return
        desired: dict[ObjectRef, str] = {}
        for ref in touched:
            self._add_version(desired, ref)
        found = diff_versions(desired, {ref: told[ref] for ref in touched if ref in told})
        try:
            for batch in split_messages(self._deltas(found, desired)):
                await self._publish(
                    self._topics.broadcast,
                    self._sessions.broadcast_sender,
                    MessageKind.OBJECTS,
                    Objects(batch),
                )
        except Disconnected:
            self._changed |= touched
            raise
        told.update(desired)
        for ref in found.removed:
            del told[ref]

    async def _send_diff(
        self, node: str, session: NodeSession, found: ObjectDiff, desired: Mapping[ObjectRef, str]
    ) -> None:
        for batch in split_messages(self._deltas(found, desired)):
            await self._send_acknowledged(node, session, MessageKind.OBJECTS, Objects(batch))

    async def _send_acknowledged(
        self, node: str, session: NodeSession, kind: MessageKind, body: object
    ) -> None:
        """Say something that the node acknowledges once it is on its disk."""
        session.required_ack, session.sent_at = session.sender.seq + 1, asyncio.get_running_loop().time()
        await self._publish(self._topics.to_node(node), session.sender, kind, body)

    async def _publish(
        self, topic: str, sender: SequenceSender, kind: MessageKind, body: object = None
    ) -> None:
        await self._transport.publish(Message(topic, sender.encode(kind, body)))

    def _deltas(self, found: ObjectDiff, desired: Mapping[ObjectRef, str]) -> Iterable[ObjectDelta]:
        for ref in found.changed:
            obj = self._caches[ref.path].get(Key(ref.namespace, ref.name))
            if obj is not None:
                yield object_delta(ref, desired[ref], obj)
        for ref in found.removed:
            yield ObjectDelta(ref.path, ref.namespace, ref.name, "", b"")

    def _node_objects(self, node: str) -> dict[ObjectRef, str]:
        """Return what a node should have of its own: its pods, and what they refer to."""
        pods = resource_path(core.PODS)
        desired: dict[ObjectRef, str] = {}
        held = self._pods_by_node.of(node)
        desired |= self._policies.node_objects(node, held)
        self._add_version(desired, DNS_CONFIG_MAP)
        for pod in held:
            wanted = ObjectRef(pods, *key_of(pod))
            for ref in (*pod_references(pod), wanted):
                obj = self._caches[ref.path].get(Key(ref.namespace, ref.name))
                if obj is None:
                    continue
                desired[ref] = self._versions.version(ref, obj)
                if ref.path == CLAIMS and obj.spec.volume_name:
                    for needed in self._behind_claim(node, obj):
                        self._add_version(desired, needed)
        for volume in self._released_volumes.of("going"):
            if self._has_volume_data(node, volume):
                self._add_version(desired, ObjectRef(VOLUMES, *key_of(volume)))
        return desired

    def _behind_claim(self, node: str, claim: core_v1.PersistentVolumeClaim) -> Iterable[ObjectRef]:
        """Yield a claim's volume and what it is mounted with; anybody may name another's volume in a claim."""
        yield ObjectRef(VOLUMES, "", claim.spec.volume_name)
        volume = self._caches[VOLUMES].get(Key("", claim.spec.volume_name))
        if volume is not None and is_bound_to_claim(volume, claim):
            yield from volume_secrets(volume)
            if source := attachable(volume.spec):
                yield ObjectRef(ATTACHMENTS, "", attachment_name(source, node))

    def _add_version(self, desired: dict[ObjectRef, str], ref: ObjectRef) -> None:
        obj = self._caches[ref.path].get(Key(ref.namespace, ref.name))
        if obj is not None:
            desired[ref] = self._versions.version(ref, obj)

    def _has_volume_data(self, node: str, volume: core_v1.PersistentVolume) -> bool:
        """Tell whether a volume's data is on that node, whose turn it is to remove it."""
        found = self._caches[resource_path(core.NODES)].get(Key("", node))
        return (
            found is not None
            and volume.spec.node_affinity is not None
            and is_usable_on_node(volume, node, found.metadata.labels)
        )

    def _broadcast_objects(self) -> dict[ObjectRef, str]:
        desired = {}
        for resource in BROADCAST_RESOURCES:
            path = resource_path(resource)
            for obj in self._caches[path]:
                ref = ObjectRef(path, *key_of(obj))
                desired[ref] = self._versions.version(ref, obj)
        return desired

    def _subscribe(self) -> None:
        for path, copy in self._caches.items():
            copy.subscribe(self._change_handler(path))
            self.controller.watch(copy, self._affected_nodes(path))

    def _affected_nodes(self, path: str) -> Callable[[Object], Iterable[str]]:
        if path not in PER_NODE:
            return lambda _obj: (ALL_NODES,)
        if path in {resource_path(core.PODS), ATTACHMENTS}:
            return node_of
        if path == VOLUMES:
            return self._nodes_of_volume
        if path == PEER_SLICES_PATH:
            return self._policies.nodes_using
        if path in {POLICIES, NAMESPACES}:
            return lambda _obj: ()  # Who has to look at them, the policies' facts say.
        return lambda obj: self._nodes_using(ObjectRef(path, *key_of(obj)))

    def _nodes_using(self, ref: ObjectRef) -> set[str]:
        """Return the nodes that get an object because their pods name it, or because all get it."""
        users = {pod.spec.node_name for pod in self._pods_by_reference.of(ref)}
        users.update(*map(self._nodes_of_volume, self._volumes_by_secret.of(ref)))
        return users | set(dict(self._sessions)) if ref == DNS_CONFIG_MAP else users

    def _nodes_of_volume(self, volume: Any) -> Iterable[str]:
        """Return the nodes that use a volume, and those that have to remove it."""
        ref = volume.spec.claim_ref
        users = self._pods_by_reference.of(ObjectRef(CLAIMS, ref.namespace, ref.name)) if ref else ()
        nodes = {pod.spec.node_name for pod in users}
        if is_being_reclaimed(volume):
            nodes |= {name for name in dict(self._sessions) if self._has_volume_data(name, volume)}
        return nodes

    def _change_handler(self, path: str) -> Callable[[Object | None, Object | None], None]:
        common = path in {resource_path(resource) for resource in BROADCAST_RESOURCES}

        def note(old: Object | None, new: Object | None) -> None:
            obj = old if new is None else new
            if obj is None:
                return
            ref = ObjectRef(path, *key_of(obj))
            if new is None:
                self._versions.forget(ref)
            if common:
                self._changed.add(ref)

        return note
