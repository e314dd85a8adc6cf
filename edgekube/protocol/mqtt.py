"""Implements the transport with MQTT 5, using aiomqtt.

Every connection uses a clean start. The broker keeps nothing for an offline client, because a node and the
server resynchronize their state after they reconnect. Handlers are called directly from paho's callback,
without a task or queue in between, so messages keep their order of arrival.
"""

import asyncio
import errno
import logging
import math
import random
import socket
import ssl
from collections.abc import Callable, Sequence
from itertools import count
from urllib.parse import urlsplit

import aiomqtt
from aiomqtt.exceptions import MqttConnectError
from paho.mqtt.client import MQTT_CLEAN_START_FIRST_ONLY, MQTTv5
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from edgekube.api.edge.reserved_ports import forwarding_seconds
from edgekube.lib.aio import race, wait_for_event
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import LoggedCauses
from edgekube.lib.net import tcp_keepalive
from edgekube.lib.net.tls import ignore_dates, verifying_context
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import (
    ConnectionState,
    Disconnected,
    Message,
    QoS,
    Rejected,
    TransportError,
)
from edgekube.protocol.delivery import MessageDelivery
from edgekube.protocol.failover import Address, BrokerWatch, probe
from edgekube.protocol.mqtt_client import FIRST_ERROR_CODE, MAX_PACKET_BYTES, MqttClient
from edgekube.protocol.options import TransportOptions
from edgekube.protocol.topics import matches

log = logging.getLogger(__name__)

MAX_PAYLOAD_BYTES = 4 << 20
"""The largest payload that edgekube's broker accepts (`message_size_limit`)."""
MAX_IN_FLIGHT = 100
MAX_PENDING_PUBLISHES = 1000
"""The maximum number of publishes that wait for an acknowledgment.

Further publishes wait before they are sent.
"""
NO_DELAY = (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
"""Disables Nagle's algorithm.

Otherwise, a message can wait up to 40 ms for the acknowledgment of the previous one (RFC 896, RFC 1122
4.2.3.2).
"""
TIMEOUT_SECONDS = 10.0
STABLE_SECONDS = 30.0
"""The time that a connection must last before the reconnect backoff is reset."""
BOOT_SECONDS = 180.0
"""The time after the start in which the server may be booting too, as it is after a power cut."""
BOOT_RETRY_SECONDS = 1.0
"""The longest delay in that time. Pods have no tokens until the node connects, even if they reach the API."""
SERVER_START_SECONDS = 60.0
"""The time after the start in which a refused connection means that the server is about to listen."""
_NO_LISTENER = frozenset({errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH})
"""The errors after which another attempt cannot overload a broker."""
METERED_KEEP_ALIVE_SECONDS = 74
"""The MQTT keep-alive interval on a metered connection.

The broker detects a dead client after 1.5 intervals, which is within two minutes.
"""
METERED_SILENCE_SECONDS = 110
"""The time without a response after which TCP keep-alive closes a metered connection."""
PROBE_TIMEOUT_SECONDS = 10.0
RESUBSCRIBE_SECONDS = 20.0
"""The time after which a subscription that the broker has rejected is requested again."""
DEFAULT_PORTS = {"mqtts": 8883, "mqtt": 1883}

Handler = Callable[[Message], None]


class InvalidBrokerUrl(TransportError):
    """A broker address is not a valid `mqtt://` or `mqtts://` URL."""


class MqttTransport:
    """A Transport that connects to a real MQTT broker, and fails over between several brokers.

    `jitter` returns a random number between 0 and 1, which varies the reconnect delay.
    """

    def __init__(self, options: TransportOptions, *, jitter: Callable[[], float] = random.random) -> None:
        self._options = options
        self.keep_alive_seconds = options.keep_alive_seconds
        """The MQTT keep-alive interval for the next connection."""
        self._is_metered = False
        self._addresses = list(dict.fromkeys(map(_parse_broker_url, options.brokers)))
        self._filters: dict[str, list[Handler]] = {}
        self._state_handlers: list[Callable[[ConnectionState], None]] = []
        self._unverified_handlers: list[Callable[[str], None]] = []
        self._client: MqttClient | None = None
        self._filters_changed = asyncio.Event()
        self._reconnect_requested = asyncio.Event()
        """Set to abandon the current connection, or to skip the wait before the next one."""
        self._publish_timeouts: set[asyncio.Timeout] = set()
        """The timeouts of the publishes in progress."""
        self._backoff = Backoff[str](first=0.1, limit=options.max_reconnect_seconds)
        self.last_error = ""
        """The reason why the last connection failed or ended, or "" while connected."""
        self.last_cause = ""
        """The class of `last_error`, which is "Login", "Tls", or "" for all other errors."""
        self._logged = LoggedCauses()
        self.connected_host = ""
        """The host of the broker to which the transport is connected, or "" while it is disconnected."""
        self._server_expected_until = -math.inf
        self._jitter = jitter
        self._delivery = MessageDelivery()
        self._watch = BrokerWatch()

    async def run(self) -> None:
        """Connect and deliver messages until canceled. After a failure, try the next broker."""
        loop = asyncio.get_running_loop()
        address = self._addresses[0]
        booted_at = loop.time()
        for attempt in count(1):
            started = loop.time()
            may_be_booting = False
            _raise_if_cancelled()
            self._reconnect_requested.clear()
            try:
                if alternative := await self._connect(address):
                    log.info(
                        "broker %s:%d is not responding; switching to %s:%d", *address[1:], *alternative[1:]
                    )
                    address = alternative
                    continue
            except (aiomqtt.MqttError, OSError) as error:
                if self._logged.add(str(error)):
                    log.info("broker %s: %s", self._options.shown_as or f"{address[1]}:{address[2]}", error)
                self.last_error = str(error)
                cause = error.__context__ or error
                code = getattr(cause, "errno", None)
                may_be_booting = started < booted_at + BOOT_SECONDS and code in _NO_LISTENER
                if code == errno.ECONNREFUSED:
                    self._server_expected_until = booted_at + SERVER_START_SECONDS
                is_tls = isinstance(cause, ssl.SSLError)
                self.last_cause = "Login" if isinstance(error, MqttConnectError) else "Tls" if is_tls else ""
                # aiomqtt keeps only the text of the TLS error.
                if "CERTIFICATE_VERIFY_FAILED" in self.last_error:
                    for handler in self._unverified_handlers:
                        handler(address[1])
            if loop.time() - started >= STABLE_SECONDS:
                self._backoff.forget("connect")
            if attempt % len(self._addresses) == 0 or loop.time() - started >= STABLE_SECONDS:
                delay = self._backoff.next("connect")
                delay = min(delay, BOOT_RETRY_SECONDS) if may_be_booting else delay
                await wait_for_event(self._reconnect_requested, delay * (0.5 + self._jitter()))
            addresses = self._addresses
            address = addresses[
                (addresses.index(address) + 1) % len(addresses) if address in addresses else 0
            ]

    async def publish(self, message: Message, *, qos: QoS = QoS.AT_LEAST_ONCE) -> None:
        """Publish a message. With AT_LEAST_ONCE, return when the broker has acknowledged it.

        Raises:
            Disconnected: There is no connection, the publish failed or timed out, or the payload is too
                large.
            Rejected: The broker has refused the message.
        """
        client = self._client
        if client is None:
            raise Disconnected(self._options.client_id)
        if len(message.payload) > MAX_PAYLOAD_BYTES:
            # The broker would close the connection every time this message is sent.
            raise Disconnected(
                f"cannot publish to {message.topic}: the payload of {len(message.payload)} bytes "
                "is too large for one message"
            )
        if len(self._addresses) > 1 and not self._is_metered:
            self._watch.record_sent()
        try:
            async with time_limit(TIMEOUT_SECONDS) as publish_timeout:
                self._publish_timeouts.add(publish_timeout)
                try:
                    await client.publish(
                        message.topic,
                        message.payload,
                        qos=qos.value,
                        retain=message.retain,
                        timeout=math.inf,
                    )
                finally:
                    self._publish_timeouts.discard(publish_timeout)
        except (aiomqtt.MqttError, ValueError, OSError, TimeoutError) as error:
            raise Disconnected(f"{message.topic}: {error}") from error
        if qos is QoS.AT_LEAST_ONCE:
            self._watch.record_received()
            if refusal := client.refusal_of(message.topic):
                raise Rejected(f"the broker rejects messages to {message.topic}: {refusal}")

    def subscribe(self, topic_filter: str, handler: Handler) -> None:
        """Call `handler` for each matching message. The subscription survives reconnections."""
        self._filters.setdefault(topic_filter, []).append(handler)
        self._filters_changed.set()

    def on_connection_change(self, handler: Callable[[ConnectionState], None]) -> None:
        """Call `handler` whenever the connection is established (with all subscriptions) or lost."""
        self._state_handlers.append(handler)

    def on_unverified_broker(self, handler: Callable[[str], None]) -> None:
        """Call `handler` with a broker's host whenever that broker's certificate cannot be verified."""
        self._unverified_handlers.append(handler)

    def set_brokers(self, brokers: Sequence[str]) -> None:
        """Set the broker URLs for future connections.

        Raises:
            InvalidBrokerUrl: One of the URLs is not valid.
        """
        self._addresses = list(dict.fromkeys(map(_parse_broker_url, brokers)))
        self._backoff.forget("connect")

    def set_metered(self, *, metered: bool) -> None:
        """Switch between infrequent keep-alives for a metered connection and the normal interval.

        A change causes a reconnection.
        """
        if metered != self._is_metered:
            self._is_metered = metered
            self.reconnect()

    def is_server_starting(self) -> bool:
        """Return whether this transport has just started, and found a server's machine without its broker."""
        return asyncio.get_running_loop().time() < self._server_expected_until

    def hosts(self) -> frozenset[str]:
        """Return the host names or IP addresses of all brokers."""
        return frozenset(host for _scheme, host, _port in self._addresses)

    def brokers(self) -> frozenset[tuple[str, int]]:
        """Return the host and port of each broker."""
        return frozenset(address[1:] for address in self._addresses)

    def peer_address(self) -> str:
        """Return the IP address of the broker in use, or "" while the transport is disconnected."""
        return self._client.peer_address() if self._client else ""

    def reconnect(self) -> None:
        """Close the connection and reconnect immediately."""
        self._reconnect_requested.set()

    async def can_reconnect(self) -> bool:
        """Return whether the broker in use also responds on a new connection."""
        probes = [probe(address) for address in self._addresses if address[1] == self.connected_host]
        try:
            async with time_limit(PROBE_TIMEOUT_SECONDS + forwarding_seconds(self._addresses[0][2])):
                await race(*(probes or map(probe, self._addresses)))
        except TimeoutError:
            return False
        return True

    async def _connect(self, address: Address) -> Address | None:
        client = self._create_client(*address)
        async with client:
            subscribed: set[str] = set()
            await self._subscribe(client, subscribed)
            _raise_if_cancelled()
            self._watch.record_received()
            self._client = client
            self.connected_host = address[1]
            self.last_error = ""
            self._logged.clear()
            self._notify_state(ConnectionState.CONNECTED)
            try:
                return await self._wait_closed(client, address, subscribed=subscribed)
            finally:
                self._client = None
                self.connected_host = ""
                self._cancel_publishes()
                await self._publish_will(client)
                self._notify_state(ConnectionState.DISCONNECTED)

    def _cancel_publishes(self) -> None:
        """Make all pending MQTT publish calls time out, because no acknowledgment can arrive anymore."""
        now = asyncio.get_running_loop().time()
        for publish_timeout in self._publish_timeouts:
            if not publish_timeout.expired():
                publish_timeout.reschedule(now)

    async def _wait_closed(
        self, client: aiomqtt.Client, address: Address, *, subscribed: set[str]
    ) -> Address | None:
        """Wait until the connection to the MQTT broker should be replaced.

        An exception is raised if the connection breaks.

        Returns:
            The address of the broker to fail over to, or None if a reconnection was requested.
        """

        async def lost() -> None:
            # Nothing is ever queued, so this only waits for the disconnection.
            async for _ in client.messages:
                pass

        async def reconnect_requested() -> None:
            await self._reconnect_requested.wait()

        async def ping() -> None:
            # paho does not expose PINGREQ. The broker also answers this UNSUBSCRIBE, which has no effect.
            await client.unsubscribe("-", timeout=math.inf)

        return await race(
            self._subscribe_new_filters(client, subscribed),
            lost(),
            reconnect_requested(),
            self._watch.wait_for_failover(address, lambda: self._addresses, ping=ping),
        )

    def _create_client(self, scheme: str, host: str, port: int) -> MqttClient:
        dispatch = self._dispatch

        class Inbox(asyncio.Queue[aiomqtt.Message]):
            """A replacement for aiomqtt's message queue that dispatches each message immediately."""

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
        # The context is created for each connection, because certificates are renewed while the process runs.
        context = verifying_context(
            cafile=str(self._options.ca_certificate) if self._options.ca_certificate else None,
            cadata=self._options.ca_data or None,
        )
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        if self._options.certificate and self._options.key:
            context.load_cert_chain(self._options.certificate, self._options.key)
        return context if self._options.check_dates else ignore_dates(context)

    async def _subscribe(self, client: aiomqtt.Client, subscribed: set[str]) -> None:
        for topic_filter in [name for name in self._filters if name not in subscribed]:
            codes = await client.subscribe(topic_filter, qos=1)
            if all(getattr(code, "value", code) < FIRST_ERROR_CODE for code in codes):
                subscribed.add(topic_filter)
            elif self._logged.add(topic_filter):
                log.error("the MQTT broker rejected the subscription to %s", topic_filter)

    async def _subscribe_new_filters(self, client: aiomqtt.Client, subscribed: set[str]) -> None:
        while True:
            is_complete = subscribed.issuperset(self._filters)
            await wait_for_event(self._filters_changed, None if is_complete else RESUBSCRIBE_SECONDS)
            self._filters_changed.clear()
            await self._subscribe(client, subscribed)
            _raise_if_cancelled()

    async def _publish_will(self, client: aiomqtt.Client) -> None:
        """Publish the will message explicitly, because the broker discards it on a clean disconnect."""
        will = self._options.will
        if will is None:
            return
        try:
            await client.publish(will.topic, will.payload, qos=0, retain=will.retain, timeout=1.0)
        except (aiomqtt.MqttError, ValueError, OSError):
            return  # The connection is broken, so the broker publishes the will.

    def _dispatch(self, incoming: aiomqtt.Message) -> None:
        self._watch.record_received()
        topic = incoming.topic.value
        payload = incoming.payload
        message = Message(topic, payload if isinstance(payload, bytes) else b"", retain=incoming.retain)
        for topic_filter, handlers in tuple(self._filters.items()):
            if matches(topic_filter, topic):
                for handler in handlers:
                    self._delivery.deliver(message, handler)

    def _notify_state(self, state: ConnectionState) -> None:
        for handler in self._state_handlers:
            handler(state)


def _raise_if_cancelled() -> None:
    # aiomqtt uses asyncio.wait_for, which swallows a cancellation that arrives together with the result
    # (CPython issue 86296).
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        raise asyncio.CancelledError


def _parse_broker_url(url: str) -> tuple[str, str, int]:
    parts = urlsplit(url)
    if parts.scheme not in DEFAULT_PORTS or not parts.hostname:
        raise InvalidBrokerUrl(
            f"invalid broker URL {url}: expected mqtts://host[:port] or mqtt://host[:port]"
        )
    return parts.scheme, parts.hostname, parts.port or DEFAULT_PORTS[parts.scheme]


def open_transport(options: TransportOptions) -> MqttTransport:
    """Create a transport for the brokers in `options`. Call this inside the event loop."""
    return MqttTransport(options)
