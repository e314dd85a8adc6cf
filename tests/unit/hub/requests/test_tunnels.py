"""The hub tells keys only to nodes that want each other."""

import msgspec
import pytest

from edgekube.api.errors import Forbidden
from edgekube.app.server.tunnel_relay import RelayProcess
from edgekube.hub.requests.tunnels import TunnelDirectory
from edgekube.transport.tunnel_messages import TunnelGrant, TunnelRequest


class Nodes:
    def __init__(self):
        self.notified = []
        self.directory = TunnelDirectory(
            RelayProcess(8883), is_connected=set("abc").__contains__, notify=self.notified.append
        )

    async def ask(self, node, *wanted, key=""):
        self.notified.clear()
        body = msgspec.msgpack.encode(TunnelRequest((key or node).encode() * 32, wanted))
        return msgspec.msgpack.decode(await self.directory.handle(node, body), type=TunnelGrant)


async def test_a_wanted_node_is_woken_and_released():
    nodes = Nodes()
    assert ((await nodes.ask("a", "b", "gone")).absent, nodes.notified) == (("gone",), ["b"])
    assert ((await nodes.ask("b")).keys, nodes.notified) == ({"a": b"a" * 32}, ["a"])
    assert ((await nodes.ask("a", "b")).keys, nodes.notified) == ({"b": b"b" * 32}, [])
    assert await nodes.ask("c") == TunnelGrant(8883, b"", {}, ())
    assert ((await nodes.ask("a")).secret, nodes.notified) == (b"", ["b"])
    assert (await nodes.ask("b")).secret == b""


async def test_a_stolen_board_cannot_claim_the_key_of_another():
    nodes = Nodes()
    await nodes.ask("a", "b")
    with pytest.raises(Forbidden):
        await nodes.ask("c", "b", key="a")
