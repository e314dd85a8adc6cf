"""Tests that the hub shares tunnel keys only between nodes for which a tunnel was requested."""

import msgspec
import pytest

from edgekube.api.errors import Forbidden
from edgekube.protocol.tunnel_messages import TunnelGrant, TunnelRequest
from edgekube.server.app.tunnel_relay import RelayProcess
from edgekube.server.hub.requests.tunnels import TunnelDirectory


class Nodes:
    def __init__(self):
        self.notified = []
        self.directory = TunnelDirectory(
            RelayProcess(8883), is_connected=set("abc").__contains__, notify=self.notified.append
        )

    async def request_tunnel(self, node, *peers, key=""):
        self.notified.clear()
        body = msgspec.msgpack.encode(TunnelRequest((key or node).encode() * 32, peers))
        return msgspec.msgpack.decode(await self.directory.handle(node, body), type=TunnelGrant)


async def test_server_notifies_a_node_when_another_node_requests_or_releases_a_tunnel_to_it():
    nodes = Nodes()
    assert ((await nodes.request_tunnel("a", "b", "gone")).absent, nodes.notified) == (("gone",), ["b"])
    assert ((await nodes.request_tunnel("b")).keys, nodes.notified) == ({"a": b"a" * 32}, ["a"])
    assert ((await nodes.request_tunnel("a", "b")).keys, nodes.notified) == ({"b": b"b" * 32}, [])
    assert await nodes.request_tunnel("c") == TunnelGrant(8883, b"", {}, (), ())
    assert ((await nodes.request_tunnel("a")).secret, nodes.notified) == (b"", ["b"])
    assert (await nodes.request_tunnel("b")).secret == b""


async def test_node_cannot_claim_tunnel_key_of_another_node():
    nodes = Nodes()
    await nodes.request_tunnel("a", "b")
    with pytest.raises(Forbidden):
        await nodes.request_tunnel("c", "b", key="a")


async def test_peer_is_responsive_only_if_it_has_responded_to_its_last_notification():
    nodes = Nodes()
    await nodes.request_tunnel("a", "b", "c")
    await nodes.request_tunnel("b")
    assert (await nodes.request_tunnel("a")).responsive == ("b",)
    assert (await nodes.request_tunnel("a", "b")).responsive == ()
    assert (await nodes.request_tunnel("a")).responsive == ()
