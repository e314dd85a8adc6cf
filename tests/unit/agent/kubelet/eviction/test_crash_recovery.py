"""Test recovery from an agent crash at every step of an eviction and of a static pod's lifecycle."""

import contextlib
from dataclasses import replace

import pytest

from edgekube.host.runtime.base import ContainerPhase
from tests.support.kubelet.crash import CHANGES, AgentCrash, CrashingNode, CrashInjector, sampled_crash_points
from tests.support.kubelet.crash_scenarios import PLAIN, leftover_files, run_until_stable, run_with_crash
from tests.support.kubelet.kubelet_harness import USAGE, KubeletHarness
from tests.support.kubelet.static_pods import write

pytestmark = [pytest.mark.looptime, pytest.mark.timeout(180)]


async def evicted(run):
    harness = run.harness
    await run_until_stable(run, PLAIN, ["one-0", "two-0"])
    low_memory = replace(USAGE, memory_available=25 << 20)
    # The pressure ends when the first container exits, but the eviction must still complete.
    harness.board.stats = lambda **_: low_memory if _running(harness) == 2 else USAGE
    await run.until(lambda: harness.reporter.last().phase == "Failed")
    await run.sleep(30)
    assert (harness.reporter.last().phase, harness.reporter.last().reason) == ("Failed", "Evicted")
    assert _running(harness) == 0
    assert len(harness.containers()) == 2


def _running(harness):
    return [i.phase for i in harness.containers()].count(ContainerPhase.RUNNING)


async def static(run):
    harness = run.harness
    path = write(harness, "web.yaml")
    await run.until(lambda: _running(harness) == 1)
    await run.sleep(10)
    [before] = harness.containers()
    path.unlink()
    await run.until(lambda: not harness.containers() and not leftover_files(harness))
    assert before.labels["edgekube.io/attempt"] == "0"
    assert await harness.network.list() == []


@pytest.mark.fuzz
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
async def test_eviction_completes_after_agent_crash_at_every_step(tmp_path, after):
    for crash_point in sampled_crash_points(3 if after else 1):
        if not await run_with_crash(
            evicted, tmp_path / str(crash_point), CrashInjector(crash_point, after=after), CHANGES
        ):
            break
    assert crash_point > 10


@pytest.mark.fuzz
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
async def test_static_pod_lifecycle_completes_after_agent_crash_at_every_step(tmp_path, after):
    for crash_point in sampled_crash_points(3 if after else 1):
        harness = KubeletHarness(tmp_path / str(crash_point))
        injector = CrashInjector(crash_point, after=after)
        harness.folder.mkdir()
        run = CrashingNode(harness, injector, CHANGES)
        harness.start()
        try:
            await static(run)
        finally:
            with contextlib.suppress(AgentCrash, BaseExceptionGroup):
                await harness.stop()
            harness.machine.power_off()
        if not injector.crashed:
            break
    assert crash_point > 6
