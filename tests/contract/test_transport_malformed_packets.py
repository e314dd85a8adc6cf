"""MQTT packets that no agent sends, from a board's certificate to a real mosquitto: the hub stays and hears others."""

import asyncio
import os
import signal
import ssl
import threading
from dataclasses import replace

import pytest
from paho.mqtt.properties import VariableByteIntegers

from edgekube.api.edge.boards import KEY_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.types import core_v1, meta_v1
from edgekube.app.server.broker_access import BoardAccess
from edgekube.control.informer import Informers
from edgekube.transport.base import Message
from tests.support.mqtt import ONE, TWO, WAIT, MqttLab, inbox, running, take

pytestmark = pytest.mark.attack("stolen board", "sends MQTT packets that no agent sends")

CONNECT = 0x10
PUBLISH_QOS_1 = 0x32
SUBSCRIBE = 0x82
SUBACK = 0x90
DISCONNECT = 0xE0
UP = "ek/c/n/n1/up"


def text(value):
    return len(value.encode()).to_bytes(2) + value.encode()


def sized(data):
    return bytes(VariableByteIntegers.encode(len(data))) + data


class Thief:
    def __init__(self, reader, writer):
        self.reader = reader
        self.writer = writer

    async def ask(self, kind, body):
        """Send a packet; return type and body of the next one."""
        self.writer.write(bytes([kind]) + sized(body))
        try:
            async with asyncio.timeout(WAIT):
                answer, length = await self.reader.readexactly(2)
                return answer, await self.reader.readexactly(length)
        except (asyncio.IncompleteReadError, ConnectionError):
            return DISCONNECT, b""

    async def publish(self, topic, payload, *, properties=b""):
        return await self.ask(PUBLISH_QOS_1, text(topic) + b"\0\1" + sized(properties) + payload)


class SmallLab(MqttLab):
    def options(self):
        return replace(super().options(), memory_bytes=self.memory_mib << 20)


@pytest.fixture
def memory_mib():
    return 16


@pytest.fixture
async def lab(tmp_path, memory_mib):
    made = SmallLab(tmp_path)
    made.memory_mib = memory_mib
    await made.start_broker()
    yield made
    await made.kill_broker()


def context_of_board(lab):
    lab.issue(ONE)
    context = ssl.create_default_context(cafile=lab.folder / "ca.crt")
    context.load_cert_chain(lab.folder / f"{ONE}.crt", lab.folder / f"{ONE}.key")
    return context


@pytest.fixture
async def thief(lab):
    made = Thief(*await asyncio.open_connection("127.0.0.1", lab.port, ssl=context_of_board(lab)))
    await made.ask(CONNECT, text("MQTT") + b"\5\2\0\x3c\0" + text("x"))
    yield made
    made.writer.transport.abort()


async def test_properties_of_a_message_neither_end_nor_stall_the_hub(lab, thief):
    byte_order_mark = b"\3" + text("\ufeff")
    unknown_format = b"\1\7"
    many = b"\x26\0\0\0\0" * 20_000
    hub = lab.open("hub")
    states = []
    heard = inbox(hub, "ek/c/n/+/up")
    async with running(hub):
        hub.on_connection_change(states.append)
        for properties in (many, byte_order_mark, unknown_format):
            # A newer mosquitto may refuse it.
            if (await thief.publish(UP, b"said", properties=properties))[0] != DISCONNECT:
                assert (await take(heard))[0].payload == b"said"
        assert not states


@pytest.mark.parametrize("memory_mib", [0])
async def test_nothing_that_the_broker_takes_is_too_large_for_the_hub(lab, thief):
    """Each message dropped on the way would keep one of the hub's places in flight."""
    hub = lab.open("hub")
    heard = inbox(hub, "ek/c/n/+/up")
    async with running(hub):
        await thief.publish(UP, bytes(4 << 20), properties=(b"\x26\0\0" + text("x" * 65_500)) * 64)
        assert len((await take(heard))[0].payload) == 4 << 20


async def test_subscriptions_do_not_take_the_machines_memory(lab, thief):
    for number in range(400):
        answer, _ = await thief.ask(SUBSCRIBE, b"\0\1\0" + text(f"{number}{'/' * 190}") + b"\0")
        if answer != SUBACK:
            break
    assert answer == DISCONNECT
    await others_are_heard(lab)


async def others_are_heard(lab):
    hub = lab.open("hub")
    other = lab.open("n2")
    heard = inbox(hub, "ek/c/n/+/up")
    async with running(hub, other):
        await other.publish(Message("ek/c/n/n2/up", bytes(1 << 20)))
        await take(heard)


async def test_the_event_loop_does_not_wait_for_the_disk_when_boards_change(lab, api_client, monkeypatch):
    informers = Informers(api_client)
    threads = set()
    access = BoardAccess(lab.broker, informers, lab.authority, lambda _user: None)
    monkeypatch.setattr(os, "fsync", lambda _descriptor: threads.add(threading.current_thread()))
    for name, identity in (("n1", ONE), ("n2", TWO), ("n3", "c" * len(ONE))):
        informers.of(NODES).set(
            core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations={KEY_ANNOTATION: identity}))
        )
    await access.reconcile("")
    assert threads
    assert threading.current_thread() not in threads


async def test_removal_starts_a_broker_anew_that_a_board_has_brought_to_a_stand(lab, api_client, monkeypatch):
    monkeypatch.setattr("edgekube.app.server.broker_access.END_SECONDS", 0.2)
    os.kill(stopped := lab.broker.pid, signal.SIGSTOP)
    informers = Informers(api_client)
    access = BoardAccess(lab.broker, informers, lab.authority, lambda _user: None)
    informers.of(NODES).set(
        core_v1.Node(metadata=meta_v1.ObjectMeta(name="n2", annotations={KEY_ANNOTATION: TWO}))
    )
    # Without it no handshake begins, whose socket paho would leave open.
    hidden = (lab.folder / "ca.crt").rename(lab.folder / "hidden")
    await access.reconcile("")
    hidden.rename(lab.folder / "ca.crt")
    async with asyncio.timeout(WAIT):
        while lab.broker.pid == stopped or not lab.broker.up.is_set():
            await asyncio.sleep(0.01)
    await others_are_heard(lab)
