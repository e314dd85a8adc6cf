"""Tests how long a server waits for the other servers to receive its writes."""

import asyncio
import socket
from unittest.mock import Mock

import pytest

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd.election import ServerIdentity
from edgekube.server.ha.peer_service import KnownServers, PeerService

REFUSING = ServerIdentity("refusing", "")
OTHER = ServerIdentity("other", "")


def known_servers(state, answer_seconds):
    """Return a server that refuses calls, and one that is "running", "starting" or "off"."""

    async def call(server, _method, **_options):
        if server == REFUSING:
            raise StoreUnavailable("connection refused")
        await asyncio.sleep(answer_seconds)

    async def is_listening(_server):
        await asyncio.sleep(0.5 if state == "off" else 0)
        return state != "off"

    election = Mock(others=[REFUSING, OTHER], alive=[REFUSING, OTHER] if state == "running" else [REFUSING])
    return KnownServers(election, Mock(call=call, is_listening=is_listening))


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("state", "answer_seconds", "expected"),
    [("running", 2, [2, 2]), ("running", 60, [3, 3]), ("starting", 2, [2, 2]), ("off", 60, [0.5, 0])],
)
async def test_wait_for_another_server_is_limited_and_ignores_errors(state, answer_seconds, expected):
    servers = known_servers(state, answer_seconds)
    now = asyncio.get_running_loop().time
    for seconds in expected:
        started_at = now()
        await servers.wait_until_caught_up("shop")
        assert now() - started_at == pytest.approx(seconds, abs=0.1)


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("state", "answer_seconds", "expected"),
    [("running", 60, ["Writes in the namespace shop wait for other."]), ("running", 2, []), ("off", 60, [])],
)
async def test_server_that_keeps_writes_waiting_is_reported_until_they_stop(state, answer_seconds, expected):
    servers = known_servers(state, answer_seconds)
    await servers.wait_until_caught_up("shop")
    await servers.wait_until_caught_up("later")
    assert [problem.message for problem in servers.find_slow_servers()] == expected
    await asyncio.sleep(31)
    assert not servers.find_slow_servers()


async def test_server_counts_as_listening_although_its_process_accepts_no_connection(tmp_path):
    server = ServerIdentity("other", "127.0.0.1")
    with socket.create_server((server.address, 0)) as listener:
        peers = PeerService(Mock(data_dir=tmp_path, peer_port=listener.getsockname()[1]))
        assert await peers.is_listening(server)
    assert not await peers.is_listening(server)
