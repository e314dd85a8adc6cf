"""Tests the order of heavy jobs, with a real file lock and virtual time."""

import asyncio
from functools import partial
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from edgekube.agent.kubelet.local_volumes import archives
from edgekube.agent.kubelet.local_volumes.backups import transfer
from edgekube.agent.kubelet.local_volumes.backups.service import BackupService
from edgekube.agent.kubelet.local_volumes.standby import schedule
from edgekube.host.runtime.podman.images.worker import run_in_worker
from edgekube.host.runtime.registry import deltas
from edgekube.lib.process import heavy_jobs
from edgekube.lib.process.heavy_jobs import heavy_job
from edgekube.server.backups import repository

pytestmark = pytest.mark.looptime


@pytest.fixture(autouse=True)
def lock(tmp_path, monkeypatch):
    monkeypatch.setattr(heavy_jobs, "FOLDER", tmp_path)
    (tmp_path / "jobs.lock").touch()
    return tmp_path / "jobs.lock"


async def start_times(*jobs):
    """Request jobs, each with a longest wait and a duration. Return the second at which each one starts."""
    clock = asyncio.get_running_loop().time
    requested_at = clock()

    async def run(wait_seconds, seconds):
        async with heavy_job(wait_seconds=wait_seconds):
            started_at = clock()
            await asyncio.sleep(seconds)
        return round(started_at - requested_at)

    return await asyncio.gather(*(run(*each) for each in jobs))


async def test_jobs_run_one_at_a_time():
    assert sorted(await start_times((99, 5.1), (99, 5.1), (99, 5.1))) == [0, 5, 10]


async def test_job_that_cannot_wait_starts_next_to_a_long_one_and_still_delays_others():
    assert await start_times((0, 10), (3, 17), (99, 1)) == [0, 3, 20]


async def test_jobs_do_not_wait_on_a_machine_without_an_agent(lock):
    lock.unlink()
    assert await start_times((99, 5), (99, 5)) == [0, 0]


async def test_no_job_starts_right_after_a_kill(lock, monkeypatch):
    clock = asyncio.get_running_loop().time
    monkeypatch.setattr(heavy_jobs, "time", Mock(monotonic=clock))
    lock.write_text(f"{clock():<32}")
    assert await start_times((5, 1)) == [10]


async def test_repeated_kills_do_not_block_a_job_forever(lock, monkeypatch):
    monkeypatch.setattr(heavy_jobs, "time", Mock(monotonic=lambda: 1))
    lock.write_text("1")
    assert await start_times((5, 1)) == [15]


class Started(BaseException):
    """Ends a job as soon as it begins its work."""


def volume(**spec):
    handle = MagicMock(is_converting=False, has_snapshots=False, verify=AsyncMock())
    handle.volume.spec = Mock(**{"transition": None, "handover": "", "copy_interval_seconds": 60} | spec)
    return handle


def backups():
    return BackupService(AsyncMock(), snapshotter=None, budget_obstacle=str)


def copy(begin, **spec):
    return schedule.CopyScheduler(None, None)._copy([Mock(handle=volume(**spec), begin=begin)], set())


JOBS = {
    "pull": (20, lambda begin: run_in_worker(MagicMock(ready=begin), None)),
    "create-delta": (20, lambda _: deltas.create_delta(None, None, output=None, max_bytes=1)),
    "apply-delta": (20, lambda _: deltas.apply_delta(None, None, output=None, max_bytes=1)),
    "backup": (300, lambda _: backups()._attempt(volume(), "request")),
    "restore": (20, lambda _: backups().restore(volume(), None)),
    "export": (20, lambda _: archives.export_archive(volume(), AsyncMock())),
    "copy": (6, copy),
    "move": (0, partial(copy, transition="move")),
    "server": (20, lambda _: repository.Repository.restic(MagicMock(), "check")),
}


@pytest.mark.parametrize("name", JOBS)
async def test_each_kind_of_job_waits_for_a_limited_time(name, monkeypatch):
    begin = Mock(side_effect=Started)
    for module, function in (
        (deltas, "_run"),
        (transfer, "server_time"),
        (transfer, "restore"),
        (archives, "_run_tar"),
        (repository, "run_program"),
    ):
        monkeypatch.setattr(module, function, begin)
    monkeypatch.setattr(archives, "fingerprint", Mock())
    monkeypatch.setattr(repository, "background_command", lambda *_: ())
    clock = asyncio.get_running_loop().time
    expected_seconds, job = JOBS[name]
    async with heavy_job(wait_seconds=0):
        requested_at = clock()
        with pytest.raises(Started):
            await job(begin)
    assert round(clock() - requested_at) == expected_seconds
