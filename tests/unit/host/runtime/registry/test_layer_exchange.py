"""Test that nodes on a LAN share image layers without leaking them or accepting corrupt ones."""

import asyncio
import hashlib
import json
import ssl
import tempfile
from datetime import UTC, datetime
from random import Random

import pytest

from edgekube.host.runtime.registry import layer_exchange
from edgekube.host.runtime.registry.lan import Lan
from edgekube.host.runtime.registry.layer_exchange import LayerExchange, tickets_of
from edgekube.lib import pki
from tests.support.ports import free_port

LAYER = Random(1).randbytes(300_000)
DIGEST = f"sha256:{hashlib.sha256(LAYER).hexdigest()}"
MANIFEST = json.dumps({"layers": [{"digest": DIGEST, "size": len(LAYER)}]}).encode()
TICKET = tickets_of("shop/private", MANIFEST)[DIGEST]
ADDRESSES = [f"127.0.0.{number}" for number in range(2, 7)]


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
async def nodes(tmp_path, port):
    pair = pki.new_authority("board", datetime.now(UTC))
    files = (tmp_path / "crt", tmp_path / "key")
    files[0].write_bytes(pair.certificate)
    files[1].write_bytes(pair.key)

    def board(own):
        return LayerExchange(Lan(lambda: own, lambda: set(ADDRESSES) - {own}, *files, port), tmp_path)

    exchanges = list(map(board, ADDRESSES))
    before = asyncio.all_tasks()
    yield exchanges
    for each in exchanges:
        each.server.clear()
    await asyncio.gather(*asyncio.all_tasks() - before - {asyncio.current_task()})


async def pull(board, ticket=TICKET, *, content=LAYER, meanwhile=None):
    """Fetch the layer and return its source, either "neighbor" or "registry"."""
    with tempfile.TemporaryFile(buffering=0) as own:
        async with board.find(ticket, own.fileno(), progress=lambda: None) as shared:
            if shared:
                assert shared.read() == LAYER
                return "neighbor"
            own.write(content[:100_000])
            await (meanwhile or asyncio.sleep(0))
            own.write(content[100_000:])
            return "registry"


@pytest.mark.parametrize("seed", range(4))
async def test_only_one_of_several_concurrent_nodes_fetches_layer_from_registry(nodes, seed):
    late, *others = Random(seed).sample(nodes, 5)
    assert (await asyncio.gather(*map(pull, others))).count("registry") == 1
    assert await pull(late) == "neighbor"


async def test_knowing_the_digest_of_an_image_layer_is_not_enough_to_download_it_from_another_node(nodes):
    await pull(nodes[0])
    for repository, manifest in (("thief/own", MANIFEST), ("shop/private", MANIFEST + b" ")):
        assert await pull(nodes[1], tickets_of(repository, manifest)[DIGEST]) == "registry"


async def test_image_layer_sharing_between_nodes_rejects_eavesdropped_or_relayed_authentication(nodes, port):
    await pull(nodes[0])
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(ADDRESSES[0], port, local_addr=(ADDRESSES[1], 0))
    writer.write(TICKET.name)
    await reader.readexactly(1)
    await writer.start_tls(tls)
    writer.write(TICKET.proof(b"want", b"the thief's certificate"))
    assert await reader.read(1) == b""
    writer.close()


async def test_corrupt_image_layer_from_another_node_is_not_used(nodes):
    await pull(nodes[0], content=bytes(len(LAYER)))
    assert await pull(nodes[1]) == "registry"


async def test_image_pull_falls_back_to_the_registry_when_a_download_from_another_node_stalls(
    nodes, monkeypatch
):
    monkeypatch.setattr(layer_exchange, "STALL_TIMEOUT_SECONDS", 0.1)

    async def second():
        assert await pull(nodes[1]) == "registry"

    await pull(nodes[0], meanwhile=second())
