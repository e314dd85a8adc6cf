"""Implements the interfaces through which the kubelet, proxy and DNS report to the server."""

import asyncio
from collections.abc import Collection, Iterable

import msgspec

from edgekube.agent.link.connection import HubConnection
from edgekube.agent.link.copy_checks import CopyCheckReporter
from edgekube.agent.link.event_journal import EventJournal, stays_on_node
from edgekube.agent.link.event_rate_limit import EventRateLimit
from edgekube.agent.link.local_readiness import LocalReadiness
from edgekube.agent.link.outbox import Outbox
from edgekube.agent.link.report_sender import STATS_SLOT, ReportSender
from edgekube.agent.link.requests import Requests
from edgekube.agent.link.tokens import Tokens
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.agent.state.reporter import NodeEvent
from edgekube.api.edge.cron_pods import is_offline_run
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.clock import Clock
from edgekube.protocol.wire import (
    MAX_USED_SERVICES,
    ClaimExpansion,
    LocalVolumeReport,
    MessageKind,
    MirrorPod,
    NodeStatusReport,
    PodCertificate,
    PodCertificateOrder,
    PodStatusReport,
    PodTerminated,
    StatsReport,
    UsedServices,
    VolumeDeleted,
    VolumeInventoryReport,
)


class NodeReporter:
    """Implements `edgekube.agent.state.reporter.Reporter` by queuing messages for the server.

    The reporting methods return immediately and do not need a connection. Each message stays queued until the
    server confirms it. Metrics are an exception, because the server does not confirm them.

    A confirmed report is kept for as long as its pod, volume or node is in the cache. It is sent again when
    the server restarts, because the server may have been restored to an earlier state.
    """

    def __init__(
        self,
        sender: ReportSender,
        outbox: Outbox,
        *,
        cache: ClusterCache,
        events: EventJournal,
        requests: Requests,
        node: str,
        clock: Clock,
    ) -> None:
        self._sender = sender
        self._outbox = outbox
        self._cache = cache
        self._events = events
        self._requests = requests
        self._event_limit = EventRateLimit(clock)
        self._tokens = Tokens(requests.request, clock)
        self._readiness = LocalReadiness(cache, node)
        self._copy_checks = CopyCheckReporter(outbox, cache.local_volumes)
        cache.pods.subscribe(self._pod_changed)
        cache.volumes.subscribe(self._volume_changed)
        cache.local_volumes.subscribe(self._local_volume_changed)

    @property
    def reported_node(self) -> bytes:
        """The JSON of the Node that was reported last. It is empty before the first report."""
        item = self._outbox.get("node")
        return item.body.raw if item and isinstance(item.body, NodeStatusReport) else b""

    def pod_status(self, key: Key, uid: str, status: core_v1.PodStatus) -> None:
        """Report a pod's status to the server, replacing any earlier status that is still queued.

        Args:
            key: The namespace and name of the pod.
            uid: The UID, which distinguishes the pod from earlier pods with the same name.
            status: The complete status.
        """
        self._readiness.observe(uid, status)
        if (pod := self._cache.pods.get(key)) is not None and is_offline_run(pod):
            return
        report = PodStatusReport(key.namespace, key.name, uid, msgspec.json.encode(status))
        self._sender.send(("pod", uid), MessageKind.POD_STATUS, body=report, retain=True)

    def repeat_pod_status(self, uids: Iterable[str]) -> None:
        """Resend the last status of these pods, even if the server has already confirmed it."""
        self._outbox.repeat(("pod", uid) for uid in uids)
        self._sender.wake()

    def pod_gone(self, key: Key, uid: str) -> None:
        """Report that a terminating pod has stopped and that its resources have been removed."""
        pod = self._cache.pods.get(key)
        is_cached = pod is not None and pod.metadata.uid == uid
        # A pod with finalizers outlives this report, so it still needs its final status.
        if not (pod is not None and is_cached and pod.metadata.finalizers):
            self._outbox.drop([("pod", uid)])
        report = PodTerminated(key.namespace, key.name, uid)
        self._sender.send(("gone", uid), MessageKind.POD_TERMINATED, body=report, retain=is_cached)

    def volume_inventory(self, report: VolumeInventoryReport) -> None:
        """Report all data of local-path volumes on this node's disks."""
        self._sender.send("volume-inventory", MessageKind.VOLUME_INVENTORY, body=report, retain=True)

    def volume_gone(self, name: str, uid: str) -> None:
        """Report that the data of a deleted volume has been removed."""
        is_cached = self._cache.volumes.get(Key("", name)) is not None
        report = VolumeDeleted(name, uid)
        self._sender.send(("volume", uid), MessageKind.VOLUME_DELETED, body=report, retain=is_cached)

    def local_volume_status(self, report: LocalVolumeReport) -> None:
        """Report the state of this node's data of a local-path volume."""
        if self._cache.local_volumes.get(Key("", report.name)) is not None:
            slot = ("local-volume", report.name)
            if (queued := self._outbox.get(slot)) is None or queued.body != report:
                self._copy_checks.flush()
            self._sender.send(slot, MessageKind.LOCAL_VOLUME_STATUS, body=report, retain=True)

    def confirm_copy(self, copy: int, data_at: float) -> None:
        """Report that the standby copy with an ID has the data of a moment on the event loop's clock."""
        self._copy_checks.confirm(copy, data_at)
        self._sender.wake()

    def claim_expansion(self, report: ClaimExpansion) -> None:
        """Report the result of an attempt to expand the volume of a claim."""
        self._sender.send(("claim", report.uid), MessageKind.CLAIM_EXPANSION, body=report)

    def mirror_pod(self, pod: core_v1.Pod) -> None:
        """Request a mirror pod for a static pod. This has no effect if the mirror pod exists."""
        report = MirrorPod(msgspec.json.encode(pod))
        self._sender.send(("mirror", pod.metadata.uid), MessageKind.MIRROR_POD, body=report)

    def node_status(self, node: core_v1.Node) -> None:
        """Report the labels, annotations, taints and status of this node."""
        report = NodeStatusReport(msgspec.json.encode(node))
        self._sender.send("node", MessageKind.NODE_STATUS, body=report, retain=True)

    def event(self, event: NodeEvent) -> None:
        """Report an event. Repeated events are counted, and events above the rate limit are dropped."""
        counted = self._event_limit.count_event(event)
        if counted is None:
            return
        report, delay_seconds = counted
        due = asyncio.get_running_loop().time() + delay_seconds
        self._events.add(report, due=None if stays_on_node(event) else due)
        self._sender.wake()

    def stats(self, summary: bytes) -> None:
        """Report resource usage as the JSON of a kubelet summary. It replaces an unsent summary."""
        report = StatsReport(summary)
        self._sender.send(STATS_SLOT, MessageKind.STATS, body=report, retain=True, needs_confirmation=False)

    async def service_account_token(
        self, key: Key, audience: str, seconds: int, pod: core_v1.Pod
    ) -> tuple[str, str]:
        """Return a ServiceAccount token that is bound to a pod, and its expiry in RFC 3339 format.

        Args:
            key: The namespace and name of the ServiceAccount.
            audience: The audience of the token, or "" for the default audience.
            seconds: The requested lifetime of the token.
            pod: The pod to which the token is bound.

        Raises:
            Disconnected: No token is cached, and the server is unreachable or refuses the request.
        """
        return await self._tokens.get(key, audience, seconds, pod)

    def forget_tokens(self) -> None:
        """Drop the cached ServiceAccount tokens, because the server has a new key for signing them."""
        self._tokens.clear()

    async def pod_certificate(self, order: PodCertificateOrder) -> PodCertificate:
        """Request a certificate for a pod's key from the server, and return it.

        Raises:
            Disconnected: The server is unreachable, or the certificate has not been issued yet.
        """
        return await self._requests.pod_certificate(order)

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if old is not None and (new is None or new.metadata.uid != old.metadata.uid):
            uid = old.metadata.uid
            self._outbox.drop([("pod", uid), ("gone", uid)])
            self._tokens.forget(uid)
            self._readiness.forget(uid)
        elif old and new and old.metadata.deletion_timestamp and not new.metadata.deletion_timestamp:
            # A restore has undone the deletion, so the pod may run again.
            self._outbox.drop([("gone", new.metadata.uid)])

    def _local_volume_changed(self, old: LocalVolume | None, _new: LocalVolume | None) -> None:
        # The hub ignores a report that does not match the spec, so the next one is sent even if it is equal.
        if old is not None:
            self._outbox.drop([("local-volume", old.metadata.name)])

    def _volume_changed(
        self, old: core_v1.PersistentVolume | None, new: core_v1.PersistentVolume | None
    ) -> None:
        if old is not None and (new is None or not new.metadata.deletion_timestamp):
            self._outbox.drop([("volume", old.metadata.uid)])


class UsedServicesReporter:
    """Reports to the server which Services this node needs endpoints for.

    It implements the proxy's `UsageReporter`.
    """

    def __init__(self, connection: HubConnection, sender: ReportSender) -> None:
        self._connection = connection
        self._sender = sender
        self.current = UsedServices(None)
        """The last report. Each RESYNC repeats it, because the hub keeps it only in memory."""

    @property
    def connected(self) -> bool:
        """Whether the agent is connected to an MQTT broker."""
        return self._connection.connected.is_set()

    def used_services(self, services: Collection[Key] | None) -> None:
        """Report to the server which Services this node needs endpoints for.

        If `services` is None or lists too many Services, the node requests the endpoints of all Services.
        """
        if services is None or len(services) > MAX_USED_SERVICES:
            self.current = UsedServices(None)
        else:
            self.current = UsedServices(tuple(sorted(services)))
        self._sender.send("services", MessageKind.USED_SERVICES, body=self.current)
