"""Tests that a Node does not inherit the session of the board that had its name before."""

import asyncio

import pytest

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.protocol.base import Message
from edgekube.protocol.sequence import SequenceSender
from edgekube.protocol.wire import MessageKind, Ping
from tests.support.hub.objects import node_object, node_of
from tests.support.hub.topics import TOPICS
from tests.support.waiting import until

pytestmark = pytest.mark.looptime
NODE = Key("", "n1")


async def join(cluster, key):
    meta = meta_v1.ObjectMeta(name="n1", annotations={KEY_ANNOTATION: key})
    await cluster.client.create(NODES, core_v1.Node(metadata=meta))


async def report(link):
    link.reporter.node_status(node_object())
    await until(lambda: link.unconfirmed == 0)


async def is_ready(cluster):
    return has_condition((await node_of(cluster)).status.conditions, "Ready")


def send_without_will(hub, epoch):
    """Deliver a last message. The broker drops the will message of a board that has lost its access."""
    hub.uplink.receive(
        Message(TOPICS.from_node("n1"), SequenceSender(epoch).encode(MessageKind.PING, Ping()))
    )


async def test_new_node_becomes_ready_only_through_the_reports_of_its_own_board(cluster):
    await join(cluster, "old")
    async with cluster.hub_running() as hub:
        async with cluster.node_running() as link:
            await report(link)
            await cluster.client.delete(NODES, NODE)
            await join(cluster, "new")
            await asyncio.sleep(1)
            link.reporter.node_status(node_object(late="yes"))
            await asyncio.sleep(5)
            assert (hub.presence.is_connected("n1"), await is_ready(cluster)) == (False, False)
        async with cluster.node_running() as link:
            await asyncio.sleep(5)
            assert (hub.presence.is_connected("n1"), await is_ready(cluster)) == (True, False)
            await report(link)
            assert await is_ready(cluster)


@pytest.mark.parametrize("change", ["replaced", "created again", "terminating"])
async def test_last_message_of_a_board_does_not_keep_its_node_connected(cluster, change):
    await join(cluster, "old")
    async with cluster.hub_running() as hub:
        await asyncio.sleep(60)
        send_without_will(hub, "first")
        if change == "replaced":
            await cluster.client.patch(NODES, NODE, {"metadata": {"annotations": {KEY_ANNOTATION: "new"}}})
        elif change == "terminating":
            await cluster.client.patch(NODES, NODE, {"metadata": {"finalizers": ["example.com/slow"]}})
            await cluster.client.delete(NODES, NODE)
        else:
            await cluster.client.delete(NODES, NODE)
            await join(cluster, "new")
        await asyncio.sleep(1)
        send_without_will(hub, "second")
        await asyncio.sleep(45)
        assert not hub.presence.is_connected("n1")


async def test_agent_that_replaces_its_own_key_stays_ready_and_becomes_idle_again(cluster):
    await join(cluster, "old")
    async with cluster.hub_running(), cluster.node_running() as link:
        await report(link)
        await cluster.client.patch(NODES, NODE, {"metadata": {"annotations": {KEY_ANNOTATION: "new"}}})
        for _ in range(30):
            await asyncio.sleep(5)
            assert await is_ready(cluster)
        cluster.messages.clear()
        await asyncio.sleep(30)
        assert MessageKind.PING not in cluster.kinds(TOPICS.to_node("n1"))
