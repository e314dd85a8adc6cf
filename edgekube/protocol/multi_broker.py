"""Combines the MQTT brokers of all servers into one Transport.

The brokers do not forward messages to each other. A message for a node is therefore sent to the broker that
the node last used. Broadcasts, and messages for a node whose broker is unknown, are sent to every broker.
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial

from edgekube.lib.aio import Signal
from edgekube.lib.tasks import TaskGroup
from edgekube.protocol.base import ConnectionState, Disconnected, Message, QoS, Transport
from edgekube.protocol.topics import Topics, node_of

MAX_STREAMS_PER_NODE = 256
Handler = Callable[[Message], None]


@dataclass(slots=True)
class NodeRoute:
    """The broker through which a node last sent a message."""

    broker: str
    topic_prefixes: dict[int, None] = field(default_factory=dict)
    """The hashes of the topic prefixes that the node has used on that broker, oldest first."""


class MultiBrokerTransport:
    """A Transport that uses several MQTT brokers. It is connected if any broker is connected.

    Args:
        connect: Creates the transport for one broker URL.
        topics: The MQTT topics of the cluster.
        routes: The broker that each node last used. Routes are learned from incoming messages, so a transport
            that only publishes must be given the routes of a subscribing transport.
        is_entitled: Returns whether this process may publish. Nothing is sent while it returns False.
    """

    def __init__(
        self,
        connect: Callable[[str], Transport],
        topics: Topics,
        *,
        routes: dict[str, NodeRoute] | None = None,
        is_entitled: Callable[[], bool] = lambda: True,
    ) -> None:
        self.routes = {} if routes is None else routes
        self._connect = connect
        self._topics = topics
        self._is_entitled = is_entitled
        self._desired_brokers: dict[str, bool] = {}
        self._changed = Signal()
        self._transports: dict[str, tuple[Transport, asyncio.Task[None]]] = {}
        self._connected: dict[str, Transport] = {}
        self._filters: list[tuple[str, Handler]] = []
        self._state_handlers: list[Callable[[ConnectionState], None]] = []
        self._loss_handlers: list[Callable[[str], None]] = []
        self._group: TaskGroup | None = None

    def set_brokers(self, urls: Collection[str], *, alive: Collection[str]) -> None:
        """Set the URLs of the MQTT brokers. Each server runs one broker.

        `alive` contains the URLs of the brokers whose server is running. When a server fails or recovers, the
        transport reconnects to that server's broker without waiting for a timeout.
        """
        self._desired_brokers = {url: url in alive for url in urls}
        self._changed.notify()

    async def run(self) -> None:
        """Maintain a connection to each broker until canceled."""
        previous: dict[str, bool] = {}
        async with TaskGroup() as self._group:
            try:
                while True:
                    for url, was_alive in previous.items():
                        is_alive = self._desired_brokers.get(url)
                        if is_alive != was_alive and not (is_alive and url in self._connected):
                            self._drop(url)
                    for url in self._desired_brokers.keys() - self._transports.keys():
                        self._dial(url, self._group)
                    previous = self._desired_brokers
                    await self._changed.until_changed(lambda: self._desired_brokers, previous)
            finally:
                self._transports = {}
                self._connected = {}

    async def publish(self, message: Message, *, qos: QoS = QoS.AT_LEAST_ONCE) -> None:
        """Publish a message, and return as soon as one broker has accepted it.

        An unresponsive broker therefore causes no delay.

        Raises:
            Disconnected: No broker accepted the message.
        """
        route = self.routes.get(node_of(message.topic))
        transports = list(self._connected.values())
        # A new stream is opened on all brokers, because the node may have moved since the last one.
        if route and route.broker in self._connected and _topic_prefix(message) in route.topic_prefixes:
            transports = [self._connected[route.broker]]
        if self._group is not None and self._is_entitled():
            pending = {self._group.create_task(_send(transport, message, qos)) for transport in transports}
            while pending:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                # The end of `run` cancels these tasks, which must not cancel the caller.
                if any(not sent.cancelled() and sent.result() for sent in done):
                    return
        raise Disconnected(message.topic)

    def subscribe(self, topic_filter: str, handler: Handler) -> None:
        """Call `handler` for each message from a node that matches `topic_filter`, on any broker."""
        self._filters.append((topic_filter, handler))
        for url, (transport, _task) in self._transports.items():
            transport.subscribe(topic_filter, partial(self._receive, url, handler))

    def on_connection_change(self, handler: Callable[[ConnectionState], None]) -> None:
        """Call `handler` whenever a broker connects or disconnects.

        The state is CONNECTED as long as at least one broker is connected.
        """
        self._state_handlers.append(handler)

    def on_node_unreachable(self, handler: Callable[[str], None]) -> None:
        """Call `handler` with the name of each node whose broker has disconnected."""
        self._loss_handlers.append(handler)

    def reconnect(self) -> None:
        """Reconnect to every broker immediately."""
        for transport, _task in self._transports.values():
            transport.reconnect()

    def _dial(self, url: str, group: TaskGroup) -> None:
        transport = self._connect(url)
        for topic_filter, handler in self._filters:
            transport.subscribe(topic_filter, partial(self._receive, url, handler))
        transport.on_connection_change(partial(self._connection_changed, url, transport))
        self._transports[url] = (transport, group.create_task(transport.run(), name=url))

    def _drop(self, url: str) -> None:
        transport, task = self._transports[url]
        self._connection_changed(url, transport, ConnectionState.DISCONNECTED)
        del self._transports[url]
        assert self._group is not None
        self._group.cancel(task)

    def _connection_changed(self, url: str, transport: Transport, state: ConnectionState) -> None:
        if url not in self._transports or self._transports[url][0] is not transport:
            return
        if state is ConnectionState.CONNECTED:
            self._connected[url] = transport
        elif self._connected.pop(url, None) is None:
            return
        else:
            for node in [node for node, route in self.routes.items() if route.broker == url]:
                del self.routes[node]
                for loss_handler in self._loss_handlers:
                    loss_handler(node)
        for handler in self._state_handlers:
            handler(ConnectionState.CONNECTED if self._connected else ConnectionState.DISCONNECTED)

    def _receive(self, url: str, handler: Handler, message: Message) -> None:
        node = node_of(message.topic)
        route = self.routes.get(node)
        if message.topic == self._topics.node_will(node):
            # Ignore a will from the node's previous broker, which detects the disconnection late.
            if route is None or route.broker == url:
                handler(message)
            return
        if route is None or route.broker != url:
            route = self.routes[node] = NodeRoute(url)
        route.topic_prefixes[_topic_prefix(message)] = None
        if len(route.topic_prefixes) > MAX_STREAMS_PER_NODE:
            del route.topic_prefixes[next(iter(route.topic_prefixes))]
        handler(message)


def _topic_prefix(message: Message) -> int:
    """Return a hash of a message's MQTT topic without the topic's last segment.

    The topics for both directions between a node and the server have the same hash. So do the two topics of a
    stream, such as exec. A hash is used because a node could make the topic very long.
    """
    return hash(message.topic.rpartition("/")[0])


async def _send(transport: Transport, message: Message, qos: QoS) -> bool:
    try:
        await transport.publish(message, qos=qos)
    except Disconnected:
        return False
    return True
