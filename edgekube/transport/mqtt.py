"""
MQTT 5 through aiomqtt: the transport between real machines.

Clean start every time: the broker keeps nothing for a client that is away, all state is re-derived
by a resync. Messages are handed over inside paho's callback, without a task or queue between, so
they keep the order of arrival.
"""

import asyncio
import contextlib
import logging
import math
import random
import socket
import ssl
from collections.abc import Callable, Sequence
from itertools import count
from urllib.parse import urlsplit

import aiomqtt
from paho.mqtt.client import MQTT_CLEAN_START_FIRST_ONLY, MQTTv5
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from edgekube.lib.aio import race
from edgekube.lib.backoff import Backoff
from edgekube.lib.net import tcp_keepalive
from edgekube.lib.net.tls import ignore_dates
from edgekube.transport.base import (
    ConnectionState,
    Disconnected,
    Message,
    QoS,
    TransportError,
)
from edgekube.transport.broker_watch import Address, BrokerWatch
from edgekube.transport.delivery import MessageDelivery
from edgekube.transport.mqtt_client import MAX_PACKET_BYTES, MqttClient
from edgekube.transport.options import TransportOptions
from edgekube.transport.topics import matches

log = logging.getLogger(__name__)

MAX_PAYLOAD_BYTES = 4 << 20
"""What our broker passes on (`message_size_limit`)."""
MAX_IN_FLIGHT = 100
MAX_PENDING_PUBLISHES = 1000
"""Publishes that may wait for their acknowledgement; more wait their turn before they are sent."""
NO_DELAY = (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
"""Otherwise a message waits up to 40 ms for the acknowledgement of the one before it (RFC 896, RFC 1122 4.2.3.2)."""
TIMEOUT_SECONDS = 10.0
STABLE_SECONDS = 30.0
"""Seconds a connection must last for the back-off to start afresh."""
METERED_KEEP_ALIVE_SECONDS = 74
METERED_SILENCE_SECONDS = 110
"""The broker misses such a client after one and a half of the first: within two minutes."""
DEFAULT_PORTS = {"mqtts": 8883, "mqtt": 1883}

Handler = Callable[[Message], None]


class InvalidBrokerUrl(TransportError):
    """The address is no broker URL."""


class MqttTransport:
    """A Transport over a real broker; `jitter` returns 0…1."""

    def __init__(self, options: TransportOptions, *, jitter: Callable[[], float] = random.random) -> None:
        self._options = options
        self.keep_alive_seconds = options.keep_alive_seconds
        """Of the next connection."""
        self._is_metered = False
        self._addresses = list(dict.fromkeys(map(_parse_broker_url, options.brokers)))
        self._filters: dict[str, list[Handler]] = {}
        self._state_handlers: list[Callable[[ConnectionState], None]] = []
        self._client: aiomqtt.Client | None = None
        self._filters_changed = asyncio.Event()
        self._reconnect_requested = asyncio.Event()
        """Set: the connection, or the wait for the next, is not worth keeping."""
        self._publish_timeouts: set[asyncio.Timeout] = set()
        """Of the publishes under way."""
        self._backoff = Backoff[str](first=0.1, limit=options.max_reconnect_seconds)
        self.last_error = ""
        """Why the last connection failed or ended."""
        self._jitter = jitter
        self._delivery = MessageDelivery()
        self._watch = BrokerWatch()

    async def run(self) -> None:
        """Connect to one broker after the other, deliver, reconnect with back-off; until cancelled."""
        loop = asyncio.get_running_loop()
        address = self._addresses[0]
        for tried in count(1):
            started = loop.time()
            _raise_if_cancelled()
            self._reconnect_requested.clear()
            try:
                if better := await self._connect(address):
                    log.info("broker %s:%d is silent; turning to %s:%d", *address[1:], *better[1:])
                    address = better
                    continue
            except (aiomqtt.MqttError, OSError) as error:
                if str(error) != self.last_error:
                    log.info("broker %s:%d: %s", address[1], address[2], error)
                self.last_error = str(error)
            if loop.time() - started >= STABLE_SECONDS:
                self._backoff.forget("connect")
            if tried % len(self._addresses) == 0 or loop.time() - started >= STABLE_SECONDS:
                delay = self._backoff.next("connect")
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(delay * (0.5 + self._jitter())):
                        await self._reconnect_requested.wait()
            known = self._addresses
            address = known[(known.index(address) + 1) % len(known) if address in known else 0]

    async def publish(self, message: Message, *, qos: QoS = QoS.AT_LEAST_ONCE) -> None:
        """Send; returns when the broker has it (AT_LEAST_ONCE). Raises Disconnected."""
        client = self._client
        if client is None:
            raise Disconnected(self._options.client_id)
        if len(message.payload) > MAX_PAYLOAD_BYTES:
            # The broker would close the connection, each time that it is sent again.
            raise Disconnected(f"{message.topic}: {len(message.payload)} bytes are too many for one message")
        if len(self._addresses) > 1 and not self._is_metered:
            self._watch.note_sent()
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS) as patience:
                self._publish_timeouts.add(patience)
                try:
                    await client.publish(
                        message.topic,
                        message.payload,
                        qos=qos.value,
                        retain=message.retain,
                        timeout=math.inf,
                    )
                finally:
                    self._publish_timeouts.discard(patience)
        except (aiomqtt.MqttError, ValueError, OSError, TimeoutError) as error:
            raise Disconnected(f"{message.topic}: {error}") from error
        if qos is QoS.AT_LEAST_ONCE:
            self._watch.note_heard()

    def subscribe(self, topic_filter: str, handler: Handler) -> None:
        """Call `handler` for matching messages, now and after every reconnect."""
        self._filters.setdefault(topic_filter, []).append(handler)
        self._filters_changed.set()

    def on_connection_change(self, handler: Callable[[ConnectionState], None]) -> None:
        """Call `handler` when the connection comes up (subscriptions made) or is lost."""
        self._state_handlers.append(handler)

    def set_brokers(self, brokers: Sequence[str]) -> None:
        """Use these brokers from the next connection on; raises InvalidBrokerUrl."""
        self._addresses = list(dict.fromkeys(map(_parse_broker_url, brokers)))
        self._backoff.forget("connect")

    def set_metered(self, *, metered: bool) -> None:
        """Spend few bytes on signs of life, or the usual again; a change costs the connection."""
        if metered != self._is_metered:
            self._is_metered = metered
            self.reconnect()

    def hosts(self) -> frozenset[str]:
        """Return the names or addresses of all brokers."""
        return frozenset(host for _scheme, host, _port in self._addresses)

    def reconnect(self) -> None:
        """Connect anew at once."""
        self._reconnect_requested.set()

    async def _connect(self, address: Address) -> Address | None:
        client = self._create_client(*address)
        async with client:
            made: set[str] = set()
            await self._subscribe(client, made)
            _raise_if_cancelled()
            self._client = client
            self.last_error = ""
            self._notify_state(ConnectionState.CONNECTED)
            keeper = asyncio.create_task(self._subscribe_new_filters(client, made), name="mqtt-filters")
            try:
                return await self._wait_closed(client, address)
            finally:
                keeper.cancel()
                self._client = None
                self._cancel_publishes()
                await self._publish_will(client)
                self._notify_state(ConnectionState.DISCONNECTED)

    def _cancel_publishes(self) -> None:
        """End every publish under way: its acknowledgement can no more come."""
        now = asyncio.get_running_loop().time()
        for patience in self._publish_timeouts:
            if not patience.expired():
                patience.reschedule(now)

    async def _wait_closed(self, client: aiomqtt.Client, address: Address) -> Address | None:
        """Wait until the connection is lost, which raises, or not wanted any more; return the broker to turn to."""

        async def lost() -> None:
            async for _ in client.messages:  # Nothing is ever queued: this waits for the end.
                pass

        async def unwanted() -> None:
            await self._reconnect_requested.wait()

        async def ping() -> None:
            # paho keeps PINGREQ to itself; this is answered, too, and changes nothing.
            await client.unsubscribe("-", timeout=math.inf)

        return await race(
            lost(), unwanted(), self._watch.better_broker(address, lambda: self._addresses, ping=ping)
        )

    def _create_client(self, scheme: str, host: str, port: int) -> aiomqtt.Client:
        dispatch = self._dispatch

        class Inbox(asyncio.Queue[aiomqtt.Message]):
            """Where aiomqtt puts what arrives: passed on at once."""

            def put_nowait(self, item: aiomqtt.Message) -> None:
                dispatch(item)

        properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]  # paho has no types here
        properties.MaximumPacketSize = MAX_PACKET_BYTES
        will = self._options.will
        keep_alive = METERED_KEEP_ALIVE_SECONDS if self._is_metered else self.keep_alive_seconds
        silence = METERED_SILENCE_SECONDS if self._is_metered else self._options.silence_seconds
        client = MqttClient(
            host,
            port,
            identifier=self._options.client_id,
            protocol=aiomqtt.ProtocolVersion(MQTTv5),
            clean_start=MQTT_CLEAN_START_FIRST_ONLY,
            properties=properties,
            keepalive=keep_alive,
            username=self._options.username or None,
            password=self._options.password or None,
            will=aiomqtt.Will(will.topic, will.payload, 1, will.retain) if will else None,
            tls_context=self._tls() if scheme == "mqtts" else None,
            timeout=TIMEOUT_SECONDS,
            queue_type=Inbox,
            max_inflight_messages=MAX_IN_FLIGHT,
            max_concurrent_outgoing_calls=MAX_PENDING_PUBLISHES,
            socket_options=(NO_DELAY, *tcp_keepalive.socket_options(silence)),
        )
        client.pending_calls_threshold = MAX_PENDING_PUBLISHES
        return client

    def _tls(self) -> ssl.SSLContext:
        # Made anew for every connection: certificates are renewed while we run.
        context = ssl.create_default_context(
            cafile=str(self._options.ca_certificate) if self._options.ca_certificate else None,
            cadata=self._options.ca_data or None,
        )
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        if self._options.certificate and self._options.key:
            context.load_cert_chain(self._options.certificate, self._options.key)
        return context if self._options.check_dates else ignore_dates(context)

    async def _subscribe(self, client: aiomqtt.Client, made: set[str]) -> None:
        for topic_filter in [name for name in self._filters if name not in made]:
            codes = await client.subscribe(topic_filter, qos=1)
            made.add(topic_filter)
            if any(getattr(code, "value", code) >= 0x80 for code in codes):
                log.error("the broker rejected the subscription to %s", topic_filter)

    async def _subscribe_new_filters(self, client: aiomqtt.Client, made: set[str]) -> None:
        while True:
            await self._filters_changed.wait()
            self._filters_changed.clear()
            try:
                await self._subscribe(client, made)
            except aiomqtt.MqttError as error:
                log.info("cannot subscribe: %s", error)
                return

    async def _publish_will(self, client: aiomqtt.Client) -> None:
        """Publish the will ourselves before an orderly disconnect, which makes the broker forget it."""
        will = self._options.will
        if will is None:
            return
        try:
            await client.publish(will.topic, will.payload, qos=0, retain=will.retain, timeout=1.0)
        except (aiomqtt.MqttError, ValueError, OSError):
            return  # The connection is broken: then the broker does.

    def _dispatch(self, incoming: aiomqtt.Message) -> None:
        self._watch.note_heard()
        topic = incoming.topic.value
        payload = incoming.payload
        message = Message(topic, payload if isinstance(payload, bytes) else b"", retain=incoming.retain)
        for topic_filter, handlers in tuple(self._filters.items()):
            if matches(topic_filter, topic):
                for handler in handlers:
                    self._delivery.hand_over(message, handler)

    def _notify_state(self, state: ConnectionState) -> None:
        for handler in self._state_handlers:
            handler(state)


def _raise_if_cancelled() -> None:
    # asyncio.wait_for, which aiomqtt waits with, loses one that comes as its result does (CPython issue 86296).
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        raise asyncio.CancelledError


def _parse_broker_url(url: str) -> tuple[str, str, int]:
    parts = urlsplit(url)
    if parts.scheme not in DEFAULT_PORTS or not parts.hostname:
        raise InvalidBrokerUrl(f"{url}: not mqtts://host[:port] or mqtt://host[:port]")
    return parts.scheme, parts.hostname, parts.port or DEFAULT_PORTS[parts.scheme]


def open_transport(options: TransportOptions) -> MqttTransport:
    """Return a transport to the brokers of `options`; call inside the event loop."""
    return MqttTransport(options)
