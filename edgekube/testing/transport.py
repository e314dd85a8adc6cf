"""An in-memory MQTT broker for tests, with topic filters, last wills and connections that tests can break.

It models only the MQTT features that the agent and the server use. Messages arrive in order, and each
subscriber receives them in its own task. A broken connection loses the messages in flight and publishes the
client's will.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from edgekube.protocol.base import ConnectionState, Disconnected, Message, QoS
from edgekube.protocol.delivery import MessageDelivery
from edgekube.protocol.topics import matches

RECONNECT_SECONDS = 0.05
"""The delay between connection attempts."""


@dataclass(slots=True)
class MemoryBroker:
    """Routes messages between the MemoryTransports that were opened with it."""

    online: bool = True
    taps: list[Callable[[str, Message], None]] = field(default_factory=list)
    """Callbacks that receive the sender's client ID and the message for every published message."""
    drops: Callable[[Message], bool] = lambda _message: False
    """A predicate for messages to drop silently, as a broker with a full queue does."""
    unacknowledged: Callable[[Message], bool] = lambda _message: False
    """A predicate for messages to drop without an acknowledgment, as an overloaded broker does."""
    refused_clients: set[str] = field(default_factory=set)
    """The client IDs that are currently not allowed to connect."""
    _clients: dict[str, "MemoryTransport"] = field(default_factory=dict)
    _retained: dict[str, Message] = field(default_factory=dict)

    def stop(self) -> None:
        """Simulate a killed broker. No wills are published, and retained messages are lost."""
        self.online = False
        self._retained.clear()
        for client in tuple(self._clients.values()):
            client.connection_lost()
        self._clients.clear()

    def start(self) -> None:
        """Make the fake broker accept connections again after it was stopped."""
        self.online = True

    def disconnect(self, client_id: str) -> None:
        """Break a client's connection and publish its will."""
        client = self._clients.pop(client_id, None)
        if client is not None:
            client.connection_lost()
            self._publish_will(client)

    def is_connected(self, client_id: str) -> bool:
        """Return whether the client is connected."""
        return client_id in self._clients

    def attach(self, client: "MemoryTransport") -> bool:
        """Connect a client, and return whether the broker accepted it.

        An existing client with the same ID is disconnected (MQTT 5.0, 3.1.4-3).
        """
        if not self.online or client.client_id in self.refused_clients:
            return False
        self.disconnect(client.client_id)
        self._clients[client.client_id] = client
        return True

    def detach(self, client: "MemoryTransport") -> None:
        """Disconnect `client`, if it is connected."""
        if self._clients.get(client.client_id) is client:
            del self._clients[client.client_id]
            self._publish_will(client)

    def route(self, sender: str, message: Message) -> None:
        """Deliver a message to every client that subscribes to its topic."""
        for tap in self.taps:
            tap(sender, message)
        if self.drops(message):
            return
        if message.retain:
            self._retained[message.topic] = message
        for client in tuple(self._clients.values()):
            client.deliver(message)

    def retained(self, topic_filter: str) -> tuple[Message, ...]:
        """Return the retained messages a new subscription gets."""
        return tuple(m for topic, m in self._retained.items() if matches(topic_filter, topic) and m.payload)

    def _publish_will(self, client: "MemoryTransport") -> None:
        if client.will is not None:
            self.route(client.client_id, client.will)


class MemoryTransport:
    """A Transport over a MemoryBroker."""

    def __init__(self, broker: MemoryBroker, *, client_id: str, will: Message | None = None) -> None:
        self.client_id = client_id
        self.will = will
        self._broker = broker
        self._filters: list[tuple[str, Callable[[Message], None]]] = []
        self._state_handlers: list[Callable[[ConnectionState], None]] = []
        self._inbox: deque[Message] = deque()
        self._delivery = MessageDelivery()
        self._inbox_changed = asyncio.Event()
        self._disconnected = asyncio.Event()
        self._disconnected.set()

    async def run(self) -> None:
        """Connect, deliver messages and reconnect after failures until the task is canceled."""
        while True:
            if not self._broker.attach(self):
                await asyncio.sleep(RECONNECT_SECONDS)
                continue
            self._disconnected.clear()
            self._inbox.clear()
            try:
                for topic_filter, _ in self._filters:
                    self._inbox.extend(self._broker.retained(topic_filter))
                self._notify_state(ConnectionState.CONNECTED)
                await self._deliver()
            finally:
                self._broker.detach(self)
                self._disconnected.set()
                self._notify_state(ConnectionState.DISCONNECTED)

    async def publish(self, message: Message, *, qos: QoS = QoS.AT_LEAST_ONCE) -> None:
        """Publish a message. Raise Disconnected if the broker does not accept it."""
        if self._disconnected.is_set():
            raise Disconnected(self.client_id)
        if self._broker.unacknowledged(message):
            raise Disconnected(f"{message.topic}: not acknowledged")
        self._broker.route(self.client_id, message)
        if qos is QoS.AT_LEAST_ONCE:
            # A real client waits here for the broker's acknowledgment, and the connection can break during
            # that wait.
            await asyncio.sleep(0)
            if self._disconnected.is_set():
                raise Disconnected(self.client_id)

    def subscribe(self, topic_filter: str, handler: Callable[[Message], None]) -> None:
        """Call `handler` for matching messages."""
        self._filters.append((topic_filter, handler))
        if not self._disconnected.is_set():
            for message in self._broker.retained(topic_filter):
                self._delivery.deliver(message, handler)

    def on_connection_change(self, handler: Callable[[ConnectionState], None]) -> None:
        """Call `handler` when the connection comes up or is lost."""
        self._state_handlers.append(handler)

    def reconnect(self) -> None:
        """Drop the connection and reconnect immediately."""
        if not self._disconnected.is_set():
            self._inbox_changed.set()
            self._disconnected.set()

    def connection_lost(self) -> None:
        """Handle a broken connection. The broker calls this method."""
        self._disconnected.set()
        self._inbox_changed.set()

    def deliver(self, message: Message) -> None:
        """Queue a message if it matches one of this client's subscriptions.

        The fake broker calls this method.
        """
        if not self._disconnected.is_set() and any(
            matches(topic_filter, message.topic) for topic_filter, _ in self._filters
        ):
            self._inbox.append(message)
            self._inbox_changed.set()

    async def _deliver(self) -> None:
        while not self._disconnected.is_set():
            while self._inbox and not self._disconnected.is_set():
                message = self._inbox.popleft()
                for topic_filter, handler in self._filters:
                    if matches(topic_filter, message.topic):
                        self._delivery.deliver(message, handler)
            self._inbox_changed.clear()
            if not self._disconnected.is_set():
                await self._inbox_changed.wait()

    def _notify_state(self, state: ConnectionState) -> None:
        for handler in self._state_handlers:
            handler(state)
