"""Tests that adding and removing servers never endangers the majority or a running server."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.api.errors import StatusError
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd.election import ServerIdentity
from edgekube.apiserver.store.etcd.members import Member
from edgekube.config.options import ServerOptions
from edgekube.lib.aio import race
from edgekube.server.ha import member_manager
from edgekube.server.ha.joining import ServerJoinRequest

SERVERS = {name: ServerIdentity(name, f"192.0.2.{number}") for number, name in enumerate("abc", 1)}


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """Return a function that builds the roster of server `a`. Each letter of its arguments is a server."""

    def build(*, running="ab", etcd_running="", learners="", store="", has_quorum=True):
        etcd = AsyncMock()
        etcd.list_members.return_value = [
            Member(
                id=ord(name),
                name=name,
                peer_url=f"https://{each.address}:2380",
                client_url="",
                is_learner=name in learners,
            )
            for name, each in SERVERS.items()
        ]
        etcd.add_learner.return_value = []
        etcd.probe.side_effect = lambda _client, member: member.name in running + etcd_running
        etcd.revision.side_effect = None if has_quorum else StoreUnavailable("no quorum")
        monkeypatch.setattr(member_manager, "members", etcd)
        monkeypatch.setattr(member_manager, "read_file", lambda *_: b"")
        election = SimpleNamespace(
            identity=SERVERS["a"],
            leader=None,
            known=list(SERVERS.values()),
            alive=[SERVERS[name] for name in running],
            forget=etcd.forget,
            remember=etcd.remember,
        )
        options = ServerOptions(data_dir=tmp_path, advertise="192.0.2.1", store=store)
        return member_manager.Roster(options, etcd, election=election, generation=1), etcd

    return build


def changes_of(etcd):
    return [name for name, *_ in etcd.mock_calls if name in {"remove", "add_learner", "forget", "remember"}]


def join_request(**changes):
    return ServerJoinRequest(
        **{"name": "c", "address": "192.0.2.9", "settings": {}, "is_external": False} | changes
    )


async def test_offline_server_can_be_removed_or_replaced(cluster):
    roster, etcd = cluster()
    await roster.remove("c")
    assert changes_of(etcd) == ["remove", "forget"]
    roster, etcd = cluster()
    await roster.admit(join_request())
    assert changes_of(etcd) == ["remove", "add_learner", "forget", "remember"]


@pytest.mark.parametrize(
    ("name", "state", "reason"),
    [
        ("b", {}, "no majority"),
        ("c", {"running": "bc", "learners": "b"}, "no majority"),
        ("a", {"running": "abc"}, "cannot be removed"),
        ("b", {"store": "etcd://external"}, "Stop it before"),
        ("d", {}, "there is no server"),
        ("c", {"has_quorum": False}, "no quorum"),
    ],
)
async def test_unsafe_removal_changes_nothing(cluster, name, state, reason):
    roster, etcd = cluster(**state)
    with pytest.raises((StatusError, StoreUnavailable), match=reason):
        await roster.remove(name)
    assert changes_of(etcd) == []


async def test_learner_does_not_count_toward_the_majority(cluster):
    roster, etcd = cluster(learners="c")
    await roster.remove("b")
    assert changes_of(etcd) == ["remove", "forget"]


@pytest.mark.parametrize(
    ("changes", "state", "reason"),
    [
        ({"name": "b"}, {}, "the server b"),
        ({"address": "192.0.2.2"}, {}, "the server b"),
        ({}, {"etcd_running": "c"}, "the etcd member c"),
        ({}, {"has_quorum": False}, "no quorum"),
        ({"address": "127.0.0.1"}, {}, "loopback"),
        ({"address": "host"}, {}, "--advertise"),
        ({"is_external": True}, {}, "--store"),
        ({"settings": {"service_cidr": "10.9.0.0/16"}}, {}, "Omit the flag"),
    ],
)
async def test_unsafe_join_changes_nothing(cluster, changes, state, reason):
    roster, etcd = cluster(**state)
    with pytest.raises((StatusError, StoreUnavailable), match=reason):
        await roster.admit(join_request(**changes))
    assert changes_of(etcd) == []


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("state", "seconds", "is_promoted", "is_removed"),
    [
        ({"learners": "c", "etcd_running": "c"}, 2, True, False),
        ({"learners": "c"}, 59, False, False),
        ({"learners": "c"}, 63, False, True),
        ({}, 63, False, False),
    ],
)
async def test_only_a_running_learner_gets_a_vote_and_no_voter_is_removed(
    cluster, state, seconds, is_promoted, is_removed
):
    roster, etcd = cluster(**state)
    await race(roster.run(), asyncio.sleep(seconds))
    assert (etcd.promote.called, etcd.remove.called) == (is_promoted, is_removed)


@pytest.mark.parametrize(("is_ready", "healthy"), [(True, ["a"]), (False, [])])
async def test_healthy_server_needs_its_etcd_its_lease_and_its_api(cluster, monkeypatch, is_ready, healthy):
    roster, etcd = cluster()
    etcd.probe.side_effect = lambda _client, member: None if member.name == "b" else Mock(error="")
    health = Mock(is_ready=is_ready, clock_problem=lambda *_: "")
    monkeypatch.setattr(member_manager, "health_of", AsyncMock(return_value=health))
    assert [each["name"] for each in await roster.describe() if each["healthy"]] == healthy
    assert "etcd" in (await roster.describe())[1]["problem"]


async def test_members_of_an_external_etcd_are_never_changed(cluster):
    roster, etcd = cluster(store="etcd://external")
    await roster.remove("c")
    await roster.admit(join_request(name="d", is_external=True))
    assert changes_of(etcd) == ["forget", "remember"]


async def test_removal_repeats_the_write_that_was_lost_with_the_etcd_leader(cluster):
    roster, etcd = cluster()
    etcd.forget.side_effect = [StoreUnavailable("leader changed"), None]
    await roster.remove("c")
    assert changes_of(etcd) == ["remove", "forget", "forget"]


@pytest.mark.looptime
@pytest.mark.parametrize(("seconds", "is_removed"), [(155, False), (165, True)])
async def test_learner_is_removed_a_minute_after_its_last_response(cluster, seconds, is_removed):
    roster, etcd = cluster(learners="c")
    now = asyncio.get_running_loop().time
    stops_at = now() + 100
    etcd.probe.side_effect = lambda _client, member: member.name != "c" or now() < stops_at
    await race(roster.run(), asyncio.sleep(seconds))
    assert etcd.remove.called is is_removed


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("running", "responding", "leader", "targets"),
    [("abc", "abc", "a", ["b"]), ("abc", "abc", "c", []), ("abc", "a", "a", []), ("ab", "ab", "a", [])],
)
async def test_etcd_leadership_leaves_the_leading_server_only_in_a_healthy_cluster(
    cluster, running, responding, leader, targets
):
    roster, etcd = cluster(running=running)
    etcd.probe.side_effect = lambda _client, member: member.name in responding
    etcd.status.return_value = Mock(id=ord("a"), leader=ord(leader))
    await race(roster.run(), asyncio.sleep(1.5))
    assert [call.args[1].name for call in etcd.move_leader.call_args_list] == targets


async def test_external_etcd_members_need_no_api_server_and_a_learner_is_no_voter(cluster, monkeypatch):
    roster, etcd = cluster(store="etcd://external", learners="c")
    etcd.probe.side_effect = lambda *_: Mock(error="")
    health = Mock(is_ready=False, clock_problem=lambda *_: "")
    monkeypatch.setattr(member_manager, "health_of", AsyncMock(return_value=health))
    found = [(each["problem"], each["voter"]) for each in await roster.describe()]
    assert found == [("", True), ("", True), ("", False)]
