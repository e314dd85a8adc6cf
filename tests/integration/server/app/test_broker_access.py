"""Tests that a real broker closes the session of a node whose certificate expires."""

import pytest

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.protocol.base import ConnectionState, Message
from edgekube.server.app import broker_access
from tests.support.mqtt import ONE, TWO, MqttLab, inbox, running, take
from tests.support.waiting import until


@pytest.mark.attack("stolen board", "keeps its MQTT connection open after its certificate has expired")
async def test_mqtt_session_is_closed_once_when_the_certificate_of_its_node_expires(api_client, tmp_path):
    lab = MqttLab(tmp_path)
    await lab.start_broker()
    informers = Informers(api_client)
    access = broker_access.BoardAccess(lab.broker, informers, (lab.authority,), lambda _user: None)
    losses = []
    transports = []
    for name, identity, year in (("n1", ONE, 2001), ("n2", TWO, 2999)):
        annotations = {KEY_ANNOTATION: identity, "edgekube.io/certificate-expiry": f"{year}-01-01T00:00:00Z"}
        informers.of(NODES).set(core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations=annotations)))
        transports.append(lab.open(name))
        transports[-1].on_connection_change(
            lambda state, name=name: None if state is ConnectionState.CONNECTED else losses.append(name)
        )
    hub = lab.open("hub")
    received = inbox(hub, "ek/c/n/+/up")
    try:
        async with running(hub, *transports):
            losses.clear()
            assert await access.reconcile("expiry") == 60
            await until(lambda: losses)
            assert set(losses) == {"n1"}
        # If the time in the Node is outdated, a valid certificate can reconnect and stay connected.
        async with running(hub, node := lab.open("n1")):
            node.on_connection_change(lambda _state: losses.append("again"))
            await access.reconcile("expiry")
            await node.publish(Message("ek/c/n/n1/up", b"report"))
            await take(received)
            assert "again" not in losses
    finally:
        await lab.kill_broker()
