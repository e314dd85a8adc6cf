"""Test that failed preflight checks are reported as node conditions."""

import asyncio

import pytest

from edgekube.host.board.linux import LinuxBoard
from tests.support.boards import file_trees
from tests.support.kubelet.kubelet_harness import make_pod
from tests.support.kubelet.shutdown import running


def conditions(harness):
    return {each.type: each for each in harness.reporter.nodes[-1].status.conditions}


@pytest.mark.looptime
async def test_node_without_memory_cgroup_or_clock_sync_stays_ready_and_sets_conditions(harness, tmp_path):
    failures = LinuxBoard(
        file_trees.pi_without_memory(tmp_path / "pi"), now=lambda: 60.0
    ).condition_failures()
    harness.board.set_preflight_failures(failures)
    harness.start()
    container = {"name": "main", "image": "fake/stubborn", "resources": {"limits": {"memory": "8Mi"}}}
    harness.put(make_pod({"containers": [container]}, name="limited", uid="uid-limited"))
    await running(harness, make_pod())
    await asyncio.sleep(400)
    found = conditions(harness)
    assert [found[name].status for name in ("Ready", "MemoryCgroupMissing", "ClockUnsynchronized")] == [
        "True"
    ] * 3
    line = (
        "/boot/firmware/cmdline.txt needs the line "
        '"console=tty1 root=PARTUUID=1 rootwait ds=nocloud;i=x cgroup_enable=memory"'
    )
    assert line in found["MemoryCgroupMissing"].message
    assert line in harness.reporter.last("uid-limited").container_statuses[0].state.waiting.message
    assert len(harness.containers()) == 1
    harness.board.set_preflight_failures(failures[:1])
    await harness.until(lambda: conditions(harness)["ClockUnsynchronized"].status == "False")
