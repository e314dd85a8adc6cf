"""Tests how long a server waits for the other servers to receive its writes."""

import asyncio
from unittest.mock import Mock

import pytest

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd.election import ServerIdentity
from edgekube.server.ha.peer_service import KnownServers


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("is_alive", "answer_seconds", "expected"), [(True, 2, 2), (True, 60, 3), (False, 60, 0.5)]
)
async def test_wait_for_another_server_is_limited_and_ignores_errors(is_alive, answer_seconds, expected):
    refusing = ServerIdentity("refusing", "")
    slow = ServerIdentity("slow", "")

    async def call(server, _method, **_options):
        if server == refusing:
            raise StoreUnavailable("connection refused")
        await asyncio.sleep(answer_seconds)

    election = Mock(others=[refusing, slow], alive=[slow] if is_alive else [])
    now = asyncio.get_running_loop().time
    started_at = now()
    await KnownServers(election, Mock(call=call)).wait_until_caught_up()
    assert now() - started_at == pytest.approx(expected, abs=0.1)
