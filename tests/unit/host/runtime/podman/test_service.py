"""Test the wait for the Podman service, which starts slowly on a board after a power cut."""

import asyncio

import pytest

from edgekube.host.runtime.base import RuntimeUnavailable
from edgekube.host.runtime.podman.service import PodmanService, ServicePaths
from edgekube.lib.aio import race
from edgekube.lib.problems import Problems


async def reported(problems):
    await problems.changed.until(lambda: bool(problems.current))
    return problems.current


@pytest.mark.looptime
async def test_wait_for_the_podman_service_lasts_at_least_one_minute_before_it_fails(tmp_path):
    started_at = asyncio.get_running_loop().time()
    with pytest.raises(RuntimeUnavailable):
        await PodmanService(ServicePaths(tmp_path, tmp_path)).ready()
    assert asyncio.get_running_loop().time() - started_at > 60


async def test_podman_that_does_not_start_is_reported_with_its_own_error(tmp_path):
    problems = Problems()
    fail = ("sh", "-c", "echo 'time=now level=warning'; echo 'Error: no such driver' >&2; exit 125", "sh")
    service = PodmanService(ServicePaths(tmp_path / "data", tmp_path / "run"), enter=fail, problems=problems)
    [problem] = await race(service.run(), reported(problems))
    assert problem.reason == "PodmanNotStarting"
    assert problem.message.endswith(": Error: no such driver")


async def test_podman_that_exits_at_once_with_code_zero_counts_as_failed(tmp_path):
    problems = Problems()
    service = PodmanService(
        ServicePaths(tmp_path / "data", tmp_path / "run"), enter=["true"], problems=problems
    )
    [problem] = await race(service.run(), reported(problems))
    assert problem.message.endswith(": it exited with code 0")
