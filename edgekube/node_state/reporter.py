"""
What a node's agent reports to the control plane: pod status, node status, events, statistics.

Kubelet, proxy and DNS call `Reporter`; `node.link` implements it over MQTT. The control plane need not be
reachable: reports wait on the node.
"""

from dataclasses import dataclass
from typing import Protocol

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.transport.wire import PodCertificate, PodCertificateOrder

MAX_MESSAGE = 2048
"""Characters of a message in a pod's status or event: it may quote an image, a registry or a probe's answer."""


@dataclass(frozen=True, slots=True)
class NodeEvent:
    """An event a node reports about the object named (core/v1 Event); `type` is Normal or Warning."""

    path: str
    key: Key
    uid: str
    type: str
    reason: str
    message: str
    field_path: str = ""
    is_local: bool = False
    """Whether the event is kept for the node's local API only, and is not sent to the server."""


class Reporter(Protocol):
    """Reports to the control plane; every call returns at once, coalesces, and is repeated until acknowledged."""

    def pod_status(self, key: Key, uid: str, status: core_v1.PodStatus) -> None:
        """Report a pod's status; only the newest of a pod matters."""
        ...

    def pod_gone(self, key: Key, uid: str) -> None:
        """Report that a pod being deleted has ended and left nothing behind."""
        ...

    def volume_gone(self, name: str, uid: str) -> None:
        """Report that the data of a volume being deleted are removed."""
        ...

    def mirror_pod(self, pod: core_v1.Pod) -> None:
        """Request the mirror pod of a static pod; harmless when there is one."""
        ...

    def node_status(self, node: core_v1.Node) -> None:
        """Report labels, annotations, taints and status of this node."""
        ...

    def event(self, event: NodeEvent) -> None:
        """Report an event; repeats are counted, the rate is bounded."""
        ...

    def stats(self, summary: bytes) -> None:
        """Report resource usage (kubelet summary API shape, JSON)."""
        ...

    async def service_account_token(
        self, key: Key, audience: str, seconds: int, pod: core_v1.Pod
    ) -> tuple[str, str]:
        """Return a token for ServiceAccount `key` bound to `pod`, and its expiry (RFC 3339); raises Disconnected."""
        ...

    async def pod_certificate(self, order: PodCertificateOrder) -> PodCertificate:
        """Return the certificate for a pod's key; raises Disconnected, also while it is not issued."""
        ...
