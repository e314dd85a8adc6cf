"""Tests that hostile MQTT packets do not stop the hub from serving other nodes.

The packets are sent to a real Mosquitto with a valid node certificate, as from a stolen board.
"""

import asyncio
import os
import signal
import ssl
import threading
from dataclasses import replace

import pytest
from paho.mqtt.properties import VariableByteIntegers

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.protocol.base import Message
from edgekube.server.app.broker_access import BoardAccess
from tests.support.mqtt import ONE, TWO, WAIT, MqttLab, inbox, running, take

pytestmark = pytest.mark.attack("stolen board", "sends malformed MQTT packets")

CONNECT = 0x10
PUBLISH_QOS_1 = 0x32
SUBSCRIBE = 0x82
SUBACK = 0x90
DISCONNECT = 0xE0
UP = "ek/c/n/n1/up"


def text(value):
    """Encode a string as MQTT does, with a two-byte length prefix."""
    return len(value.encode()).to_bytes(2) + value.encode()


def sized(data):
    """Prefix the data with its length as an MQTT variable byte integer."""
    return bytes(VariableByteIntegers.encode(len(data))) + data


class RawMqttClient:
    """A raw MQTT client that can send arbitrary packets."""

    def __init__(self, reader, writer):
        self.reader = reader
        self.writer = writer

    async def request(self, kind, body):
        """Send a packet, and return the type and body of the response."""
        self.writer.write(bytes([kind]) + sized(body))
        try:
            async with asyncio.timeout(WAIT):
                packet_type, length = await self.reader.readexactly(2)
                return packet_type, await self.reader.readexactly(length)
        except (asyncio.IncompleteReadError, ConnectionError):
            return DISCONNECT, b""

    async def publish(self, topic, payload, *, properties=b""):
        return await self.request(PUBLISH_QOS_1, text(topic) + b"\0\1" + sized(properties) + payload)


class SmallLab(MqttLab):
    def options(self):
        return replace(super().options(), memory_bytes=self.memory_mib << 20)


@pytest.fixture
def memory_mib():
    return 16


@pytest.fixture
async def lab(tmp_path, memory_mib):
    instance = SmallLab(tmp_path)
    instance.memory_mib = memory_mib
    await instance.start_broker()
    yield instance
    await instance.kill_broker()


def node_tls_context(lab):
    lab.issue(ONE)
    context = ssl.create_default_context(cafile=lab.folder / "ca.crt")
    context.load_cert_chain(lab.folder / f"{ONE}.crt", lab.folder / f"{ONE}.key")
    return context


@pytest.fixture
async def attacker(lab):
    instance = RawMqttClient(*await asyncio.open_connection("127.0.0.1", lab.port, ssl=node_tls_context(lab)))
    await instance.request(CONNECT, text("MQTT") + b"\5\2\0\x3c\0" + text("x"))
    yield instance
    instance.writer.transport.abort()


async def test_malicious_mqtt_properties_do_not_disconnect_or_stall_the_server(lab, attacker):
    byte_order_mark = b"\3" + text("\ufeff")
    unknown_format = b"\1\7"
    many = b"\x26\0\0\0\0" * 20_000
    hub = lab.open("hub")
    states = []
    received = inbox(hub, "ek/c/n/+/up")
    async with running(hub):
        hub.on_connection_change(states.append)
        for properties in (many, byte_order_mark, unknown_format):
            # Newer Mosquitto versions may reject the packet.
            if (await attacker.publish(UP, b"said", properties=properties))[0] != DISCONNECT:
                assert (await take(received))[0].payload == b"said"
        assert not states


@pytest.mark.parametrize("memory_mib", [0])
async def test_server_receives_the_largest_mqtt_message_that_the_broker_accepts(lab, attacker):
    """Each dropped message would permanently occupy one of the hub's in-flight slots."""
    hub = lab.open("hub")
    received = inbox(hub, "ek/c/n/+/up")
    async with running(hub):
        await attacker.publish(UP, bytes(4 << 20), properties=(b"\x26\0\0" + text("x" * 65_500)) * 64)
        assert len((await take(received))[0].payload) == 4 << 20


async def test_mqtt_broker_disconnects_a_client_whose_subscriptions_use_too_much_memory(lab, attacker):
    for number in range(400):
        packet_type, _ = await attacker.request(SUBSCRIBE, b"\0\1\0" + text(f"{number}{'/' * 190}") + b"\0")
        if packet_type != SUBACK:
            break
    assert packet_type == DISCONNECT
    await assert_other_nodes_are_served(lab)


async def assert_other_nodes_are_served(lab):
    hub = lab.open("hub")
    other = lab.open("n2")
    received = inbox(hub, "ek/c/n/+/up")
    async with running(hub, other):
        await other.publish(Message("ek/c/n/n2/up", bytes(1 << 20)))
        await take(received)


async def test_updating_mqtt_broker_access_rules_calls_fsync_outside_the_event_loop_thread(
    lab, api_client, monkeypatch
):
    informers = Informers(api_client)
    threads = set()
    access = BoardAccess(lab.broker, informers, (lab.authority,), lambda _user: None)
    monkeypatch.setattr(os, "fsync", lambda _descriptor: threads.add(threading.current_thread()))
    for name, identity in (("n1", ONE), ("n2", TWO), ("n3", "c" * len(ONE))):
        informers.of(NODES).set(
            core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations={KEY_ANNOTATION: identity}))
        )
    await access.reconcile("")
    assert threads
    assert threading.current_thread() not in threads


async def test_node_removal_restarts_the_mqtt_broker_if_the_broker_is_unresponsive(
    lab, api_client, monkeypatch
):
    monkeypatch.setattr("edgekube.server.app.broker_access.END_SESSION_TIMEOUT_SECONDS", 0.2)
    os.kill(stopped := lab.broker.pid, signal.SIGSTOP)
    informers = Informers(api_client)
    access = BoardAccess(lab.broker, informers, (lab.authority,), lambda _user: None)
    informers.of(NODES).set(
        core_v1.Node(metadata=meta_v1.ObjectMeta(name="n2", annotations={KEY_ANNOTATION: TWO}))
    )
    await access.reconcile("")
    async with asyncio.timeout(WAIT):
        while lab.broker.pid == stopped or not lab.broker.up.is_set():
            await asyncio.sleep(0.01)
    await assert_other_nodes_are_served(lab)
