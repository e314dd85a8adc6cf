"""Defines how a node reports pod status, node status, events and metrics to the control plane.

The kubelet, the proxy and DNS call `Reporter`, and `agent.link` implements it over MQTT. If the control plane
is unreachable, the reports wait on the node.
"""

from dataclasses import dataclass, field
from typing import Protocol

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.protocol.wire import (
    ClaimExpansion,
    LocalVolumeReport,
    PodCertificate,
    PodCertificateOrder,
    VolumeInventoryReport,
)


@dataclass(frozen=True, slots=True)
class NodeEvent:
    """An event that a node reports about an object. The server turns it into a core/v1 Event.

    `path`, `key` and `uid` identify the API object that the event is about. `type` is Normal or Warning.
    """

    path: str
    key: Key
    uid: str
    type: str
    reason: str
    message: str
    field_path: str = ""
    is_local: bool = field(default=False, compare=False)
    """Whether the event is kept for the node's local API only, and is not sent to the server.

    Comparisons ignore this field, so that the repetitions of an event share one count.
    """


def node_warning(node: str, reason: str, *, message: str) -> NodeEvent:
    """Return a Warning event about a Node."""
    return NodeEvent("v1/nodes", Key("", node), node, "Warning", reason, message)


class PodReporter(Protocol):
    """The part of `Reporter` through which a pod's worker reports the state of its pod."""

    def pod_status(self, key: Key, uid: str, status: core_v1.PodStatus) -> None:
        """Report a pod's status. It replaces any earlier status of the pod that has not been sent.

        Args:
            key: The namespace and name of the pod.
            uid: The UID, which distinguishes the pod from earlier pods with the same name.
            status: The complete status.
        """
        ...

    def pod_gone(self, key: Key, uid: str) -> None:
        """Report that a terminating pod has stopped and that its resources have been removed."""
        ...


class Reporter(PodReporter, Protocol):
    """The interface through which a node reports status, events and metrics to the control plane.

    The reporting methods return immediately. A newer report replaces an older report about the same object,
    and reports are repeated until the server confirms them.
    """

    def volume_inventory(self, report: VolumeInventoryReport) -> None:
        """Report all data of local-path volumes on this node's disks."""
        ...

    def volume_gone(self, name: str, uid: str) -> None:
        """Report that the data of a deleted volume has been removed."""
        ...

    def local_volume_status(self, report: LocalVolumeReport) -> None:
        """Report the state of this node's data of a local-path volume."""
        ...

    def confirm_copy(self, copy: int, data_at: float) -> None:
        """Report that the standby copy with an ID has the data of a moment on the event loop's clock."""
        ...

    def claim_expansion(self, report: ClaimExpansion) -> None:
        """Report the result of an attempt to expand the volume of a claim."""
        ...

    def mirror_pod(self, pod: core_v1.Pod) -> None:
        """Request a mirror pod for a static pod. This has no effect if the mirror pod exists."""
        ...

    def node_status(self, node: core_v1.Node) -> None:
        """Report the labels, annotations, taints and status of this node."""
        ...

    def event(self, event: NodeEvent) -> None:
        """Report an event. Repeated events are counted, and events above the rate limit are dropped."""
        ...

    def stats(self, summary: bytes) -> None:
        """Report resource usage as JSON in the format of the kubelet's summary API."""
        ...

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
            Disconnected: The token cannot be obtained from the server.
        """
        ...

    async def pod_certificate(self, order: PodCertificateOrder) -> PodCertificate:
        """Request the certificate for a pod's podCertificate volume source from the server.

        Raises:
            Disconnected: The server is unreachable, or the certificate has not been issued yet.
        """
        ...
