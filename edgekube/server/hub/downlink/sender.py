"""Sends each node the API objects that it needs.

A node normally receives only changes. When it requests a resynchronization, it receives a snapshot. Objects
that every node needs, such as Nodes and Services, are broadcast on one MQTT topic. All other objects are sent
on the topic of each node that needs them. `hub.sessions.resync_state` explains the protocol.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import msgspec

from edgekube.api.edge.endpoints_on_demand import SAMPLES_PATH
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.kinds import node_v1 as node_kinds
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import AnyResource, Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.informer import Informers
from edgekube.client.control.object_cache import Lister, ObjectCache
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.client.control.reconcile import Controller
from edgekube.lib.backoff import Backoff
from edgekube.lib.tasks import gather_outcomes
from edgekube.protocol.base import Disconnected, Message, Transport
from edgekube.protocol.digest import BUCKETS, bucket_of, checksum_of, equal_buckets
from edgekube.protocol.sequence import SequenceSender, compress
from edgekube.protocol.topics import Topics
from edgekube.protocol.wire import (
    MessageKind,
    ObjectDelta,
    Objects,
    Resync,
    SnapshotEnd,
    UsedServices,
    Written,
)
from edgekube.server.hub.downlink.diff import ObjectDiff, diff_versions, split_messages
from edgekube.server.hub.downlink.kept_objects import KeptObjects
from edgekube.server.hub.downlink.node_objects import PER_NODE_RESOURCES, NodeObjects
from edgekube.server.hub.downlink.node_view import content_version, object_delta
from edgekube.server.hub.object_refs import (
    SLICES,
    ObjectRef,
    resource_path,
)
from edgekube.server.hub.sessions import resync_state
from edgekube.server.hub.sessions.registry import NodeSession, NodeSessions
from edgekube.server.hub.sessions.resync_state import SyncAction

log = logging.getLogger(__name__)

ALL_NODES = ""
"""The queue key of the broadcast."""
ENDPOINTS = "/endpoints"
"""The queue key of the decision about which nodes receive which endpoints."""
WORKERS = 32
POSTPONE_SECONDS = 0.05
"""The delay before a postponed snapshot is tried again."""
RESEND_SECONDS = 1.0
"""The first delay before messages that the broker did not acknowledge are sent again."""
MAX_RESEND_SECONDS = 60.0
BROADCAST_RESOURCES: tuple[AnyResource, ...] = (
    core.SERVICES,
    node_kinds.RUNTIME_CLASSES,
    storage.CSI_DRIVERS,
)


class SharedObjects:
    """Holds the API objects that were broadcast to all nodes, and the changes not yet broadcast.

    The objects are grouped into buckets with checksums (see `protocol.digest`). The cost of a change does
    not depend on the number of objects.
    """

    def __init__(self, errors: ObjectErrors) -> None:
        self._errors = errors
        self._changed: dict[ObjectRef, Object | None] = {}
        self._buckets: dict[int | None, dict[str, ObjectDelta]] = {}
        self._sums = [0] * BUCKETS

    def follow(self, path: str, cache: Lister[Object]) -> None:
        """Subscribe to an informer's cache, so that its API objects are broadcast to all nodes.

        `path` is the resource path of the objects, such as `v1/services`.
        """

        def changed(old: Object | None, new: Object | None) -> None:
            if obj := new or old:
                self._changed[ObjectRef(path, *key_of(obj))] = new

        cache.subscribe(changed)

    def take_changes(self) -> list[ObjectDelta]:
        """Return the API objects that changed since the last call, and mark them as broadcast."""
        changed = self._changed
        self._changed = {}
        deltas = []
        for ref, obj in changed.items():
            if obj is None:
                deltas.append(ObjectDelta(*ref, "", b""))
                continue
            with self._errors.isolate(obj, component="hub"):
                deltas.append(object_delta(ref, content_version(ref.path, obj), obj))
        return [delta for delta in deltas if self._store(delta)]

    def is_pending(self, ref: ObjectRef) -> bool:
        """Return True if a new API object has not been broadcast to the nodes yet."""
        return ref in self._changed and str(ref) not in self._buckets.get(bucket_of(str(ref)), ())

    def compare(self, checksums: bytes) -> tuple[bytes, Mapping[str, ObjectDelta]]:
        """Find the broadcast API objects that may be out of date on a node.

        The objects are grouped into hash buckets, and `checksums` holds the node's checksum for each bucket.

        Returns:
            The numbers of the buckets whose checksums match, and all objects outside these buckets by key.
        """
        equal = equal_buckets(checksums, self._sums)
        others: dict[str, ObjectDelta] = {}
        for bucket in self._buckets.keys() - set(equal):
            others |= self._buckets[bucket]
        return equal, others

    def _store(self, delta: ObjectDelta) -> bool:
        """Store a changed API object, and update the checksum of the hash bucket that contains it.

        Returns:
            False if this version of the object was already stored.
        """
        key = delta.key
        bucket = bucket_of(key)
        objects = self._buckets.setdefault(bucket, {})
        previous_version = objects[key].version if key in objects else ""
        if previous_version == delta.version:
            return False
        if delta.raw:
            objects[key] = delta
        else:
            del objects[key]
        if bucket is not None:
            for version in filter(None, (previous_version, delta.version)):
                self._sums[bucket] ^= checksum_of(key, version)
        return True


class Downlink:
    """Publishes all messages from the server to nodes.

    Each key in its work queue is a node name, ALL_NODES (for broadcasts) or ENDPOINTS (for EndpointSlice
    changes).
    """

    def __init__(
        self,
        transport: Transport,
        topics: Topics,
        informers: Informers,
        sessions: NodeSessions,
        *,
        cron_pods: ObjectCache[core_v1.Pod],
    ) -> None:
        self._transport = transport
        self._topics = topics
        self._sessions = sessions
        self._resends = Backoff[str](first=RESEND_SECONDS, limit=MAX_RESEND_SECONDS)
        self._nodes = informers.of(core.NODES)
        self._outdated: set[str] = set()
        """The nodes whose objects may have changed since they were last sent."""
        self._has_started = False
        self._has_lost_broadcast = False
        self._compress = lru_cache(8)(compress)
        """Nodes that connect at the same time or use the same Service often receive identical bodies."""
        self.controller: Controller[str] = Controller("hub-downlink", self, workers=WORKERS)
        self._own = NodeObjects(informers, self._node_changed, cron_pods=cron_pods)
        self._shared = SharedObjects(informers.errors)
        self._kept = KeptObjects(
            informers, (*PER_NODE_RESOURCES, *BROADCAST_RESOURCES), exists=self._own.exists
        )
        self._kept.on_release(self._request_resyncs)
        self.controller.wait_for(cron_pods)
        self._subscribe(informers)

    async def reconcile(self, key: str) -> float | None:
        """Send the pending messages for `key`, which is a node name, ALL_NODES or ENDPOINTS.

        Returns:
            The seconds until the next attempt, or None if no further attempt is needed.
        """
        if not self._has_started:
            # The initial objects are not broadcast, because every node receives them in its snapshot.
            self._has_started = True
            self._own.endpoints.update(asyncio.get_running_loop().time())
            self._shared.take_changes()
        if key == ENDPOINTS:
            return self._own.endpoints.update(asyncio.get_running_loop().time())
        try:
            if key == ALL_NODES:
                await self._sync_broadcast()
            elif (session := self._sessions.get(key)) is not None:
                await self._sync_node(key, session)
        except Disconnected as error:
            # The hub must retry. The node may still be connected, and then it does not request a resync.
            log.info("sending objects to %s failed and will be retried: %s", key or "all nodes", error)
            return self._resends.next(key)
        self._resends.forget(key)
        return None

    def send_now(self, node: str) -> None:
        """Schedule the sending of a node's pending messages."""
        self.controller.queue.add(node)

    def send_soon(self, key: str) -> None:
        """Schedule the sending of non-urgent messages to nodes.

        In a large fleet, these messages are delayed and sent in batches.
        """
        self.controller.add_batched(key, len(self._nodes))

    def set_used(self, node: str, used: UsedServices) -> None:
        """Record the Services whose endpoints a node needs."""
        self._own.endpoints.set_used(node, used.services)
        self._node_changed(node, 0)

    async def broadcast_hello(self) -> None:
        """Broadcast a HELLO message, from which nodes detect that they have missed messages.

        The message carries the broadcast sequence number and the epoch, which identifies the server's current
        connection to the MQTT broker.
        """
        await self._publish(
            self._topics.broadcast, [self._sessions.broadcast_sender.encode(MessageKind.HELLO)]
        )

    async def send_probe(self, node: str, session: NodeSession) -> None:
        """Send a node an empty OBJECTS message, so that it can detect a lost message.

        If the node missed the previous message, it sees a gap in the sequence numbers.
        """
        session.sync = resync_state.probe_sent(session.sync)
        await self._send_acknowledged(
            node, session, [session.sender.encode(MessageKind.OBJECTS, Objects(()))]
        )

    async def _sync_node(self, node: str, session: NodeSession) -> None:
        action = resync_state.plan(
            session.sync,
            node_exists=self._nodes.get(Key("", node)) is not None,
            node_is_pending=self._shared.is_pending(ObjectRef(resource_path(core.NODES), "", node)),
            has_changes=node in self._outdated,
        )
        self._outdated.discard(node)
        if action is SyncAction.POSTPONE:
            self.controller.queue.add_within(node, POSTPONE_SECONDS)
            return
        if action is SyncAction.SEND_SNAPSHOT:
            await self._send_snapshot(node, session)
        elif action is SyncAction.SEND_CHANGES:
            await self._send_changes(node, session)
        await self._send_replies(node, session)

    async def _send_snapshot(self, node: str, session: NodeSession) -> None:
        request = session.sync.request
        assert request is not None
        # The state changes first, so that changes and requests that arrive while sending are not lost.
        session.sync = resync_state.snapshot_sent(session.sync)
        session.known_versions = self._own.versions(node)
        await self._send_acknowledged(node, session, self._encode_snapshot(session, request))

    async def _send_changes(self, node: str, session: NodeSession) -> None:
        desired = self._own.versions(node)
        diff = diff_versions(desired, session.known_versions)
        removed = tuple(ref for ref in diff.removed if not self._kept.contains(ref))
        deltas = self._own.deltas(ObjectDiff(diff.changed, removed), desired)
        try:
            await self._send_acknowledged(node, session, self._encode(session.sender, deltas))
        except Disconnected:
            self._outdated.add(node)
            raise
        # The versions are recorded last, so that the next attempt after a failure sends these objects again.
        session.known_versions = desired

    def _encode_snapshot(self, session: NodeSession, request: Resync) -> list[bytes]:
        """Return the messages that bring a node's API objects up to date after its resync request.

        The objects that are broadcast to all nodes are grouped into hash buckets. The last message has two
        lists: the buckets that are already up to date on the node, and all other objects that the node should
        have. The node deletes every object that neither list covers.
        """
        sender = session.sender
        desired = session.known_versions
        equal_buckets, shared = self._shared.compare(request.checksums)
        changed_shared = (delta for key, delta in shared.items() if request.digest.get(key) != delta.version)
        payloads = self._encode(sender, changed_shared)
        difference = diff_versions(desired, {ref: request.digest.get(str(ref), "") for ref in desired})
        payloads += self._encode(sender, self._own.deltas(difference, desired))
        digest = {key: delta.version for key, delta in shared.items()}
        digest |= {str(ref): version for ref, version in desired.items()}
        kept = self._kept.among(request.digest.keys() - digest.keys())
        end = SnapshotEnd(digest, equal_buckets, self._sessions.broadcast_sender.seq, kept)
        return [*payloads, sender.encode(MessageKind.SNAPSHOT_END, end)]

    def _encode(self, sender: SequenceSender, deltas: Iterable[ObjectDelta]) -> list[bytes]:
        bodies = (msgspec.msgpack.encode(Objects(batch)) for batch in split_messages(deltas))
        return [
            msgspec.msgpack.encode(sender.wrap(*self._compress(MessageKind.OBJECTS, body))) for body in bodies
        ]

    async def _send_replies(self, node: str, session: NodeSession) -> None:
        replies = session.pending_replies
        topic = self._topics.to_node(node)
        while replies:
            await self._publish(topic, [session.sender.encode(*replies[0])])
            del replies[0]
        epoch = session.receiver.epoch
        # The numbers of an earlier agent process would confirm unrelated reports of the current one.
        session.written = {each for each in session.written if each.epoch == epoch}
        if written := frozenset(session.written):
            body = Written(epoch, tuple(sorted(each.seq for each in written)))
            await self._publish(topic, [session.sender.encode(MessageKind.WRITTEN, body)])
            session.written -= written

    async def _sync_broadcast(self) -> None:
        payloads = self._encode(self._sessions.broadcast_sender, self._shared.take_changes())
        if self._has_lost_broadcast and not payloads:
            # Nodes that missed the failed broadcast detect the gap and request a resync.
            payloads = [self._sessions.broadcast_sender.encode(MessageKind.HELLO)]
        self._has_lost_broadcast = False
        try:
            await self._publish(self._topics.broadcast, payloads)
        except BaseException:
            self._has_lost_broadcast = True
            raise

    async def _send_acknowledged(self, node: str, session: NodeSession, payloads: Sequence[bytes]) -> None:
        """Publish messages to a node, which must acknowledge them after writing them to its disk."""
        if payloads:
            now = asyncio.get_running_loop().time()
            session.sync = resync_state.objects_sent(session.sync, session.sender.seq, now=now)
            await self._publish(self._topics.to_node(node), payloads)

    async def _publish(self, topic: str, payloads: Sequence[bytes]) -> None:
        """Publish MQTT messages on a topic.

        The messages are published concurrently instead of one after another. A later broadcast therefore
        cannot overtake the messages that carry a node's snapshot of API objects.
        """
        sending = (self._transport.publish(Message(topic, payload)) for payload in payloads)
        for error in await gather_outcomes(*sending):
            if error is not None:
                raise error

    def _request_resyncs(self) -> None:
        """Make all nodes request a resync, by leaving a gap in the sequence numbers of the broadcast.

        The hub does not track which objects the nodes have kept because of a quarantine. A resync removes
        those that are no longer needed.
        """
        self._sessions.broadcast_sender.seq += 1
        self._has_lost_broadcast = True
        self.controller.queue.add(ALL_NODES)

    def _node_changed(self, node: str, seconds: float) -> None:
        session = self._sessions.get(node)
        # An unsynced node receives the change in its next snapshot.
        if session is None or not session.sync.is_tracked:
            return
        self._outdated.add(node)
        if seconds:
            self.controller.queue.add_within(node, seconds)
        else:
            self.controller.queue.add(node)

    def _subscribe(self, informers: Informers) -> None:
        for resource in (*PER_NODE_RESOURCES, *BROADCAST_RESOURCES, core.NODES):
            self.controller.wait_for(informers.of(resource))
        self.controller.watch(informers.of(discovery.ENDPOINT_SLICES), lambda _slice: (ENDPOINTS,))
        urgent: dict[str, ObjectCache[Any]] = {resource_path(r): informers.of(r) for r in BROADCAST_RESOURCES}
        urgent |= {SLICES: self._own.endpoints.shared, SAMPLES_PATH: self._own.endpoints.samples}
        for path, cache in urgent.items():
            self._shared.follow(path, cache)
            cache.subscribe(lambda _old, _new: self.controller.queue.add(ALL_NODES))
        self._shared.follow(resource_path(core.NODES), self._nodes)
        self._nodes.subscribe(lambda _old, _new: self.send_soon(ALL_NODES))
