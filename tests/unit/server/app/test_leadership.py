"""Tests when a leader that cannot write gives up its role."""

import asyncio
from types import SimpleNamespace

import pytest

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.server.app.ha import leadership


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("failure", "can_others_write", "outcome"),
    [("disk hangs", True, StoreUnavailable), ("no space", False, TimeoutError), ("", True, TimeoutError)],
)
async def test_leader_resigns_only_if_it_cannot_write_and_another_server_can(
    monkeypatch, failure, can_others_write, outcome
):
    monkeypatch.setattr(leadership, "can_any_write", lambda *_: asyncio.sleep(0, can_others_write))
    store = SimpleNamespace(failure=failure, probe=lambda: asyncio.sleep(0, failure))
    plane = SimpleNamespace(health=SimpleNamespace(store=store), options=None)
    leader = leadership.Leadership(
        plane, None, election=SimpleNamespace(others=[]), brokers=None, roster=None
    )
    with pytest.raises(outcome):
        await asyncio.wait_for(leader._resign_if_unable_to_write(), 60)
