"""What every transport must do; the MQTT one runs against a real mosquitto with TLS and ACLs."""

import asyncio
import copy
import gc
import os
import shutil
import signal
import threading
import time
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path

import paho.mqtt.client as paho
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from edgekube.broker.mosquitto import Broker
from edgekube.lib import pki
from edgekube.testing import transport as memory
from edgekube.transport import mqtt
from edgekube.transport.base import ConnectionState, Disconnected, Message, QoS
from edgekube.transport.options import TransportOptions
from tests.support.mqtt import ONE, TWO, WAIT, MqttLab, inbox, running, take
from tests.support.ports import free_port


class MemoryLab:
    def __init__(self):
        self.broker = memory.MemoryBroker()

    def open(self, name, will=None):
        options = TransportOptions(brokers=("memory://",), client_id=name, will=will)
        return memory.open_transport(options, broker=self.broker)

    async def kill_broker(self):
        self.broker.stop()

    async def start_broker(self):
        self.broker.start()


@pytest.fixture(params=["memory", "mqtt"])
async def lab(request, tmp_path):
    made = MemoryLab() if request.param == "memory" else MqttLab(tmp_path)
    await made.start_broker()
    yield made
    await made.kill_broker()


async def test_messages_arrive_in_order_at_every_subscriber_that_wants_them(lab):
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


async def test_a_busy_subscriber_reads_more_than_one_message_a_turn(tmp_path):
    lab = MqttLab(tmp_path)
    this_turn = []
    caught_up = asyncio.Event()

    def take_slowly(message):
        if this_turn:
            caught_up.set()
        elif not caught_up.is_set():
            time.sleep(0.05)
        this_turn.append(message)
        asyncio.get_running_loop().call_soon(this_turn.clear)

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


async def test_a_subscription_made_while_connected_works(lab):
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


async def test_publishing_without_a_connection_says_so(lab):
    transport = lab.open("hub")
    with pytest.raises(Disconnected):
        await transport.publish(Message("ek/c/all/down", b""))


async def test_the_will_is_sent_when_a_client_ends(lab):
    hub = lab.open("hub")
    node = lab.open("n1", will=Message("ek/c/n/n1/gone", b"run-1"))
    wills = inbox(hub, "ek/c/n/+/gone")
    async with running(hub):
        async with running(node):
            assert wills.empty()
        assert (await take(wills))[0].payload == b"run-1"


async def test_a_second_connection_of_a_name_ends_the_first(lab):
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


async def test_clients_come_back_after_the_broker_did(lab):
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


async def test_a_handler_that_fails_loses_its_message_and_no_other(lab, caplog):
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
    assert caplog.text.count("its handler failed") == 2  # The first and the second: no log without end.


async def test_large_messages_pass(lab):
    hub = lab.open("hub")
    node = lab.open("n1")
    own = inbox(node, "ek/c/n/n1/down")
    async with running(hub, node):
        payload = bytes(range(256)) * 8000
        await hub.publish(Message("ek/c/n/n1/down", payload))
        assert (await take(own))[0].payload == payload


@pytest.fixture
async def real(tmp_path):
    made = MqttLab(tmp_path)
    await made.start_broker()
    yield made
    await made.kill_broker()


@pytest.mark.attack("pod", "cuts its board off by a huge status")
async def test_a_message_that_is_too_large_costs_no_connection(real):
    node = real.open("n1")
    async with running(node):
        with pytest.raises(Disconnected, match="too many"):
            await node.publish(Message("ek/c/n/n1/up", bytes(9 << 20)))
        await node.publish(Message("ek/c/n/n1/up", b"on"))


async def test_a_node_cannot_hear_or_say_what_is_another_nodes(real):
    hub = real.open("hub")
    one = real.open("n1")
    two = real.open("n2")
    spied = inbox(two, "ek/c/n/n1/#")
    everything = inbox(two, "#")
    forged = inbox(hub, "ek/c/#")
    own = inbox(one, "ek/c/n/n1/down")
    async with running(hub, one, two):
        await two.publish(Message("ek/c/n/n1/up", b"forged"))
        await two.publish(Message("ek/c/all/down", b"forged"))
        await hub.publish(Message("ek/c/n/n1/down", b"secret"))
        assert (await take(own))[0].payload == b"secret"
        await two.publish(Message("ek/c/n/n2/up", b"mine"))
        heard = [(m.topic, m.payload) for m in await take(forged, 2)]
        assert heard == [("ek/c/n/n1/down", b"secret"), ("ek/c/n/n2/up", b"mine")]
        await hub.publish(Message("ek/c/n/n2/down", b"end"))
        assert [m.payload for m in await take(everything, 2)] == [b"mine", b"end"]
        assert spied.empty()


async def test_the_board_of_a_deleted_node_is_refused_also_by_a_new_broker(real):
    node = real.open("n1")
    async with running(real.open("hub"), node):
        await node.publish(Message("ek/c/n/n1/up", b"x"))
    assert real.broker.set_boards({TWO: "n2"}, real.authority) == {ONE: "n1"}
    await real.kill_broker()
    await real.start_broker({TWO: "n2"})
    async with running(real.open("n2")):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5), running(real.open("n1")):
                pass


def test_a_board_whose_removal_could_not_be_written_is_removed_at_the_next_try(tmp_path):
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


async def test_brokers_are_tried_in_turn(real):
    dead = f"mqtts://127.0.0.1:{free_port()}"
    transport = real.open("n1", brokers=(dead, f"mqtts://127.0.0.1:{real.port}"))
    async with running(transport):
        await transport.publish(Message("ek/c/n/n1/up", b"x"))


@pytest.mark.attack("user", "shows a certificate of the API to the broker")
async def test_a_node_cannot_take_another_ones_session_by_its_client_id(real):
    hub = real.open("hub")
    thief = real.open("n1", client_id="hub")
    lost = []
    heard = inbox(hub, "ek/c/n/+/up")
    async with running(hub):
        hub.on_connection_change(lost.append)
        async with running(thief):
            await thief.publish(Message("ek/c/n/n1/up", b"x"))
            assert (await take(heard))[0].payload == b"x"
            assert lost == []


@pytest.mark.parametrize("name", ["hub", "n1"])
async def test_only_the_brokers_own_authority_names_its_clients(real, name):
    """Neither a client without a certificate nor one that another CA of the cluster knows is let in."""
    url = f"mqtts://127.0.0.1:{real.port}"
    nobody = TransportOptions(brokers=(url,), client_id=name, ca_certificate=real.folder / "ca.crt")
    user = real.open(name, authority=pki.new_authority("client-ca", datetime.now(UTC)))
    for transport in (mqtt.open_transport(nobody), user):
        up = asyncio.Event()
        transport.on_connection_change(lambda state, up=up: up.set() if state.name == "CONNECTED" else None)
        task = asyncio.create_task(transport.run())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(up.wait(), 0.5)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize("size", ["retained", "properties"])
async def test_who_fills_the_brokers_memory_is_disconnected(real, size):
    real.issue(ONE)
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
    ended = threading.Event()
    accepted = threading.Event()
    client.on_connect = lambda *_: accepted.set()
    client.on_disconnect = lambda *_: ended.set()
    client.tls_set(*(str(real.folder / name) for name in ("ca.crt", f"{ONE}.crt", f"{ONE}.key")))
    client.connect("127.0.0.1", real.port)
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


async def test_mosquitto_is_started_again_when_it_dies(real):
    first = real.broker.pid
    os.kill(first, signal.SIGKILL)
    while real.broker.pid in {0, first}:
        await asyncio.sleep(0.01)
    await asyncio.wait_for(real.broker.up.wait(), WAIT)
    async with running(real.open("hub")):
        pass


async def test_what_waits_for_a_lost_connection_ends_with_it(real, monkeypatch):
    """Not some seconds later: what comes after it would wait as long."""
    transport = real.open("n1")
    async with running(transport):
        monkeypatch.setattr(mqtt, "TIMEOUT_SECONDS", 1000)
        os.kill(real.broker.pid, signal.SIGSTOP)
        try:
            waiting = asyncio.create_task(transport.publish(Message("ek/c/n/n1/up", b"x")))
            await asyncio.sleep(0)
            transport.reconnect()
            with pytest.raises(Disconnected):
                await asyncio.wait_for(waiting, WAIT)
        finally:
            os.kill(real.broker.pid, signal.SIGCONT)


async def test_a_broker_that_dies_while_we_publish_leaves_no_errors_behind(real):
    """The event loop told of a closed file descriptor, and of an exception that nobody had asked for."""
    told = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: told.append(context))
    transport = real.open("n1")
    async with running(transport) as (task,):
        waiting = asyncio.create_task(transport.publish(Message("ek/c/n/n1/up", b"x")))
        os.kill(real.broker.pid, signal.SIGKILL)
        while Path(f"/proc/{real.broker.pid}").exists():
            time.sleep(0.001)  # The loop stands still: it learns of both in one turn.
        task.cancel()
        with pytest.raises(Disconnected):
            await waiting
    del transport, task, waiting
    gc.collect()
    await asyncio.sleep(0)
    assert told == []


async def test_connects_anew_when_told_to(lab):
    mine = lab.open("mine")
    other = lab.open("other")
    states = []
    mine.on_connection_change(states.append)
    got = inbox(mine, "ek/c/all/down")
    async with running(mine, other):
        mine.reconnect()
        async with asyncio.timeout(WAIT):
            while states != [
                ConnectionState.CONNECTED,
                ConnectionState.DISCONNECTED,
                ConnectionState.CONNECTED,
            ]:
                await asyncio.sleep(0.01)
        await mine.publish(Message("ek/c/n/mine/up", b"still"))
        mine.reconnect()
        async with asyncio.timeout(WAIT):
            while states[3:] != [ConnectionState.DISCONNECTED, ConnectionState.CONNECTED]:
                await asyncio.sleep(0.01)
    assert got.empty()


async def test_does_not_wait_for_its_turn_when_told_to_connect(lab):
    await lab.kill_broker()
    mine = lab.open("mine")
    up = asyncio.Event()
    mine.on_connection_change(lambda state: up.set() if state is ConnectionState.CONNECTED else None)
    task = asyncio.create_task(mine.run())
    # Long enough for the waits to have grown, were they not cut short.
    for _ in range(20):
        mine.reconnect()
        await asyncio.sleep(0.01)
    await lab.start_broker()
    mine.reconnect()
    await asyncio.wait_for(up.wait(), WAIT)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_the_kernel_probes_both_ends_of_an_idle_connection(tmp_path):
    lab = MqttLab(tmp_path)
    await lab.start_broker()

    def timers():
        """Return which timer each established socket of the broker's port has (proc_net_tcp.rst; 02: keepalive)."""
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        return [row[5][:2] for row in rows if f"0100007F:{lab.port:04X}" in row[1:3] and row[3] == "01"]

    try:
        async with running(lab.open("n1")), asyncio.timeout(WAIT):
            while timers() != ["02", "02"]:
                await asyncio.sleep(0.02)
    finally:
        await lab.kill_broker()


async def test_a_frozen_broker_is_left_for_one_that_answers(tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.transport.broker_watch.PATIENCE_SECONDS", 0.05)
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
