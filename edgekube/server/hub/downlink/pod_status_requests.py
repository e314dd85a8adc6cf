"""Requests the status of pods that the server marked as not Ready during a node's outage.

The request is sent once the node is Ready again. An agent reports a pod's status only when it changes. From
the agent's point of view nothing changed during the outage, so these pods would otherwise never become Ready
again. The server's mark is stored in the Pod object, so this also works after a restart of the server.
"""

from collections.abc import Callable, Iterable

from edgekube.api.edge.pod_readiness import is_marked_not_ready, outage_of
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.lib.backoff import Backoff
from edgekube.protocol.wire import MessageKind, PodStatusWanted
from edgekube.server.hub.sessions.registry import NodeSessions

BATCH_SECONDS = 0.1
"""Pods that are marked within this time share one request."""
FIRST_RETRY_SECONDS = 5.0
"""The delay before a request is repeated for the first time."""
MAX_RETRY_SECONDS = 600.0
"""The longest delay between repeated requests."""


def _node_if_marked(pod: core_v1.Pod) -> Iterable[str]:
    return (pod.spec.node_name,) if is_marked_not_ready(pod) else ()


class PodStatusRequests:
    """Requests from agents the status of pods that the server marked as not Ready.

    The request is repeated with a growing delay while such pods remain. The keys of the work queue are node
    names.
    """

    def __init__(
        self,
        informers: Informers,
        sessions: NodeSessions,
        *,
        send: Callable[[str, tuple[MessageKind, object]], None],
    ) -> None:
        self._sessions = sessions
        self._send = send
        self._nodes = informers.of(core.NODES)
        self._marked_on = informers.index(core.PODS, _node_if_marked)
        self._retries = Backoff[str](first=FIRST_RETRY_SECONDS, limit=MAX_RETRY_SECONDS)
        self.controller: Controller[str] = Controller("hub-pod-status-requests", self)
        pods = informers.of(core.PODS)
        pods.subscribe(self._pod_changed)
        self._nodes.subscribe(self._node_changed)
        self.controller.wait_for(pods)
        self.controller.wait_for(self._nodes)

    def trigger(self, node: str) -> None:
        """Schedule a request for the status of a node's pods that the server marked as not Ready.

        This method is called when the node connects. It does nothing if the node has no such pods.
        """
        self._retries.forget(node)
        if self._marked_on.count(node):
            self.controller.queue.add_within(node, BATCH_SECONDS)

    async def reconcile(self, node: str) -> float | None:
        """Request the status of a node's pods that the server marked as not Ready.

        Returns:
            The seconds until the next request, or None if no further request is needed.
        """
        if not self._sessions.is_connected(node) or outage_of(self._nodes.get(Key("", node))):
            return None
        uids = tuple(pod.metadata.uid for pod in self._marked_on.of(node))
        if not uids:
            return None
        self._send(node, (MessageKind.POD_STATUS_WANTED, PodStatusWanted(uids)))
        return self._retries.next(node)

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if new is not None and is_marked_not_ready(new) and not (old and is_marked_not_ready(old)):
            self.trigger(new.spec.node_name)

    def _node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        if new is not None and outage_of(old) and not outage_of(new):
            self.trigger(new.metadata.name)
