"""
One Transport over the brokers of all servers, which are not bridged: a node is answered where it was last heard.

What goes to all nodes, or to one that has not been heard, is sent to every broker.
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial

from edgekube.lib.aio import Signal
from edgekube.transport.base import ConnectionState, Disconnected, Message, QoS, Transport
from edgekube.transport.topics import Topics, node_of

MAX_STREAMS_PER_NODE = 256
Handler = Callable[[Message], None]


@dataclass(slots=True)
class NodeRoute:
    """The broker at which a node was last heard, and the folders of the topics it used there, the oldest first."""

    broker: str
    folders: dict[int, None] = field(default_factory=dict)


class MultiBrokerTransport:
    """
    Connected while any broker is; `connect` makes the transport to one URL.

    A connection that only publishes shares the `routes` (by node) of one that listens. Nothing is sent unless `is_entitled`.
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
        self._wanted: dict[str, bool] = {}
        self._changed = Signal()
        self._links: dict[str, tuple[Transport, asyncio.Task[None]]] = {}
        self._connected: dict[str, Transport] = {}
        self._filters: list[tuple[str, Handler]] = []
        self._state_handlers: list[Callable[[ConnectionState], None]] = []
        self._loss_handlers: list[Callable[[str], None]] = []
        self._group: asyncio.TaskGroup | None = None

    def set_brokers(self, urls: Collection[str], *, alive: Collection[str]) -> None:
        """Use these brokers. One whose server dies or returns is dialled anew, without waiting for a time-out."""
        self._wanted = {url: url in alive for url in urls}
        self._changed.notify()

    async def run(self) -> None:
        """Keep a connection to each broker until cancelled."""
        before: dict[str, bool] = {}
        async with asyncio.TaskGroup() as self._group:
            try:
                while True:
                    for url, was_alive in before.items():
                        is_alive = self._wanted.get(url)
                        if is_alive != was_alive and not (is_alive and url in self._connected):
                            self._drop(url)
                    for url in self._wanted.keys() - self._links.keys():
                        self._dial(url, self._group)
                    before = self._wanted
                    await self._changed.until_changed(lambda: self._wanted, before)
            finally:
                self._links = {}
                self._connected = {}

    async def publish(self, message: Message, *, qos: QoS = QoS.AT_LEAST_ONCE) -> None:
        """Send; returns when the first broker has it, so that a dead one holds up nothing. Raises Disconnected."""
        route = self.routes.get(node_of(message.topic))
        links = list(self._connected.values())
        # A new stream is opened everywhere: the node may have moved since the last one.
        if route and route.broker in self._connected and _folder(message) in route.folders:
            links = [self._connected[route.broker]]
        if self._group is not None and self._is_entitled():
            for sent in asyncio.as_completed(
                [self._group.create_task(_send(link, message, qos)) for link in links]
            ):
                if await sent:
                    return
        raise Disconnected(message.topic)

    def subscribe(self, topic_filter: str, handler: Handler) -> None:
        """Call `handler` for nodes' messages at any broker."""
        self._filters.append((topic_filter, handler))
        for url, (link, _task) in self._links.items():
            link.subscribe(topic_filter, partial(self._receive, url, handler))

    def on_connection_change(self, handler: Callable[[ConnectionState], None]) -> None:
        """Call `handler` whenever a broker comes or goes; with CONNECTED while there is any."""
        self._state_handlers.append(handler)

    def on_node_unreachable(self, handler: Callable[[str], None]) -> None:
        """Call `handler` with each node whose broker is lost."""
        self._loss_handlers.append(handler)

    def reconnect(self) -> None:
        """Connect anew to every broker."""
        for link, _task in self._links.values():
            link.reconnect()

    def _dial(self, url: str, group: asyncio.TaskGroup) -> None:
        link = self._connect(url)
        for topic_filter, handler in self._filters:
            link.subscribe(topic_filter, partial(self._receive, url, handler))
        link.on_connection_change(partial(self._link_changed, url, link))
        self._links[url] = (link, group.create_task(link.run(), name=url))

    def _drop(self, url: str) -> None:
        link, task = self._links[url]
        self._link_changed(url, link, ConnectionState.DISCONNECTED)
        del self._links[url]
        task.cancel()

    def _link_changed(self, url: str, link: Transport, state: ConnectionState) -> None:
        if url not in self._links or self._links[url][0] is not link:
            return
        if state is ConnectionState.CONNECTED:
            self._connected[url] = link
        elif self._connected.pop(url, None) is None:
            return
        else:
            for node in [node for node, route in self.routes.items() if route.broker == url]:
                del self.routes[node]
                for lost in self._loss_handlers:
                    lost(node)
        for handler in self._state_handlers:
            handler(ConnectionState.CONNECTED if self._connected else ConnectionState.DISCONNECTED)

    def _receive(self, url: str, handler: Handler, message: Message) -> None:
        node = node_of(message.topic)
        route = self.routes.get(node)
        if message.topic == self._topics.node_will(node):
            # The broker that a node has left notices that late.
            if route is None or route.broker == url:
                handler(message)
            return
        if route is None or route.broker != url:
            route = self.routes[node] = NodeRoute(url)
        route.folders[_folder(message)] = None
        if len(route.folders) > MAX_STREAMS_PER_NODE:
            del route.folders[next(iter(route.folders))]
        handler(message)


def _folder(message: Message) -> int:
    """Return what the two directions of a session or stream share; a hash, since nodes choose its length."""
    return hash(message.topic.rpartition("/")[0])


async def _send(link: Transport, message: Message, qos: QoS) -> bool:
    try:
        await link.publish(message, qos=qos)
    except Disconnected:
        return False
    return True
