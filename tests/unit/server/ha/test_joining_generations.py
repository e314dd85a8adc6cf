"""Tests that a server never rejoins the cluster as it was before a restore."""

from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.server.ha import joining
from edgekube.server.ha.state import MemberState, Phase


@pytest.mark.parametrize(
    ("generations", "contacted", "is_superseded"),
    [({"b": 5, "c": 6}, ["c"], True), ({"b": 5, "c": 5}, ["b", "c"], False), ({"b": 4}, [], False)],
)
async def test_server_rejoins_only_the_newest_generation(monkeypatch, generations, contacted, is_superseded):
    call_peer = AsyncMock(side_effect=StoreUnavailable("busy"))
    monkeypatch.setattr(joining, "call_peer", call_peer)
    monkeypatch.setattr(joining, "peer_tls", Mock())
    monkeypatch.setattr(joining, "peer_generations", AsyncMock(return_value=generations))
    state = MemberState(phase=Phase.MEMBER, generation=5)
    assert await joining.is_superseded(None, state) == is_superseded
    with pytest.raises(StoreUnavailable):
        await joining._join_with_certificate(None, state, None)
    assert [each.args[0][0] for each in call_peer.await_args_list] == contacted


async def test_superseded_server_does_not_return_to_the_old_cluster(monkeypatch):
    monkeypatch.setattr(joining, "peer_generations", AsyncMock(return_value={"b": 5}))
    state = MemberState(phase=Phase.MEMBER, generation=5, is_superseded=True)
    assert await joining.is_superseded(None, state)
    with pytest.raises(StoreUnavailable, match="none of the other servers"):
        await joining._join_with_certificate(None, state, None)
