"""Tests that a starting server never creates a second cluster or serves outdated data."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import race
from edgekube.lib.errors import EdgekubeError, leaf_exceptions
from edgekube.server.app.ha import startup
from edgekube.server.ha.etcd_process import MemberRemoved
from edgekube.server.ha.etcd_supervisor import MemberDamaged
from edgekube.server.ha.state import MemberState, Phase, effective_options, has_etcd_data, save_state
from tests.support.loops import breakable_loops

WAL = "etcd/member/wal/0.wal"
MEMBER = MemberState(phase=Phase.MEMBER, name="a", address="192.0.2.1", peers=("192.0.2.2",))


def server(root, files=()):
    for name in files:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()
    return ServerOptions(data_dir=root, advertise="192.0.2.1")


@pytest.mark.parametrize(
    ("files", "changes", "phase", "reason"),
    [
        ([WAL], {}, None, "is missing"),
        (["state.db"], {"server": "https://127.0.0.1:1"}, None, "already holds"),
        ([], {}, Phase.REMOVED, "was removed"),
        ([], {"advertise": "127.0.0.1", "is_advertise_fixed": False}, None, "no IP address"),
    ],
)
async def test_server_refuses_to_start(tmp_path, files, changes, phase, reason):
    paths = ServerPaths(tmp_path)
    assert (await startup._initial_state(server(tmp_path), paths)).phase is Phase.FOUNDING
    if phase:
        save_state(paths, MEMBER, phase=phase)
    with pytest.raises(EdgekubeError, match=reason):
        await startup._initial_state(replace(server(tmp_path, files), **changes), paths)


async def test_founding_server_runs_all_split_brain_checks(tmp_path, monkeypatch):
    checks = Mock(check_virtual_ip=AsyncMock(), yield_to_newer_cluster=AsyncMock(return_value=MEMBER))
    monkeypatch.setattr(startup, "split_brain_checks", checks)
    assert (
        await startup._initial_state(replace(server(tmp_path), virtual_ip="192.0.2.9"), ServerPaths(tmp_path))
        == MEMBER
    )
    checks.check_virtual_ip.assert_awaited_once()
    checks.refuse_token_of_another_cluster.assert_called_once()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"store": "etcd://external"}, "--store"),
        ({"advertise": "192.0.2.9", "is_advertise_fixed": True}, "--advertise"),
    ],
)
def test_member_keeps_its_store_and_address(tmp_path, changes, reason):
    effective_options(server(tmp_path), MEMBER)
    with pytest.raises(EdgekubeError, match=reason):
        effective_options(replace(server(tmp_path), **changes), MEMBER)


@pytest.fixture
def steps(monkeypatch):
    """Replace etcd, the other servers and the control plane, and record the calls to them."""
    steps = AsyncMock()
    steps.join.return_value = MEMBER
    steps.EtcdSupervisor.run.side_effect = asyncio.Event().wait
    monkeypatch.setattr(startup, "joining", steps)
    monkeypatch.setattr(startup, "credentials", Mock())
    monkeypatch.setattr(startup, "etcd_options", Mock())
    for name in ("EtcdStore", "Replica", "EtcdSupervisor"):
        monkeypatch.setattr(startup, name, Mock(return_value=getattr(steps, name)))
    return steps


@pytest.mark.parametrize(
    ("files", "is_superseded", "rejoins"), [([WAL], False, False), ([WAL], True, True), ([], False, True)]
)
async def test_member_serves_only_current_data_and_revocations(
    tmp_path, steps, files, is_superseded, rejoins
):
    steps.is_superseded.return_value = is_superseded
    await startup._serve_member(
        server(tmp_path, ["tls/peer.crt", *files]), MEMBER, problems=Mock(), ingress=None
    )
    order = ["join", "fetch_revocations", "EtcdSupervisor.wait_verified", "Replica.run"]
    assert [name for name, *_ in steps.mock_calls if name in order] == (order if rejoins else order[1:])


@pytest.mark.usefixtures("steps")
async def test_only_member_does_not_start_empty_after_losing_its_data(tmp_path):
    with pytest.raises(EdgekubeError, match="has no data"):
        await startup._serve_member(
            server(tmp_path), MemberState(phase=Phase.MEMBER), problems=Mock(), ingress=None
        )


@pytest.fixture
def serve_member(tmp_path, steps):
    steps.is_superseded.return_value = False
    steps.Replica.run.side_effect = asyncio.Event().wait
    return lambda: startup._serve_member(server(tmp_path, [WAL]), MEMBER, problems=Mock(), ingress=None)


@pytest.mark.looptime
async def test_etcd_loop_restarts_while_the_server_keeps_running(steps, serve_member):
    with breakable_loops() as supervisor:
        await race(serve_member(), supervisor.cancel_and_crash("etcd"))
    assert (steps.EtcdSupervisor.run.await_count, steps.Replica.run.await_count) == (3, 1)


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("error", "phase", "message", "keeps_data"),
    [
        (MemberDamaged, Phase.MEMBER, "is damaged", False),
        (MemberRemoved, Phase.MEMBER, "was removed", True),
        (MemberRemoved, Phase.JOINING, "could not reach", False),
    ],
)
async def test_damaged_or_removed_member_stops_the_server(
    tmp_path, steps, serve_member, error, phase, message, keeps_data
):
    steps.Replica.state = MemberState(phase=phase)
    steps.EtcdSupervisor.run.side_effect = error("a")
    with pytest.raises((EdgekubeError, ExceptionGroup)) as caught:
        await race(serve_member(), asyncio.sleep(60))
    assert message in str(next(leaf_exceptions(caught.value)))
    assert has_etcd_data(ServerPaths(tmp_path)) == keeps_data
