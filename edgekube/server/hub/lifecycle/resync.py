"""Updates each node's sync state when the node sends a message or its Node object changes.

The state machine is defined in `resync_state`.
"""

import asyncio

from edgekube.api.edge.board_annotations import board_identity
from edgekube.api.types import core_v1
from edgekube.protocol.wire import Ack, Envelope, Resync, UsedServices
from edgekube.server.hub.downlink.sender import Downlink
from edgekube.server.hub.sessions import resync_state
from edgekube.server.hub.sessions.registry import NodeSessions, RemovedBoard, ReportId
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
        """Tie a node's session to the UID and the key of its Node object.

        When a Node object is created, answer any resync request that the node sent before the object existed.
        """
        if old is not None and new is not None and old.metadata.uid == new.metadata.uid:
            session = self._sessions.get(new.metadata.name)
            if session is not None and _access(old) != _access(new):
                session.board_changed_at = asyncio.get_running_loop().time()
            return
        if old is not None:
            session = self._sessions.get_or_create(old.metadata.name)
            identity = board_identity(old.metadata.annotations)
            session.removed_board = RemovedBoard(identity, session.receiver.epoch)
            self._end_session(old.metadata.name)
        if new is not None:
            self._node_created(new)

    def _node_created(self, node: core_v1.Node) -> None:
        name = node.metadata.name
        session = self._sessions.get(name)
        if session is not None and session.removed_board is not None:
            session.board_changed_at = asyncio.get_running_loop().time()
            session.former_epoch = None
            if session.removed_board.identity != board_identity(node.metadata.annotations):
                session.former_epoch = session.removed_board.epoch
                # Messages that were in transit during the deletion may have resumed the session.
                self._end_session(name)
        self._downlink.send_now(name)

    def _end_session(self, node: str) -> None:
        self._sessions.remove(node)
        self._downlink.set_used(node, UsedServices(()))


def _access(node: core_v1.Node) -> str:
    """Return the ID of the key that may connect as this Node, or "" if there is none."""
    return "" if node.metadata.deletion_timestamp else board_identity(node.metadata.annotations)
