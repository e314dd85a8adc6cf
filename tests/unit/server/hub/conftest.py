"""Fixtures that run a hub and simulated nodes over an in-memory broker and a real API server."""

from contextlib import asynccontextmanager, suppress

import msgspec
import pytest

from edgekube.agent.link import NodeLink
from edgekube.api.errors import AlreadyExists
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.node.identity import node_user
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.lib import pki
from edgekube.protocol.base import Message
from edgekube.protocol.sequence import decode
from edgekube.protocol.wire import MessageKind, Objects
from edgekube.server.hub.hub import Hub
from edgekube.testing.board import FakeClock
from edgekube.testing.transport import MemoryBroker, MemoryTransport
from tests.support.hub.topics import TOPICS
from tests.support.pods import build_pod
from tests.support.tasks import running


async def certify(node, request):
    """Return a fake certificate that contains the node's name and the request."""
    if not request:
        raise pki.BadCertificateRequest("empty")
    return node.metadata.name.encode() + b" has " + request


class HubCluster:
    """A hub and nodes that share one in-memory broker. Every message is recorded."""

    def __init__(self, client, tmp_path, clients):
        self.client = client
        self.tmp_path = tmp_path
        self.clients = clients
        self.broker = MemoryBroker()
        self.messages = []
        self.broker.taps.append(self._note)
        self.hub = self.informers = None

    def _note(self, _sender, message):
        with suppress(Exception):
            envelope = decode(message.payload)
            self.messages.append((message.topic, MessageKind(envelope.kind), envelope))

    def kinds(self, topic):
        return [kind for message_topic, kind, _ in self.messages if message_topic == topic]

    def objects(self, topic):
        """Return the keys of the objects sent to a topic, as one list per message."""
        return [
            [d.key for d in msgspec.msgpack.decode(e.body, type=Objects).deltas]
            for message_topic, kind, e in self.messages
            if message_topic == topic and kind is MessageKind.OBJECTS
        ]

    @asynccontextmanager
    async def hub_running(self, epoch="hub-1"):
        transport = MemoryTransport(self.broker, client_id="hub", will=Message(TOPICS.hub_will, b""))
        downward = MemoryTransport(self.broker, client_id="hub-down")
        informers = self.informers = Informers(self.client)
        self.hub = Hub(
            transport,
            self.client,
            informers,
            TOPICS,
            epoch=epoch,
            clients=self.clients,
            sign_certificate=certify,
            downlink_transport=downward,
            system_clock=FakeClock(synchronized=True),
        )
        async with running(informers.run(), transport.run(), downward.run(), self.hub.run()):
            yield self.hub

    @asynccontextmanager
    async def node_running(self, name="n1", handler=None, *, joined=True):
        if joined:
            with suppress(AlreadyExists):
                await self.client.create(core.NODES, core_v1.Node(metadata=meta_v1.ObjectMeta(name=name)))
        transport = MemoryTransport(self.broker, client_id=name, will=Message(TOPICS.node_will(name), b""))
        link = NodeLink(transport, "c", name, self.tmp_path / name)
        link.transport = transport
        async with running(link.run(handler)) as tasks:
            link.task = tasks[0]
            yield link

    def settled(self, *nodes):
        """Return whether these nodes have acknowledged everything that the hub sent them."""
        sessions = [self.hub.sessions.get(node) for node in nodes]
        return all(
            s is not None and s.sync.is_tracked and s.sync.required_ack == s.sync.last_ack for s in sessions
        )

    async def pod(self, name, node="n1", *, spec=None, **meta):
        spec = {"nodeName": node, "terminationGracePeriodSeconds": 5, **(spec or {})}
        obj = build_pod(name, spec, container={"image": "localhost/x"}, namespace="default", **meta)
        return await self.client.create(core.PODS, obj)

    async def config_map(self, name, **data):
        obj = core_v1.ConfigMap(metadata=meta_v1.ObjectMeta(name=name, namespace="default"), data=data)
        return await self.client.create(core.CONFIG_MAPS, obj)

    async def secret(self, name, **data):
        obj = core_v1.Secret(metadata=meta_v1.ObjectMeta(name=name, namespace="default"), string_data=data)
        return await self.client.create(core.SECRETS, obj)

    async def get(self, name):
        return await self.client.get(core.PODS, Key("default", name))


@pytest.fixture
async def cluster(api_client, api_server, api_transport, tmp_path):
    meta = meta_v1.ObjectMeta(name="default", namespace="default")
    await api_client.create(core.SERVICE_ACCOUNTS, core_v1.ServiceAccount(metadata=meta))

    def as_node(name):
        return Client(type(api_transport)(api_server.local(node_user(name)), api_transport.writes))

    return HubCluster(api_client, tmp_path, as_node)
