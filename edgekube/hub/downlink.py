"""Sends nodes the objects they may see, as deltas. Keys are node names, ALL_NODES and ENDPOINTS."""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

import msgspec

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.kinds import node_v1 as node_kinds
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import AnyResource, Key
from edgekube.api.types import core_v1
from edgekube.control.informer import Informers
from edgekube.control.object_cache import ObjectCache
from edgekube.control.on_demand import SAMPLES_PATH
from edgekube.control.reconcile import Controller
from edgekube.hub.diff import diff_versions, split_messages
from edgekube.hub.node_objects import PER_NODE_RESOURCES, NodeObjects
from edgekube.hub.object_refs import (
    SLICES,
    ObjectRef,
    resource_path,
)
from edgekube.hub.sessions import NodeSession, NodeSessions
from edgekube.hub.shared_objects import SharedObjects
from edgekube.lib.backoff import Backoff
from edgekube.transport.base import Disconnected, Message, Transport
from edgekube.transport.sequence import SequenceSender, compress
from edgekube.transport.topics import Topics
from edgekube.transport.wire import (
    MessageKind,
    ObjectDelta,
    Objects,
    Resync,
    SnapshotEnd,
    UsedServices,
    Written,
)

log = logging.getLogger(__name__)

ALL_NODES = ""
"""The key of what every node gets."""
ENDPOINTS = "/endpoints"
"""The key under which it is decided who gets which endpoints."""
WORKERS = 32
PENDING_SECONDS = 0.05
RESEND_SECONDS, MAX_RESEND_SECONDS = 1.0, 60.0
"""Seconds until something is sent again that the broker did not acknowledge: the first time, and at most."""
BROADCAST_RESOURCES: tuple[AnyResource, ...] = (
    core.SERVICES,
    node_kinds.RUNTIME_CLASSES,
    storage.CSI_DRIVERS,
)


class Downlink:
    """Computes and publishes deltas; `controller.queue.add(node)` has a node's replies sent."""

    def __init__(
        self,
        transport: Transport,
        topics: Topics,
        informers: Informers,
        sessions: NodeSessions,
        *,
        cron_pods: ObjectCache[core_v1.Pod],
    ) -> None:
        self._transport, self._topics, self._sessions = transport, topics, sessions
        self._resends = Backoff[str](first=RESEND_SECONDS, limit=MAX_RESEND_SECONDS)
        self._nodes = informers.of(core.NODES)
        self._outdated: set[str] = set()
        """Nodes whose own objects may differ from what they were sent."""
        self._has_begun = self._has_lost_broadcast = False
        self._compress = lru_cache(8)(compress)
        """Boards that come at the same time, or use the same Service, lack the same."""
        self.controller: Controller[str] = Controller("hub-downlink", self, workers=WORKERS)
        self._own, self._shared = (
            NodeObjects(informers, self._node_changed, cron_pods=cron_pods),
            SharedObjects(),
        )
        self.controller.wait_for(cron_pods)
        self._subscribe(informers)

    async def reconcile(self, key: str) -> float | None:
        """Send what `key` lacks."""
        if not self._has_begun:
            # What is there at the start, nodes get by their resync.
            self._has_begun = True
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
            # The node may still have its connection, and no reason to ask for what it lacks.
            log.info("%s: sending again: %s", key or "all nodes", error)
            return self._resends.next(key)
        self._resends.forget(key)
        return None

    def send_soon(self, key: str) -> None:
        """Have something sent that is not urgent: in a large fleet it waits for more of its kind."""
        self.controller.gather(key, len(self._nodes))

    def set_used(self, node: str, used: UsedServices) -> None:
        """Note which Services a node uses."""
        self._own.endpoints.set_used(node, used.services)
        self._node_changed(node, 0)

    async def broadcast_hello(self) -> None:
        """Tell every node that we are here, or that nothing got lost since."""
        await self._publish(
            self._topics.broadcast, [self._sessions.broadcast_sender.encode(MessageKind.HELLO)]
        )

    async def send_empty(self, node: str, session: NodeSession) -> None:
        """Say something empty: a node that missed the last message notices the gap."""
        await self._send_acknowledged(
            node, session, [session.sender.encode(MessageKind.OBJECTS, Objects(()))]
        )

    async def _sync_node(self, node: str, session: NodeSession) -> None:
        is_outdated = node in self._outdated
        self._outdated.discard(node)
        if self._nodes.get(Key("", node)) is None:
            pass  # A board that no Node belongs to is told nothing of the cluster.
        elif session.resync is not None:
            if self._shared.is_pending(ObjectRef(resource_path(core.NODES), "", node)):
                # A snapshot without its own Node would tell the board that it was removed.
                self.controller.queue.add_within(node, PENDING_SECONDS)
                return
            asked, session.resync = session.resync, None
            session.known_versions, session.is_synced = self._own.versions(node), True
            await self._send_acknowledged(node, session, self._snapshot(session, asked))
        elif session.is_synced and is_outdated:
            desired = self._own.versions(node)
            deltas = self._own.deltas(diff_versions(desired, session.known_versions), desired)
            try:
                await self._send_acknowledged(node, session, self._encode(session.sender, deltas))
            except Disconnected:
                self._outdated.add(node)
                raise
            # Known only once all of it went out: what did not is in the next difference again.
            session.known_versions = desired
        await self._send_replies(node, session)

    def _snapshot(self, session: NodeSession, asked: Resync) -> list[bytes]:
        """Return the answer to a resync. What is surplus goes by not being on the final list."""
        sender, desired, has = session.sender, session.known_versions, asked.digest.get
        equal, shared = self._shared.compare(asked.checksums)
        payloads = self._encode(sender, (delta for key, delta in shared.items() if has(key) != delta.version))
        found = diff_versions(desired, {ref: has(str(ref), "") for ref in desired})
        payloads += self._encode(sender, self._own.deltas(found, desired))
        digest = {key: delta.version for key, delta in shared.items()}
        digest |= {str(ref): version for ref, version in desired.items()}
        end = SnapshotEnd(digest, equal, self._sessions.broadcast_sender.seq)
        return [*payloads, sender.encode(MessageKind.SNAPSHOT_END, end)]

    def _encode(self, sender: SequenceSender, deltas: Iterable[ObjectDelta]) -> list[bytes]:
        bodies = (msgspec.msgpack.encode(Objects(batch)) for batch in split_messages(deltas))
        return [
            msgspec.msgpack.encode(sender.wrap(*self._compress(MessageKind.OBJECTS, body))) for body in bodies
        ]

    async def _send_replies(self, node: str, session: NodeSession) -> None:
        replies, topic = session.pending_replies, self._topics.to_node(node)
        while replies:
            await self._publish(topic, [session.sender.encode(*replies[0])])
            del replies[0]
        if session.written_seqs:
            done = frozenset(session.written_seqs)
            body = Written(session.receiver.epoch, tuple(sorted(done)))
            await self._publish(topic, [session.sender.encode(MessageKind.WRITTEN, body)])
            session.written_seqs -= done

    async def _sync_broadcast(self) -> None:
        payloads = self._encode(self._sessions.broadcast_sender, self._shared.take_changes())
        if self._has_lost_broadcast and not payloads:
            # Who did not get it sees the gap.
            payloads = [self._sessions.broadcast_sender.encode(MessageKind.HELLO)]
        self._has_lost_broadcast = True
        await self._publish(self._topics.broadcast, payloads)
        self._has_lost_broadcast = False

    async def _send_acknowledged(self, node: str, session: NodeSession, payloads: Sequence[bytes]) -> None:
        """Say something that the node acknowledges once it is on its disk."""
        if payloads:
            session.required_ack, session.sent_at = session.sender.seq, asyncio.get_running_loop().time()
            await self._publish(self._topics.to_node(node), payloads)

    async def _publish(self, topic: str, payloads: Sequence[bytes]) -> None:
        """Publish all at once, in the order of the calls: no broadcast may overtake a snapshot made before it."""
        sending = (self._transport.publish(Message(topic, payload)) for payload in payloads)
        for error in await asyncio.gather(*sending, return_exceptions=True):
            if error is not None:
                raise error

    def _node_changed(self, node: str, seconds: float) -> None:
        session = self._sessions.get(node)
        # The others get everything with their resync.
        if session is None or not session.is_synced:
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
