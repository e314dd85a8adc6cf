"""Updates each node's sync state when the node sends a message or its Node object changes.

The state machine is defined in `resync_state`.
"""

from edgekube.api.types import core_v1
from edgekube.protocol.wire import Ack, Envelope, Resync, UsedServices
from edgekube.server.hub.downlink.sender import Downlink
from edgekube.server.hub.sessions import resync_state
from edgekube.server.hub.sessions.registry import NodeSessions, ReportId
from edgekube.server.hub.uplink.confirmation import MarkWritten


class ResyncHandler:
    """Records which API objects each node has and needs, so that `Downlink` can send the rest."""

    def __init__(self, sessions: NodeSessions, downlink: Downlink, *, mark_written: MarkWritten) -> None:
        self._sessions = sessions
        self._downlink = downlink
        self._mark_written = mark_written

    def resync_received(self, node: str, _envelope: Envelope, request: Resync) -> None:
        """Handle a node's resync request by scheduling a snapshot of the API objects that it needs.

        Args:
            node: The name of the node that sent the message.
            request: The versions of the objects that the node has, and the Services whose endpoints it needs.
        """
        session = self._sessions.get_or_create(node)
        session.sync = resync_state.resync_requested(session.sync, request)
        self._downlink.set_used(node, request.used)
        self._downlink.send_now(node)

    def ack_received(self, node: str, _envelope: Envelope, ack: Ack) -> None:
        """Record that a node has acknowledged the messages that it was sent.

        The acknowledgment is ignored if it refers to messages from before the server last connected to the
        MQTT broker.
        """
        session = self._sessions.get_or_create(node)
        if ack.epoch == session.sender.epoch:
            session.sync = resync_state.ack_received(session.sync, ack.node_seq)

    def used_services_received(self, node: str, envelope: Envelope, used: UsedServices) -> None:
        """Record which Services' endpoints a node needs, and acknowledge the node's message.

        Args:
            node: The name of the node that sent the message.
            envelope: The message's envelope, which has the sequence number to acknowledge.
        """
        self._downlink.set_used(node, used)
        self._mark_written(node, (ReportId(envelope.epoch, envelope.seq),))

    def node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        """End a node's session when its Node object is deleted.

        When a Node object is created, answer any resync request that the node sent before the object existed.
        """
        if new is None and old is not None:
            self._sessions.remove(old.metadata.name)
            self._downlink.set_used(old.metadata.name, UsedServices(()))
        elif old is None and new is not None:
            self._downlink.send_now(new.metadata.name)
