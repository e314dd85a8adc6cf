"""Records Kubernetes events about this node and its pods."""

from collections.abc import Callable

from edgekube.agent.kubelet.common.gate_names import is_gate_pod
from edgekube.agent.state.reporter import NodeEvent, Reporter
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.protocol.wire import MAX_MESSAGE_LENGTH


class EventRecorder:
    """Builds Kubernetes events and passes them to a reporter.

    Args:
        reporter: Receives the events.
        node_name: The name of this node.
        is_over_budget: Returns whether the node has reached its daily limit for network data or SD card
            writes. While that is true, Normal events about pods are not sent to the server.
    """

    def __init__(
        self, reporter: Reporter, node_name: str, *, is_over_budget: Callable[[], bool] = lambda: False
    ) -> None:
        self._reporter = reporter
        self._node_name = node_name
        self._is_over_budget = is_over_budget

    def node_event(self, reason: str, message: str, *, warning: bool = False) -> None:
        """Record an event about the node. Like the Kubernetes kubelet, it uses the node's name as the UID.

        Args:
            reason: The reason in CamelCase, such as "ImageGCFailed".
            warning: Whether the event's type is Warning instead of Normal.
        """
        event = NodeEvent(
            path="v1/nodes",
            key=Key("", self._node_name),
            uid=self._node_name,
            type="Warning" if warning else "Normal",
            reason=reason,
            message=message,
        )
        self._reporter.event(event)

    def pod_event(
        self, pod: core_v1.Pod, reason: str, message: str, *, warning: bool = False, container: str = ""
    ) -> None:
        """Record an event about a pod, or about the container that `container` names."""
        if is_gate_pod(pod.metadata.uid):
            return
        event = NodeEvent(
            path="v1/pods",
            key=key_of(pod),
            uid=pod.metadata.uid,
            type="Warning" if warning else "Normal",
            reason=reason,
            message=message[:MAX_MESSAGE_LENGTH],
            field_path=f"spec.{_spec_field_of(pod, container)}{{{container}}}" if container else "",
            is_local=not warning and self._is_over_budget(),
        )
        self._reporter.event(event)


def _spec_field_of(pod: core_v1.Pod, container: str) -> str:
    """Return the name of the pod spec field that lists the container, such as "initContainers"."""
    spec = pod.spec
    if any(item.name == container for item in spec.init_containers):
        return "initContainers"
    if any(item.name == container for item in spec.ephemeral_containers):
        return "ephemeralContainers"
    return "containers"
