"""
The agent's end of the wire.

The cluster cache is filled from this node's disk at start and from the hub's deltas later; a delta counts
as received once it is on disk. Whatever may have been missed (a reconnect, a gap in the numbers, a
new hub) is made good by a resync: we send what we have, the hub sends the difference.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Collection, Hashable, Iterable
from pathlib import Path

import msgspec

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.control.cluster_cache import ClusterCache
from edgekube.control.cron_pods import is_offline_run
from edgekube.control.reporter import NodeEvent
from edgekube.lib.clock import Clock
from edgekube.lib.decoding import MalformedData, decode_msgpack
from edgekube.node.link.event_journal import EventJournal
from edgekube.node.link.event_rate_limit import EventRateLimit
from edgekube.node.link.inbound import Inbound
from edgekube.node.link.local_readiness import LocalReadiness
from edgekube.node.link.outbox import Outbox
from edgekube.node.link.requests import Requests
from edgekube.node.link.tokens import Tokens
from edgekube.transport.base import ConnectionState, Disconnected, Message, StreamHandler, Transport
from edgekube.transport.digest import shorten
from edgekube.transport.sequence import MessageDispatcher, SequenceSender, encode
from edgekube.transport.stats_delta import encode_delta
from edgekube.transport.streams import StreamServer
from edgekube.transport.topics import Topics
from edgekube.transport.wire import (
    MAX_BUNDLED,
    MAX_USED_SERVICES,
    POD_LEASE_REQUEST,
    Ack,
    Bundle,
    DuplicateAgent,
    Envelope,
    MessageKind,
    MirrorPod,
    NodeStatusReport,
    PodCertificate,
    PodCertificateOrder,
    PodStatusReport,
    PodStatusWanted,
    PodTerminated,
    Reply,
    Request,
    Resync,
    StatsReport,
    StatsWanted,
    UsedServices,
    VolumeDeleted,
    Written,
)

log = logging.getLogger(__name__)

ASK_AGAIN = 5.0
"""Seconds without an answer after which a resync is asked for again, doubled up to ASK_LIMIT."""
ASK_LIMIT = 60.0
ASK_PAUSE = 0.5
"""Seconds between two resyncs, whatever happens."""
MAX_BUNDLED_BYTES = 16 << 10
"""A larger report travels alone."""
GOODBYE_TIMEOUT = 2.0


class NodeLink:
    """
    Fills `cache`, implements `control.reporter.Reporter`. `run` also runs the transport.

    The transport's will should be an empty message on `Topics(cluster).gone(node)`.
    """

    name = "link"

    def __init__(
        self, transport: Transport, cluster: str, node: str, directory: Path, *, clock: Clock = time.time,
        epoch: str = "",
    ) -> None:  # fmt: skip
        topics = Topics(cluster)
        self._transport, self._topics, self._node = transport, topics, node
        self._sender = SequenceSender(epoch or secrets.token_hex(6))
        self._outbox, self._talk = Outbox(), EventRateLimit(clock)
        self.events = EventJournal(self._outbox, node)
        self.requests = Requests(self._request)
        self._tokens = Tokens(self.requests.request, clock)
        self._told, self._ask, self._up = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._asking = self._unasked = False
        self._acceptor: StreamServer | None = None
        self._inbound = Inbound(
            directory,
            want=self._want,
            satisfied=self._satisfied,
            acknowledge=self._acknowledge,
            hub_changed=self._report_again,
        )
        self._inbound.subscribe(transport, topics, node)
        self.switch.register(MessageKind.WRITTEN, Written, lambda _e, body: self._confirmed(body))
        self.switch.register(MessageKind.REPLY, Reply, lambda _e, body: self.requests.answer(body))
        self.switch.register(
            MessageKind.DUPLICATE_AGENT, DuplicateAgent, lambda _e, body: self._duplicate_found(body)
        )
        self.switch.register(
            MessageKind.STATS_WANTED, StatsWanted, lambda _e, _body: self._send_whole_stats()
        )
        self.switch.register(MessageKind.POD_STATUS_WANTED, PodStatusWanted, self._repeat_pod_status)
        self._sent_summary, self._used = b"", UsedServices(None)
        self.refused = asyncio.Event()
        """Set when the hub says that another agent runs with this key, and was there first."""
        self.cache.pods.subscribe(self._pod_changed)
        self._readiness = LocalReadiness(self.cache, node)
        transport.on_connection_change(self._state)

    @property
    def cache(self) -> ClusterCache:
        """What this node may know."""
        return self._inbound.desired.cache

    @property
    def switch(self) -> MessageDispatcher:
        """Counts malformed messages and unknown kinds."""
        return self._inbound.switch

    @property
    def connected(self) -> bool:
        """Whether there is a broker now."""
        return self._up.is_set()

    @property
    def in_sync(self) -> bool:
        """Whether there is a broker, and the hub behind it has answered."""
        return self.connected and not self._asking

    @property
    def reported_node(self) -> bytes:
        """The Node as last reported (JSON); empty before that."""
        item = self._outbox.get("node")
        return item.body.raw if item and isinstance(item.body, NodeStatusReport) else b""

    @property
    def unconfirmed(self) -> int:
        """How many reports the hub has not confirmed."""
        return len(self._outbox)

    async def wait_connected(self) -> None:
        """Return when there is a broker."""
        await self._up.wait()

    def serve_streams(self, handler: StreamHandler) -> None:
        """Serve logs, exec, attach and port-forward with `handler`; call before `run`."""
        self._acceptor = StreamServer(self._transport, self._topics, self._node, handler)

    async def run(self) -> None:
        """Keep cache and hub up to date until cancelled; says goodbye then."""
        # The transport outlives the other tasks by a moment, for the goodbye.
        carrier = asyncio.create_task(self._transport.run(), name="transport")
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(_follow(carrier), name="link-transport")
                group.create_task(self._inbound.save(), name="link-disk")
                group.create_task(self._tell(), name="link-reports")
                group.create_task(self._resync(), name="link-resync")
                if self._acceptor is not None:
                    group.create_task(self._acceptor.run(), name="link-streams")
        finally:
            await self._goodbye()
            carrier.cancel()
            await asyncio.wait((carrier,))

    # --- Reporter

    def pod_status(self, key: Key, uid: str, status: core_v1.PodStatus) -> None:
        """Report a pod's status; only the newest of a pod matters."""
        self._readiness.observe(uid, status)
        if (pod := self.cache.pods.get(key)) is not None and is_offline_run(pod):
            return
        report = PodStatusReport(key.namespace, key.name, uid, msgspec.json.encode(status))
        self._put(("pod", uid), MessageKind.POD_STATUS, report, kept=True)

    def pod_gone(self, key: Key, uid: str) -> None:
        """Report that a pod being deleted has ended and left nothing behind."""
        self._outbox.drop([("pod", uid)])
        self._put(("gone", uid), MessageKind.POD_TERMINATED, PodTerminated(key.namespace, key.name, uid))

    def volume_gone(self, name: str, uid: str) -> None:
        """Report that the data of a volume being deleted are removed."""
        self._put(("volume", uid), MessageKind.VOLUME_DELETED, VolumeDeleted(name, uid))

    def mirror_pod(self, pod: core_v1.Pod) -> None:
        """Ask for a mirror of a static pod; harmless when there is one."""
        self._put(("mirror", pod.metadata.uid), MessageKind.MIRROR_POD, MirrorPod(msgspec.json.encode(pod)))

    def node_status(self, node: core_v1.Node) -> None:
        """Report labels, annotations, taints and status of this node."""
        self._put("node", MessageKind.NODE_STATUS, NodeStatusReport(msgspec.json.encode(node)), kept=True)

    def event(self, event: NodeEvent) -> None:
        """Report an event; repeats are counted, the rate is bounded."""
        heard = self._talk.count_event(event)
        if heard is not None:
            report, wait = heard
            due = asyncio.get_running_loop().time() + wait
            self.events.add(report, due=None if self.events.is_local(event) else due)
            self._told.set()

    def stats(self, summary: bytes) -> None:
        """Report resource usage; an older report that was not sent yet is forgotten."""
        self._put("stats", MessageKind.STATS, StatsReport(summary), kept=True, confirmed=False)

    def used_services(self, services: Collection[Key] | None) -> None:
        """Report the Services whose endpoints this node needs; None: all."""
        is_listed = services is not None and len(services) <= MAX_USED_SERVICES
        self._used = UsedServices(tuple(sorted(services or ())) if is_listed else None)
        self._put("services", MessageKind.USED_SERVICES, self._used)

    async def service_account_token(
        self, key: Key, audience: str, seconds: int, pod: core_v1.Pod
    ) -> tuple[str, str]:
        """Return a token for ServiceAccount `key` bound to `pod`, and its expiry; raises Disconnected."""
        return await self._tokens.get(key, audience, seconds, pod)

    async def pod_certificate(self, order: PodCertificateOrder) -> PodCertificate:
        """Return the certificate for a pod's key; raises Disconnected, also while it is not issued."""
        return await self.requests.pod_certificate(order)

    async def renew_pod_leases(self) -> Collection[str]:
        """Return the uids of the pods with `when-cut-off: stop` that may run on; raises Disconnected."""
        try:
            return decode_msgpack(await self.requests.request(POD_LEASE_REQUEST, b""), frozenset[str])
        except MalformedData as error:
            raise Disconnected(f"the pods' leases are malformed: {error}") from error

    # --- Sending

    def _put(
        self, slot: Hashable, kind: MessageKind, body: object, *, kept: bool = False, confirmed: bool = True,
    ) -> None:  # fmt: skip
        self._outbox.put(slot, kind, body, kept=kept, confirmed=confirmed)
        self._told.set()

    def _acknowledge(self, ack: Ack) -> None:
        self._put("ack", MessageKind.ACK, ack, confirmed=False)

    def _request(self, request: Request) -> None:
        if not self.connected:
            raise Disconnected(self._node)
        self._put(("request", request.id), MessageKind.REQUEST, request, confirmed=False)

    async def _tell(self) -> None:
        """Send what is due, while there is a connection."""
        loop = asyncio.get_running_loop()
        while True:
            await self._up.wait()
            self._told.clear()
            slots = self._outbox.due(loop.time())[:MAX_BUNDLED]
            if slots:
                await asyncio.gather(*map(self._send, self._encode(slots)))
                continue
            try:
                async with asyncio.timeout_at(self._outbox.next_due()):
                    await self._told.wait()
            except TimeoutError:
                continue

    def _encode(self, slots: Iterable[Hashable]) -> list[bytes]:
        """Return the messages that tell these slots; one for all costs fewer bytes, and the hub less time."""
        sender, messages = self._sender, []
        for slot in slots:
            if item := self._outbox.get(slot):
                kind, body = self._shortened(item.kind, item.body)
                messages.append(sender.wrap(kind, msgspec.msgpack.encode(body)))
                self._outbox.sent(slot, sender.seq, asyncio.get_running_loop().time())
        are_small = all(len(each.body) <= MAX_BUNDLED_BYTES for each in messages)
        if len(messages) > 1 and are_small:
            return [encode(sender.epoch, sender.seq, MessageKind.BUNDLE, Bundle(tuple(messages)))]
        return [
            encode(each.epoch, each.seq, MessageKind(each.kind), msgspec.Raw(each.body)) for each in messages
        ]

    async def _send(self, payload: bytes) -> None:
        try:
            await self._transport.publish(Message(self._topics.from_node(self._node), payload))
        except Disconnected as error:
            log.debug("not sent: %s", error)  # What matters is due again later.

    def _shortened(self, kind: MessageKind, body: object) -> tuple[MessageKind, object]:
        """Return a report as it travels: statistics as their difference to those sent before."""
        if not isinstance(body, StatsReport):
            return kind, body
        delta, self._sent_summary = encode_delta(self._sent_summary, body.summary), body.summary
        return (kind, body) if delta is None else (MessageKind.STATS_DELTA, delta)

    def _send_whole_stats(self) -> None:
        if item := self._outbox.get("stats"):
            self._sent_summary, item.done, item.due = b"", False, 0.0
            self._told.set()

    def _repeat_pod_status(self, _envelope: Envelope, body: PodStatusWanted) -> None:
        self._outbox.repeat(("pod", uid) for uid in body.uids)
        self._told.set()

    def _confirmed(self, body: Written) -> None:
        if body.epoch == self._sender.epoch:
            self._outbox.confirm(body.seqs)

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if old is not None and (new is None or new.metadata.uid != old.metadata.uid):
            uid = old.metadata.uid
            self._outbox.drop([("pod", uid), ("gone", uid)])
            self._tokens.forget(uid)
            self._readiness.forget(uid)

    # --- Presence and resync

    def _state(self, state: ConnectionState) -> None:
        if state is ConnectionState.DISCONNECTED:
            self._up.clear()
            return
        self._inbound.restart()
        self._up.set()
        self._outbox.again(everything=False)
        self._told.set()
        self._want()

    def _duplicate_found(self, body: DuplicateAgent) -> None:
        if body.epoch == self._sender.epoch:
            self.refused.set()
            return
        message = "A second board connected with a copy of this node's key, and is refused. See: edgekube board list"
        self.event(
            NodeEvent("v1/nodes", Key("", self._node), self._node, "Warning", "DuplicateBoard", message)
        )
        # The other one has reported in our name.
        self._report_again()
        self._want()

    def _report_again(self) -> None:
        """A new hub's store may lack what the old one confirmed: after a power cut, or a restore."""
        self._outbox.again(everything=True)
        self._told.set()

    def _want(self) -> None:
        self._asking = self._unasked = True
        self._ask.set()

    def _satisfied(self) -> None:
        # An answer to an earlier question may not cover why we want to ask once more.
        self._asking = self._unasked
        self._ask.set()

    async def _resync(self) -> None:
        """Ask for the difference until a complete answer came."""
        delay = ASK_AGAIN
        while True:
            await self._up.wait()
            self._ask.clear()
            if not self._asking:
                delay = ASK_AGAIN
                await self._ask.wait()
                continue
            self._unasked = False
            asked = Resync(*shorten(self._inbound.desired.digest), self._used)
            # In a task, as reports are: it must not overtake those that have their numbers already.
            await asyncio.gather(self._send(self._sender.encode(MessageKind.RESYNC, asked)))
            await asyncio.sleep(ASK_PAUSE)
            try:
                async with asyncio.timeout(delay):
                    await self._ask.wait()
            except TimeoutError:
                # Perhaps the answer came and was taken for something old.
                self._inbound.restart()
                delay = min(delay * 2, ASK_LIMIT)
                if delay == ASK_LIMIT:
                    self._inbound.forget_order()

    async def _goodbye(self) -> None:
        if not self.connected:
            return
        payload = self._sender.encode(MessageKind.DISCONNECT)
        try:
            async with asyncio.timeout(GOODBYE_TIMEOUT):
                await self._transport.publish(Message(self._topics.from_node(self._node), payload))
        except (Disconnected, TimeoutError):
            log.info("the broker is not reachable: stopping without notice to the hub")


async def _follow(carrier: "asyncio.Task[None]") -> None:
    await asyncio.shield(carrier)
