"""Tests when a node takes a backup, and what it reports."""

import pytest

from edgekube.agent.kubelet.local_volumes.backups.gateway import Refused, ServerUnreachable
from tests.support.kubelet.backup_primary import Primary
from tests.support.loops import breakable_loops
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
