"""Defines the interfaces for messages and streams between the server and nodes.

Messages are delivered at least once, and they may be reordered when the broker restarts. Receivers must
therefore tolerate duplicates. `protocol.sequence` numbers the messages for that purpose.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum
from typing import Protocol

import msgspec

from edgekube.lib.errors import EdgekubeError


class TransportError(EdgekubeError):
    """The base class of all transport errors."""


class Disconnected(TransportError):
    """The message was not sent, because there is currently no connection to a broker."""


class Rejected(Disconnected):
    """The broker has refused the message, usually because the client may not publish to its topic."""


class StreamClosed(TransportError):
    """The peer ended the stream, or the node went offline. `reason` is a human-readable explanation."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class Message:
    """A message on an MQTT topic. The transport does not interpret `payload`."""

    topic: str
    payload: bytes
    retain: bool = False


class ConnectionState(Enum):
    """The state of a transport's connection to the broker."""

    CONNECTED = "up"
    DISCONNECTED = "down"


class QoS(Enum):
    """MQTT's quality of service."""

    AT_MOST_ONCE = 0
    AT_LEAST_ONCE = 1


class Transport(Protocol):
    """One client's connection to the MQTT broker, which `run` keeps open."""

    async def run(self) -> None:
        """Connect and deliver messages until canceled, and reconnect with backoff after failures."""
        ...

    async def publish(self, message: Message, *, qos: QoS = QoS.AT_LEAST_ONCE) -> None:
        """Publish a message. With AT_LEAST_ONCE, return when the broker has acknowledged it.

        Messages are sent in the order of the calls, because each is queued before the call first suspends.

        Raises:
            Disconnected: There is no connection to a broker.
            Rejected: The broker has refused the message. This is a kind of Disconnected.
        """
        ...

    def subscribe(self, topic_filter: str, handler: Callable[[Message], None]) -> None:
        """Call `handler` for each matching message, in order of arrival.

        The subscription is restored after every reconnection.
        """
        ...

    def on_connection_change(self, handler: Callable[[ConnectionState], None]) -> None:
        """Call `handler` whenever the connection is established or lost.

        The connection counts as established once all subscriptions are in place.
        """
        ...

    def reconnect(self) -> None:
        """Close the connection and reconnect immediately.

        Call this when the machine's IP address has changed, which breaks the connection without an error.
        """
        ...


# --- Streams: logs, exec, attach, port-forward ------------------------------------------------

STDIN, STDOUT, STDERR, ERROR, RESIZE = range(5)
"""The stream channels, numbered as in Kubernetes' v5.channel.k8s.io.

ERROR carries a Status object, and RESIZE carries JSON with "Width" and "Height".
"""


NODE_LOGS = "nodelogs"
"""The kind of stream that reads the node's own logs, like the kubelet's `/logs` endpoint."""
NODE_METRICS = "nodemetrics"
"""The kind of stream that reads the node's detailed statistics. Its `url` is a page such as `metrics`."""
NODE_SSH = "nodessh"
"""The kind of stream that connects to the node's SSH server. Its first frame holds the host keys."""
VOLUME_ARCHIVE = "volumearchive"
"""The kind of stream that exports `volume`, or that carries the archive for the import request `uid`."""
SERVER_SNAPSHOT = "serversnapshot"
"""The kind of stream that stores a server snapshot, with the checksum `uid` and the size `limit_bytes`."""
NODE_CONFIG = "nodeconfig"
RUNNING_PODS = "runningpods"
NODE_OBJECTS = "nodeobjects"
RESTART = "restart"
"""This kind of stream, like NODE_OBJECTS, can be opened only through the node's local API."""


class StreamRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The parameters with which the server opens a stream to a node.

    `kind` is "exec", "attach", "log" or "portforward" for a pod, or NODE_LOGS for the node's own logs.
    """

    kind: str
    namespace: str = ""
    pod: str = ""
    uid: str = ""
    volume: str = ""
    url: str = ""
    """For NODE_LOGS, the part of the URL that follows the kubelet's `/logs`."""
    container: str = ""
    command: tuple[str, ...] = ()
    stdin: bool = False
    stdout: bool = True
    stderr: bool = True
    tty: bool = False
    port: int = 0
    user: str = ""
    """For NODE_SSH, the API user who opened the stream. The agent only logs it."""
    follow: bool = False
    previous: bool = False
    timestamps: bool = False
    tail_lines: int | None = None
    since_seconds: int | None = None
    since_time: str = ""
    limit_bytes: int | None = None


class Stream(Protocol):
    """A bidirectional stream with flow control, used for logs, exec, attach and port-forward.

    It carries (channel number, data) frames.
    """

    async def send(self, channel: int, data: bytes) -> None:
        """Send data on one of the stream's channels. Wait if the other end has too much unread data.

        Raises:
            StreamClosed: The stream has ended.
        """
        ...

    async def receive(self) -> tuple[int, bytes] | None:
        """Return the next (channel, data) frame, or None if the stream was closed normally.

        Empty data marks the end of that channel.

        Raises:
            StreamClosed: The stream ended with an error.
        """
        ...

    async def close(self, reason: str = "") -> None:
        """Close the stream. Closing it again has no effect.

        If `reason` is not empty, the peer's `receive` raises StreamClosed with that reason.
        """
        ...


StreamHandler = Callable[[StreamRequest, Stream], Awaitable[None]]
"""A function on the node that serves one stream until it is finished.

If it raises an exception, the peer receives the error as the reason for closing.
"""


class StreamGateway(Protocol):
    """The interface through which the API server opens streams, such as logs and exec, to nodes."""

    async def open(self, node: str, request: StreamRequest) -> Stream:
        """Open a log, exec, attach or port-forward stream to a node.

        Raises:
            ServiceUnavailable: The node is offline.
            Timeout: The node did not respond.
        """
        ...
