"""Contract tests for message transports.

They run against the in-memory transport, and against the MQTT transport with a real Mosquitto that uses TLS
and ACLs.
"""

import asyncio
import copy
import gc
import os
import shutil
import signal
import threading
import time
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path

import paho.mqtt.client as paho
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from edgekube.lib import pki
from edgekube.protocol import mqtt
from edgekube.protocol.base import ConnectionState, Disconnected, Message, QoS, Rejected
from edgekube.protocol.options import TransportOptions
from edgekube.server.broker.mosquitto import Broker
from edgekube.testing import transport as memory
from tests.support.mqtt import ONE, TWO, WAIT, MqttLab, inbox, running, take
from tests.support.ports import free_port


class MemoryLab:
    def __init__(self):
        self.broker = memory.MemoryBroker()

    def open(self, name, will=None):
        options = TransportOptions(brokers=("memory://",), client_id=name, will=will)
        return memory.MemoryTransport(self.broker, client_id=options.client_id, will=options.will)

    async def kill_broker(self):
        self.broker.stop()

    async def start_broker(self):
        self.broker.start()


@pytest.fixture(params=["memory", "mqtt"])
async def lab(request, tmp_path):
    instance = MemoryLab() if request.param == "memory" else MqttLab(tmp_path)
    await instance.start_broker()
    yield instance
    await instance.kill_broker()


async def test_mqtt_messages_arrive_in_order_and_only_at_matching_subscribers(lab):
    hub = lab.open("hub")
    node = lab.open("n1")
    own = inbox(node, "ek/c/n/n1/down")
    everyone = inbox(node, "ek/c/all/#")
    upward = inbox(hub, "ek/c/n/+/up")
    async with running(hub, node):
        sends = [hub.publish(Message("ek/c/n/n1/down", b"%d" % n)) for n in range(300)]
        await asyncio.gather(*sends)
        assert [m.payload for m in await take(own, 300)] == [b"%d" % n for n in range(300)]
        await hub.publish(Message("ek/c/all/down", b"all"))
        await node.publish(Message("ek/c/n/n1/up", b"up"), qos=QoS.AT_MOST_ONCE)
        assert (await take(everyone))[0].topic == "ek/c/all/down"
        assert (await take(upward))[0].payload == b"up"
        assert own.empty()


async def test_slow_mqtt_subscriber_catches_up_by_reading_several_messages_at_once(tmp_path):
    lab = MqttLab(tmp_path)
    this_iteration = []
    caught_up = asyncio.Event()

    def take_slowly(message):
        if this_iteration:
            caught_up.set()
        elif not caught_up.is_set():
            time.sleep(0.05)
        this_iteration.append(message)
        asyncio.get_running_loop().call_soon(this_iteration.clear)

    await lab.start_broker()
    hub = lab.open("hub")
    node = lab.open("n1")
    hub.subscribe("ek/c/n/+/up", take_slowly)
    try:
        async with running(hub, node):
            await asyncio.gather(*(node.publish(Message("ek/c/n/n1/up", b"")) for _ in range(50)))
            await asyncio.wait_for(caught_up.wait(), WAIT)
    finally:
        await lab.kill_broker()


async def test_mqtt_subscription_added_while_connected_receives_messages(lab):
    hub = lab.open("hub")
    node = lab.open("n1")
    async with running(hub, node):
        late = inbox(node, "ek/c/n/n1/late")
        for _ in range(200):
            await hub.publish(Message("ek/c/n/n1/late", b"x"))
            if not late.empty():
                break
            await asyncio.sleep(0.05)
        assert (await take(late))[0].payload == b"x"


async def test_mqtt_publish_without_a_connection_raises_disconnected(lab):
    transport = lab.open("hub")
    with pytest.raises(Disconnected):
        await transport.publish(Message("ek/c/all/down", b""))


async def test_mqtt_last_will_message_is_published_when_a_client_stops(lab):
    hub = lab.open("hub")
    node = lab.open("n1", will=Message("ek/c/n/n1/gone", b"run-1"))
    wills = inbox(hub, "ek/c/n/+/gone")
    async with running(hub):
        async with running(node):
            assert wills.empty()
        assert (await take(wills))[0].payload == b"run-1"


async def test_second_mqtt_connection_with_the_same_client_name_disconnects_the_first(lab):
    hub = lab.open("hub")
    old = lab.open("n1", will=Message("ek/c/n/n1/gone", b"old"))
    wills = inbox(hub, "ek/c/n/+/gone")
    async with running(hub, old) as tasks:
        new = lab.open("n1", will=Message("ek/c/n/n1/gone", b"new"))
        states = asyncio.Queue()
        old.on_connection_change(states.put_nowait)
        old.on_connection_change(lambda _state: tasks[1].cancel())
        async with running(new):
            assert (await take(states))[0] is ConnectionState.DISCONNECTED
            assert (await take(wills))[0].payload == b"old"


async def test_mqtt_clients_reconnect_and_resubscribe_after_a_broker_restart(lab):
    hub = lab.open("hub")
    node = lab.open("n1")
    own = inbox(node, "ek/c/n/n1/down")
    states = asyncio.Queue()
    hub_states = asyncio.Queue()
    async with running(hub, node):
        node.on_connection_change(states.put_nowait)
        hub.on_connection_change(hub_states.put_nowait)
        await lab.kill_broker()
        assert (await take(states))[0] is ConnectionState.DISCONNECTED
        await lab.start_broker()
        assert (await take(states))[0] is ConnectionState.CONNECTED
        assert await take(hub_states, 2) == [ConnectionState.DISCONNECTED, ConnectionState.CONNECTED]
        await hub.publish(Message("ek/c/n/n1/down", b"again"))
        assert (await take(own))[0].payload == b"again"


async def test_exception_in_an_mqtt_message_handler_does_not_affect_other_messages(lab, caplog):
    hub = lab.open("hub")
    node = lab.open("n1")
    seen = inbox(hub, "ek/c/n/+/up")
    states = asyncio.Queue()

    def fail(message):
        if message.payload == b"bad":
            raise RecursionError

    hub.subscribe("ek/c/n/+/up", fail)
    async with running(hub, node):
        hub.on_connection_change(states.put_nowait)
        for payload in (b"bad", b"bad", b"bad", b"good"):
            await node.publish(Message("ek/c/n/n1/up", payload))
        assert [message.payload for message in await take(seen, 4)] == [b"bad", b"bad", b"bad", b"good"]
        await hub.publish(Message("ek/c/all/down", b"still connected"))
        assert states.empty()
    # Only the first two failures are logged, to limit the log size.
    assert caplog.text.count("its handler failed") == 2


async def test_message_transport_delivers_a_2_mb_message(lab):
    hub = lab.open("hub")
    node = lab.open("n1")
    own = inbox(node, "ek/c/n/n1/down")
    async with running(hub, node):
        payload = bytes(range(256)) * 8000
        await hub.publish(Message("ek/c/n/n1/down", payload))
        assert (await take(own))[0].payload == payload


@pytest.fixture
async def mqtt_lab(tmp_path):
    instance = MqttLab(tmp_path)
    await instance.start_broker()
    yield instance
    await instance.kill_broker()


@pytest.mark.attack("pod", "disconnects its node with an oversized status")
async def test_oversized_mqtt_message_is_rejected_without_closing_the_connection(mqtt_lab):
    node = mqtt_lab.open("n1")
    async with running(node):
        with pytest.raises(Disconnected, match="too large for one message"):
            await node.publish(Message("ek/c/n/n1/up", bytes(9 << 20)))
        await node.publish(Message("ek/c/n/n1/up", b"on"))


async def test_node_cannot_read_or_publish_on_the_mqtt_topics_of_another_node(mqtt_lab):
    hub = mqtt_lab.open("hub")
    one = mqtt_lab.open("n1")
    two = mqtt_lab.open("n2")
    spied = inbox(two, "ek/c/n/n1/#")
    everything = inbox(two, "#")
    forged = inbox(hub, "ek/c/#")
    own = inbox(one, "ek/c/n/n1/down")
    async with running(hub, one, two):
        for topic in ("ek/c/n/n1/up", "ek/c/all/down"):
            with pytest.raises(Rejected, match="Not authorized"):
                await two.publish(Message(topic, b"forged"))
        await hub.publish(Message("ek/c/n/n1/down", b"secret"))
        assert (await take(own))[0].payload == b"secret"
        await two.publish(Message("ek/c/n/n2/up", b"mine"))
        received = [(m.topic, m.payload) for m in await take(forged, 2)]
        assert received == [("ek/c/n/n1/down", b"secret"), ("ek/c/n/n2/up", b"mine")]
        await hub.publish(Message("ek/c/n/n2/down", b"end"))
        assert [m.payload for m in await take(everything, 2)] == [b"mine", b"end"]
        assert spied.empty()


async def test_deleted_node_is_still_rejected_after_an_mqtt_broker_restart(mqtt_lab):
    node = mqtt_lab.open("n1")
    async with running(mqtt_lab.open("hub"), node):
        await node.publish(Message("ek/c/n/n1/up", b"x"))
    assert mqtt_lab.broker.set_boards({TWO: "n2"}, mqtt_lab.authority) == {ONE: "n1"}
    await mqtt_lab.kill_broker()
    await mqtt_lab.start_broker({TWO: "n2"})
    async with running(mqtt_lab.open("n2")):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5), running(mqtt_lab.open("n1")):
                pass


def test_certificate_revocation_is_retried_after_writing_the_revocation_list_fails(tmp_path):
    lab = MqttLab(tmp_path)
    revoked = tmp_path / "mosquitto" / "revoked.crl"
    broker = Broker(lab.options())
    broker.set_boards({ONE: "n1"}, lab.authority)
    revoked.unlink()
    revoked.mkdir()
    with pytest.raises(IsADirectoryError):
        broker.set_boards({}, lab.authority)
    revoked.rmdir()
    assert broker.set_boards({}, lab.authority) == {ONE: "n1"}
    assert b"X509 CRL" in revoked.read_bytes()


async def test_mqtt_client_tries_the_next_broker_if_the_first_is_unreachable(mqtt_lab):
    dead = f"mqtts://127.0.0.1:{free_port()}"
    transport = mqtt_lab.open("n1", brokers=(dead, f"mqtts://127.0.0.1:{mqtt_lab.port}"))
    async with running(transport):
        await transport.publish(Message("ek/c/n/n1/up", b"x"))


@pytest.mark.attack("user", "impersonates another client of the MQTT broker")
async def test_node_cannot_take_over_another_mqtt_session_by_using_its_client_id(mqtt_lab):
    hub = mqtt_lab.open("hub")
    attacker = mqtt_lab.open("n1", client_id="hub")
    lost = []
    received = inbox(hub, "ek/c/n/+/up")
    async with running(hub):
        hub.on_connection_change(lost.append)
        async with running(attacker):
            await attacker.publish(Message("ek/c/n/n1/up", b"x"))
            assert (await take(received))[0].payload == b"x"
            assert lost == []


@pytest.mark.parametrize("name", ["hub", "n1"])
async def test_mqtt_broker_rejects_clients_without_a_certificate_from_its_own_ca(mqtt_lab, name):
    """The broker rejects both a missing certificate and one from another CA of the cluster."""
    url = f"mqtts://127.0.0.1:{mqtt_lab.port}"
    anonymous = TransportOptions(brokers=(url,), client_id=name, ca_certificate=mqtt_lab.folder / "ca.crt")
    user = mqtt_lab.open(name, authority=pki.new_authority("client-ca", datetime.now(UTC)))
    for transport in (mqtt.open_transport(anonymous), user):
        up = asyncio.Event()
        transport.on_connection_change(lambda state, up=up: up.set() if state.name == "CONNECTED" else None)
        task = asyncio.create_task(transport.run())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(up.wait(), 0.5)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize("size", ["retained", "properties"])
async def test_mqtt_broker_disconnects_clients_that_send_retained_messages_or_huge_properties(mqtt_lab, size):
    mqtt_lab.issue(ONE)
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
    ended = threading.Event()
    accepted = threading.Event()
    client.on_connect = lambda *_: accepted.set()
    client.on_disconnect = lambda *_: ended.set()
    client.tls_set(*(str(mqtt_lab.folder / name) for name in ("ca.crt", f"{ONE}.crt", f"{ONE}.key")))
    client.connect("127.0.0.1", mqtt_lab.port)
    properties = Properties(PacketTypes.PUBLISH)
    if size == "properties":
        properties.UserProperty = [("a", "x" * 60_000)] * 200
    client.loop_start()
    try:
        assert await asyncio.to_thread(accepted.wait, WAIT)
        client.publish("ek/c/n/n1/up", b"x", 1, retain=size == "retained", properties=properties)
        assert await asyncio.to_thread(ended.wait, WAIT)
    finally:
        client.disconnect()
        client.loop_stop()


async def test_mosquitto_is_restarted_after_it_is_killed(mqtt_lab):
    first = mqtt_lab.broker.pid
    os.kill(first, signal.SIGKILL)
    while mqtt_lab.broker.pid in {0, first}:
        await asyncio.sleep(0.01)
    await asyncio.wait_for(mqtt_lab.broker.up.wait(), WAIT)
    async with running(mqtt_lab.open("hub")):
        pass


async def test_pending_mqtt_publish_fails_immediately_when_the_connection_is_closed(mqtt_lab, monkeypatch):
    """Waiting for a timeout instead would delay all later messages as well."""
    transport = mqtt_lab.open("n1")
    async with running(transport):
        monkeypatch.setattr(mqtt, "TIMEOUT_SECONDS", 1000)
        os.kill(mqtt_lab.broker.pid, signal.SIGSTOP)
        try:
            waiting = asyncio.create_task(transport.publish(Message("ek/c/n/n1/up", b"x")))
            await asyncio.sleep(0)
            transport.reconnect()
            with pytest.raises(Disconnected):
                await asyncio.wait_for(waiting, WAIT)
        finally:
            os.kill(mqtt_lab.broker.pid, signal.SIGCONT)


async def test_broker_crash_during_a_publish_causes_no_unhandled_event_loop_errors(mqtt_lab):
    """The event loop must not report a closed file descriptor or an unretrieved exception."""
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: errors.append(context))
    transport = mqtt_lab.open("n1")
    async with running(transport) as (task,):
        waiting = asyncio.create_task(transport.publish(Message("ek/c/n/n1/up", b"x")))
        os.kill(mqtt_lab.broker.pid, signal.SIGKILL)
        # Block the loop, so it sees both events in one iteration. Python 3.11 reaps the child in a thread.
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, mqtt_lab.broker.pid, os.WEXITED | os.WNOWAIT)
        task.cancel()
        with pytest.raises(Disconnected):
            await waiting
    del transport, task, waiting
    gc.collect()
    await asyncio.sleep(0)
    assert errors == []


async def test_explicit_mqtt_reconnect_replaces_the_current_connection(lab):
    transport = lab.open("n1")
    other = lab.open("other")
    states = []
    transport.on_connection_change(states.append)
    received = inbox(transport, "ek/c/all/down")
    async with running(transport, other):
        transport.reconnect()
        async with asyncio.timeout(WAIT):
            while states != [
                ConnectionState.CONNECTED,
                ConnectionState.DISCONNECTED,
                ConnectionState.CONNECTED,
            ]:
                await asyncio.sleep(0.01)
        await transport.publish(Message("ek/c/n/n1/up", b"still"))
        transport.reconnect()
        async with asyncio.timeout(WAIT):
            while states[3:] != [ConnectionState.DISCONNECTED, ConnectionState.CONNECTED]:
                await asyncio.sleep(0.01)
    assert received.empty()


async def test_explicit_mqtt_reconnect_skips_the_backoff_delay(lab):
    await lab.kill_broker()
    transport = lab.open("mine")
    up = asyncio.Event()
    transport.on_connection_change(lambda state: up.set() if state is ConnectionState.CONNECTED else None)
    task = asyncio.create_task(transport.run())
    # Fail often enough that the backoff would be long if `reconnect` did not skip it.
    for _ in range(20):
        transport.reconnect()
        await asyncio.sleep(0.01)
    await lab.start_broker()
    transport.reconnect()
    await asyncio.wait_for(up.wait(), WAIT)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_tcp_keepalive_is_enabled_on_both_ends_of_an_mqtt_connection(tmp_path):
    lab = MqttLab(tmp_path)
    await lab.start_broker()

    def timers():
        """Return the active timer of each established socket on the broker's port.

        The value 02 means keepalive (see proc_net_tcp.rst).
        """
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        return [row[5][:2] for row in rows if f"0100007F:{lab.port:04X}" in row[1:3] and row[3] == "01"]

    try:
        async with running(lab.open("n1")), asyncio.timeout(WAIT):
            while timers() != ["02", "02"]:
                await asyncio.sleep(0.02)
    finally:
        await lab.kill_broker()


async def test_mqtt_client_knows_the_address_of_a_broker_that_it_reached_by_name(tmp_path):
    lab = MqttLab(tmp_path)
    await lab.start_broker()
    try:
        node = lab.open("n1", brokers=(f"mqtts://localhost:{lab.port}",))
        async with running(node):
            assert node.connected_host == "localhost"
            assert node.peer_address() in {"127.0.0.1", "::1"}
        assert node.peer_address() == ""
    finally:
        await lab.kill_broker()


async def test_mqtt_client_fails_over_from_an_unresponsive_broker_to_a_working_one(tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.protocol.failover.RESPONSE_TIMEOUT_SECONDS", 0.05)
    first = MqttLab(tmp_path)
    second = copy.copy(first)
    second.folder = shutil.copytree(tmp_path, tmp_path / "second")
    second.port = free_port()
    async with AsyncExitStack() as stack:
        for lab in (first, second):
            await lab.start_broker()
            stack.push_async_callback(lab.kill_broker)
        node = first.open("n1", brokers=tuple(f"mqtts://127.0.0.1:{lab.port}" for lab in (first, second)))
        await stack.enter_async_context(running(node))
        states = asyncio.Queue()
        node.on_connection_change(states.put_nowait)
        os.kill(first.broker.pid, signal.SIGSTOP)
        stack.callback(os.kill, first.broker.pid, signal.SIGCONT)
        await node.publish(Message("ek/c/n/n1/up", b""), qos=QoS.AT_MOST_ONCE)
        async with asyncio.timeout(WAIT):
            assert [await states.get(), await states.get()] == [
                ConnectionState.DISCONNECTED,
                ConnectionState.CONNECTED,
            ]
