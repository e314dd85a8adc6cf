"""Tests when a disconnected node searches for its server."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.joining.enroll_process import ServerSearch
from edgekube.config.options import AgentOptions
from tests.support.tasks import running


@pytest.mark.looptime
@pytest.mark.parametrize(("subnets", "is_prompt"), [(["10.0.0.0/24"], True), (["192.168.1.0/24"], False)])
async def test_search_is_frequent_again_after_the_node_has_joined_a_subnet(
    tmp_path, monkeypatch, subnets, is_prompt
):
    search = ServerSearch(AgentOptions(data_dir=tmp_path), Mock(), transport=Mock(), found=Mock())
    refresh = AsyncMock()
    monkeypatch.setattr(search, "refresh", refresh)
    search.set_subnets(["192.168.1.0/24"])
    async with running(search.run()):
        await asyncio.sleep(1000)
        refresh.reset_mock()
        search.set_subnets(subnets)
        await asyncio.sleep(100)
        assert (refresh.await_count >= 2) == is_prompt
