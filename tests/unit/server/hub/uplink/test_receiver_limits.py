"""Tests of the messages that the hub drops, or does not count as evidence."""

import asyncio
from unittest.mock import Mock

import pytest

from edgekube.protocol.base import Message
from edgekube.protocol.sequence import encode
from edgekube.protocol.wire import Bundle, Envelope, MessageKind
from edgekube.server.hub.sessions.registry import NodeConnectivity, NodeSessions
from edgekube.server.hub.uplink.receiver import Uplink

KIND = MessageKind.CLAIM_EXPANSION


def bundle(epoch):
    return encode("e", 1, MessageKind.BUNDLE, Bundle((Envelope(1, epoch, 1, KIND, b""),)))


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("payloads", "handled"),
    [
        ([encode("e", 1, KIND), encode("e", 2, KIND)], 2),
        ([encode("e", 2, KIND), encode("e", 2, KIND), encode("e", 1, KIND)], 1),
        ([encode("e", 1, KIND, bytes(13 << 10))], 0),
        ([bundle("e")], 1),
        ([bundle("other")], 0),
        ([*[encode("e", 1, MessageKind.RESYNC)] * 130, encode("e", 2, KIND)], 0),
        ([*[bytes(4096)] * 5, encode("e", 1, KIND)], 0),
        ([*[bytes(1)] * 5, encode("e", 1, KIND)], 1),
        ([*[encode("e", 1, KIND, bytes(1 << 20))] * 17, encode("e", 2, KIND)], 0),
        ([encode("e", number, KIND) for number in range(1, 201)], 200),
    ],
)
async def test_repeated_oversized_and_excessive_messages_are_dropped(payloads, handled):
    handler = Mock()
    uplink = Uplink(NodeSessions("hub"), Mock())
    uplink.register(KIND, None, handler)
    for payload in payloads:
        uplink.receive(Message("ek/home/n/pi/up", payload))
    assert [each.args[0] for each in handler.call_args_list] == ["pi"] * handled


@pytest.mark.looptime
async def test_second_agent_with_the_same_key_is_notified_once_and_ignored():
    handler = Mock()
    sessions = NodeSessions("hub")
    reply_waiting = Mock()
    uplink = Uplink(sessions, Mock(), reply_waiting)
    uplink.register(KIND, None, handler)
    for number in range(1, 20):
        handler.reset_mock()
        for epoch in ("original", "clone"):
            uplink.receive(Message("ek/home/n/pi/up", encode(epoch, number, KIND)))
            await asyncio.sleep(60)
    assert [each.args[1].epoch for each in handler.call_args_list] == ["original"]
    assert [kind for kind, _ in sessions.get("pi").pending_replies] == [MessageKind.DUPLICATE_AGENT]
    reply_waiting.assert_called_with("pi")


@pytest.mark.looptime
@pytest.mark.parametrize(("epoch", "is_lost", "count"), [("e", False, 1), ("e", True, 0), ("boot", False, 0)])
async def test_first_messages_after_an_outage_do_not_confirm_older_reports(epoch, is_lost, count):
    sessions = NodeSessions("hub")
    uplink = Uplink(sessions, Mock())
    uplink.receive(Message("ek/home/n/pi/up", encode("e", 1, KIND)))
    await asyncio.sleep(60)
    if is_lost:
        sessions.get("pi").disconnect(NodeConnectivity.LOST)
    uplink.receive(Message("ek/home/n/pi/up", encode(epoch, 2, KIND)))
    assert sessions.message_count("pi") == count
    await asyncio.sleep(10)
    uplink.receive(Message("ek/home/n/pi/up", encode(epoch, 3, KIND)))
    assert sessions.message_count("pi") == count + 1


@pytest.mark.looptime
async def test_removed_board_cannot_report_for_the_node_that_took_its_name():
    handler = Mock()
    uplink = Uplink(NodeSessions("hub"), Mock())
    uplink.register(KIND, None, handler)
    session = uplink.sessions.get_or_create("pi")
    session.former_epoch = "removed"
    session.board_changed_at = asyncio.get_running_loop().time()
    for epoch in ("removed", "new"):
        uplink.receive(Message("ek/home/n/pi/up", encode(epoch, 1, KIND)))
    assert [each.args[1].epoch for each in handler.call_args_list] == ["new"]
    assert session.is_unverified
    await asyncio.sleep(121)
    uplink.receive(Message("ek/home/n/pi/up", encode("new", 2, KIND)))
    assert not session.is_unverified


async def test_first_message_connects_a_node_unless_it_is_a_disconnect():
    connected = []
    uplink = Uplink(NodeSessions("hub"), connected.append)
    uplink.receive(Message("ek/home/n/stopped/up", encode("e", 1, MessageKind.DISCONNECT)))
    for number in (1, 2):
        uplink.receive(Message("ek/home/n/pi/up", encode("e", number, KIND)))
    assert connected == ["pi"]


async def test_oversized_report_is_logged_and_confirmed_so_that_the_node_stops_repeating_it(caplog):
    waiting = []
    uplink = Uplink(NodeSessions("hub"), Mock(), waiting.append)
    uplink.register(KIND, None, Mock())
    uplink.receive(Message("ek/home/n/pi/up", encode("e", 1, KIND, bytes(13 << 10))))
    assert uplink.sessions.get("pi").written == {("e", 1)}
    assert waiting == ["pi"]
    assert "too large" in caplog.text
