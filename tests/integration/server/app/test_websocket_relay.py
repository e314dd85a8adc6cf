"""Tests that a real server accepts the proof of membership that an agent has saved."""

import base64
from contextlib import ExitStack

from edgekube.agent.joining.node_certificates import save_certificates
from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.config.paths import AgentPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import read_checked_mirror
from edgekube.server.app.signing import board_signer
from tests.support.ports import free_port
from tests.support.waiting import until
from tests.support.websockets import EchoRelay

IDENTITY = "a" * 32


async def test_proof_reserves_connections_until_its_node_is_removed(start, tmp_path):
    plane = (await start(websocket_port=free_port())).plane
    paths = AgentPaths(tmp_path / "agent")
    paths.key.parent.mkdir(parents=True)
    request = pki.request(pki.new_key(), pki.Subject(name="pi"))
    save_certificates(board_signer(plane.secret.authorities)("pi", IDENTITY, request), paths)
    proof = base64.b64encode(read_checked_mirror(paths.api_certificate)).decode()
    meta = meta_v1.ObjectMeta(name="pi", annotations={KEY_ANNOTATION: IDENTITY})
    await plane.manager.create(NODES, core_v1.Node(metadata=meta))
    await until(lambda: plane.broker.boards)
    http = plane.api.http

    async def is_reserved(client):
        with ExitStack() as stack:
            proxy = EchoRelay(plane.options.websocket_port, stack, host=plane.options.advertise)
            await proxy.open(client, target="/api", node=proof)
            (source,) = (each for each, address in http.relayed_clients.items() if address == client)
            return source in http.limits.relayed_nodes

    assert await is_reserved("203.0.113.1")
    await plane.manager.delete(NODES, Key("", "pi"))
    await until(lambda: not plane.broker.boards)
    assert not await is_reserved("203.0.113.2")
