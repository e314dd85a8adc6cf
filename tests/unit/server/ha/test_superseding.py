"""Tests that a restore leaves no majority of the old cluster running."""

from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.config.paths import ServerPaths
from edgekube.server.ha import superseding
from edgekube.server.ha.state import MembershipError, MemberState, Phase, save_state


@pytest.fixture
def paths(tmp_path):
    save_state(ServerPaths(tmp_path), MemberState(phase=Phase.MEMBER, peers=("b", "c")))
    return ServerPaths(tmp_path)


async def test_restore_is_refused_while_an_unreachable_majority_may_be_running(paths, monkeypatch):
    monkeypatch.setattr(superseding, "_is_closed", AsyncMock(return_value=False))
    monkeypatch.setattr(superseding, "peer_generations", AsyncMock(side_effect=[{}, {"b": 1}]))
    with pytest.raises(MembershipError, match="b, c do not respond"):
        await superseding.require_reachable(paths)
    await superseding.require_reachable(paths)


@pytest.mark.looptime
@pytest.mark.parametrize(("is_closed", "remaining"), [(True, []), (False, ["b", "c"])])
async def test_server_counts_as_stopped_only_when_its_etcd_has_stopped(
    paths, monkeypatch, is_closed, remaining
):
    monkeypatch.setattr(superseding, "peer_tls", Mock())
    monkeypatch.setattr(superseding, "ignore_dates", Mock())
    monkeypatch.setattr(superseding, "call_peer", AsyncMock(return_value=2380))
    monkeypatch.setattr(superseding, "_is_closed", AsyncMock(return_value=is_closed))
    assert await superseding.stop_other_servers(paths) == remaining
