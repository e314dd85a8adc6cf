"""One board of a LAN fetches a layer for all; neighbours get and give nothing that they should not."""

import asyncio
import hashlib
import json
import ssl
import tempfile
from datetime import UTC, datetime
from random import Random

import pytest

from edgekube.lib import pki
from edgekube.runtime.registry import layer_exchange
from edgekube.runtime.registry.lan import Lan
from edgekube.runtime.registry.layer_exchange import LayerExchange, tickets_of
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
async def boards(tmp_path, port):
    pair = pki.new_authority("board", datetime.now(UTC))
    files = (tmp_path / "crt", tmp_path / "key")
    files[0].write_bytes(pair.certificate)
    files[1].write_bytes(pair.key)

    def board(own):
        return LayerExchange(Lan(lambda: own, lambda: set(ADDRESSES) - {own}, *files, port), tmp_path)

    made = list(map(board, ADDRESSES))
    before = asyncio.all_tasks()
    yield made
    for each in made:
        each.server.clear()
    await asyncio.gather(*asyncio.all_tasks() - before - {asyncio.current_task()})


async def pull(board, ticket=TICKET, *, content=LAYER, meanwhile=None):
    """Return where a board got the layer from."""
    with tempfile.TemporaryFile(buffering=0) as own:
        async with board.find(ticket, own.fileno(), progress=lambda: None) as shared:
            if shared:
                assert shared.read() == LAYER
                return "neighbour"
            own.write(content[:100_000])
            await (meanwhile or asyncio.sleep(0))
            own.write(content[100_000:])
            return "registry"


@pytest.mark.parametrize("seed", range(4))
async def test_of_boards_that_pull_at_once_one_asks_the_registry(boards, seed):
    late, *others = Random(seed).sample(boards, 5)
    assert (await asyncio.gather(*map(pull, others))).count("registry") == 1
    assert await pull(late) == "neighbour"


async def test_a_digest_is_no_right_to_a_layer(boards):
    await pull(boards[0])
    for repository, manifest in (("thief/own", MANIFEST), ("shop/private", MANIFEST + b" ")):
        assert await pull(boards[1], tickets_of(repository, manifest)[DIGEST]) == "registry"


async def test_overheard_names_and_relayed_proofs_get_nothing(boards, port):
    await pull(boards[0])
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


async def test_a_neighbours_false_content_is_not_used(boards):
    await pull(boards[0], content=bytes(len(LAYER)))
    assert await pull(boards[1]) == "registry"


async def test_a_neighbour_that_stalls_is_given_up(boards, monkeypatch):
    monkeypatch.setattr(layer_exchange, "STALL_SECONDS", 0.1)

    async def second():
        assert await pull(boards[1]) == "registry"

    await pull(boards[0], meanwhile=second())
