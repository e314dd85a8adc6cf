"""Queues the messages to a node that do not contain API objects.

These are notifications, replies to the node's requests, and confirmations of the node's reports.
"""

from collections.abc import Iterable

from edgekube.protocol.wire import MessageKind, Ping, Reply
from edgekube.server.hub.downlink.sender import Downlink
from edgekube.server.hub.sessions.registry import NodeSessions, ReportId


class NodeMessenger:
    """Queues the messages to a node that do not contain API objects.

    These are notifications, replies to the node's requests, and confirmations of the node's reports. The
    `Downlink` publisher sends them after any API objects that are waiting to be sent to the node.
    """

    def __init__(self, sessions: NodeSessions, downlink: Downlink) -> None:
        self._sessions = sessions
        self._downlink = downlink

    def send(self, node: str, message: tuple[MessageKind, object]) -> None:
        """Send a message to a node, unless an equal message is already queued for it.

        Do nothing if the node has no session with this server.
        """
        session = self._sessions.get(node)
        if session is None:
            return
        # The first message does not count as waiting, because the downlink may already be publishing it.
        if message not in session.pending_replies[1:]:
            session.pending_replies.append(message)
        self._downlink.send_now(node)

    def ping(self, node: str) -> None:
        """Make a node send a message, which shows that its connection still works."""
        self.send(node, (MessageKind.PING, Ping()))

    def reply(self, node: str, reply: Reply, *, epoch: str) -> None:
        """Queue the reply to a node's request.

        Args:
            node: The name of the node.
            reply: The reply to send.
            epoch: Identifies the run of the agent that sent the request. If the agent has restarted since,
                the reply is dropped, because the agent reuses request IDs.
        """
        session = self._sessions.get_or_create(node)
        if session.receiver.epoch == epoch:
            session.pending_replies.append((MessageKind.REPLY, reply))
            self._downlink.send_now(node)

    def mark_written(self, node: str, report_ids: Iterable[ReportId]) -> None:
        """Confirm to a node that its reports were processed, so that it stops resending them."""
        session = self._sessions.get(node)
        written = set(report_ids)
        if session is not None and written:
            session.written |= written
            self._downlink.send_soon(node)
