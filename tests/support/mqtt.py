"""A real Mosquitto broker with TLS and ACLs, and helpers that exchange messages through it."""

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from types import MappingProxyType

from edgekube.lib import pki
from edgekube.protocol import mqtt
from edgekube.protocol.base import ConnectionState
from edgekube.protocol.options import TransportOptions
from edgekube.server.broker.mosquitto import Broker, BrokerOptions
from tests.support.ports import free_port

WAIT = 20
ONE = "1" * 32
TWO = "2" * 32


class MqttLab:
    """A Mosquitto broker and a CA that issues certificates for the broker and its clients."""

    def __init__(self, folder):
        self.folder = folder
        self.authority = pki.new_authority("test-ca", datetime.now(UTC))
        (folder / "ca.crt").write_bytes(self.authority.certificate)
        self.issue("broker", hosts=("127.0.0.1", "localhost"))
        self.port = free_port()
        self.task = None

    def issue(self, name, hosts=(), authority=None):
        subject = pki.Subject(name=name, hosts=hosts)
        key = pki.new_key()
        number = int(name, 16) if name in {ONE, TWO} else None
        certificate = pki.sign_request(
            authority or self.authority,
            pki.request(key, subject),
            subject,
            datetime.now(UTC),
            serial_number=number,
        )
        pair = pki.KeyPair(certificate, key)
        pair.save(self.folder / f"{name}.crt", self.folder / f"{name}.key")

    def options(self):
        return BrokerOptions(
            directory=self.folder / "mosquitto",
            cluster="c",
            port=self.port,
            bind=("127.0.0.1",),
            authority=self.folder / "ca.crt",
            certificate=self.folder / "broker.crt",
            key=self.folder / "broker.key",
        )

    def open(self, name, will=None, brokers=None, client_id="", authority=None):
        """Issue a certificate for the name, and return an MQTT transport that uses it.

        The names "n1" and "n2" stand for the identities of the nodes with those names.
        """
        name = {"n1": ONE, "n2": TWO}.get(name, name)
        self.issue(name, authority=authority)
        options = TransportOptions(
            brokers=brokers or (f"mqtts://127.0.0.1:{self.port}",),
            client_id=client_id or name,
            will=will,
            ca_certificate=self.folder / "ca.crt",
            certificate=self.folder / f"{name}.crt",
            key=self.folder / f"{name}.key",
        )
        return mqtt.open_transport(options)

    async def start_broker(self, boards=MappingProxyType({ONE: "n1", TWO: "n2"})):
        self.broker = Broker(self.options())
        self.broker.set_boards(boards, self.authority)
        self.task = asyncio.create_task(self.broker.run())
        await asyncio.wait_for(self.broker.up.wait(), WAIT)

    async def kill_broker(self):
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


@asynccontextmanager
async def running(*transports):
    """Run the transports, and enter the block once all of them are connected."""
    tasks = []
    for transport in transports:
        up = asyncio.Event()
        transport.on_connection_change(
            lambda state, up=up: up.set() if state is ConnectionState.CONNECTED else None
        )
        tasks.append(asyncio.create_task(transport.run()))
        await asyncio.wait_for(up.wait(), WAIT)
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def inbox(transport, topic_filter):
    """Subscribe to a topic filter, and return a queue that receives the messages."""
    queue = asyncio.Queue()
    transport.subscribe(topic_filter, queue.put_nowait)
    return queue


async def take(queue, count=1):
    return [await asyncio.wait_for(queue.get(), WAIT) for _ in range(count)]
