"""Tests when a node takes a backup, and what it reports."""

import asyncio

import pytest

from edgekube.agent.kubelet.local_volumes.backups.gateway import Refused, ServerUnreachable
from edgekube.agent.kubelet.local_volumes.backups.service import BackupService
from edgekube.lib.problems import Problems
from tests.support.kubelet.backup_primary import Primary
from tests.support.loops import breakable_loops
from tests.support.tasks import running
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (ServerUnreachable("down"), "Waiting"),
        (Refused(409, "busy"), "Waiting"),
        (Refused(503, "full"), "Failed"),
    ],
)
async def test_each_request_is_answered_with_the_servers_reason(tmp_path, error, state):
    async with Primary(tmp_path, error).running() as primary:
        await primary.until_reported("first", state, str(error))
        primary.update(backup_request="second")
        await primary.until_reported("second", state, str(error))


async def test_request_that_has_ended_does_not_wait_for_the_budget(tmp_path):
    async with Primary(tmp_path, Refused(410, "ended")).running() as primary:
        primary.obstacle = "spent"
        await until(lambda: primary.reports)
        assert primary.reports == [None]


@pytest.mark.looptime
async def test_waiting_request_is_resumed_after_the_loop_has_failed(tmp_path):
    with breakable_loops() as supervisor:
        async with Primary(tmp_path, ServerUnreachable("down")).running() as primary:
            await supervisor.cancel_and_crash("back-up")
            primary.response = Refused(503, "full")
            await primary.until_reported("first", "Failed", "full")


async def test_backup_that_has_lost_its_snapshot_fails_and_the_next_one_does_not(tmp_path):
    async with Primary(tmp_path, None).running() as primary:
        primary.obstacle = "spent"
        primary.space.abandoned_backup = "first"
        await primary.until_reported("first", "Failed", str(primary.space.error()))
        primary.update(backup_request="second")
        await primary.until_reported("second", "Waiting", "spent")


@pytest.mark.looptime
@pytest.mark.parametrize("work", ["follow_requests", "measure"])
async def test_slow_volumes_delay_another_namespace_by_ten_minutes(tmp_path, work):
    opened = []

    async def hang(volume, *, purpose):
        opened.append(volume)
        await asyncio.Event().wait()

    service = BackupService(hang, snapshotter=None, budget_obstacle=str)
    volumes = [Primary(tmp_path, None, name) for name in ("a1", "a2", "b1")]
    for volume, namespace in zip(volumes, "aab", strict=True):
        volume.update(claim_namespace=namespace)
    async with running(*map(getattr(service, work), volumes)):
        await asyncio.sleep(599)
        assert opened == ["a1"]
        await asyncio.sleep(2)
        assert opened == ["a1", "b1"]
    if work == "follow_requests":
        waiting = ("first", "Waiting", "the node is busy with the backups of other volumes")
        assert [each.reports for each in volumes] == [[], [waiting], [waiting]]


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("work", "namespaces", "job_seconds", "quiet_seconds", "expected"),
    [
        ("follow_requests", "aabc", 9000, 2390, "c/v3 waits for a/v0 and b/v2. a/v1 waits for a/v0."),
        ("follow_requests", "aa", 9000, 1790, "a/v1 waits for a/v0."),
        ("follow_requests", "aaaaaa", 1700, 7190, "a/v5 waits for a/v4."),
        ("measure", "ab", 9000, 50, "b/v1 waits for a/v0."),
    ],
)
async def test_long_wait_is_reported_with_its_cause(
    tmp_path, monkeypatch, work, namespaces, job_seconds, quiet_seconds, expected
):
    async def take_long(volume, *, purpose):
        await asyncio.sleep(job_seconds)
        raise Refused(410, "ended")

    problems = Problems()
    monkeypatch.setattr("edgekube.lib.fair_queue.current_problems", lambda: problems)
    service = BackupService(take_long, snapshotter=None, budget_obstacle=str)
    volumes = [Primary(tmp_path, None, f"v{number}") for number in range(len(namespaces))]
    for volume, namespace in zip(volumes, namespaces, strict=True):
        volume.update(claim_namespace=namespace, claim_name=volume.volume.metadata.name)
    async with running(*map(getattr(service, work), volumes)):
        await asyncio.sleep(quiet_seconds)
        assert not any(expected[:4] in each.message for each in problems.current)
        await asyncio.sleep(30)
        assert [each.message for each in problems.current] == [expected]
    assert not problems.current


@pytest.mark.looptime
async def test_unrelated_change_of_the_volume_does_not_repeat_a_request(tmp_path):
    async with Primary(tmp_path, Refused(503, "full")).running() as primary:
        await primary.until_reported("first", "Failed", "full")
        primary.update(copy_interval_seconds=60)
        await asyncio.sleep(60)
        assert len(primary.reports) == 1
        primary.update(backup_request="second")
        await primary.until_reported("second", "Failed", "full")
