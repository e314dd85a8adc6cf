"""A node says what its checks found."""

import asyncio

import pytest

from edgekube.board.linux import LinuxBoard
from tests.support.boards import file_trees
from tests.support.node.rig import make_pod
from tests.support.node.shutdown import running


def conditions(rig):
    return {each.type: each for each in rig.notes.nodes[-1].status.conditions}


@pytest.mark.looptime
async def test_a_board_without_memory_cgroup_and_clock_runs_what_it_can_and_says_why(rig, tmp_path):
    failures = LinuxBoard(
        file_trees.pi_without_memory(tmp_path / "pi"), now=lambda: 60.0
    ).condition_failures()
    rig.board.set_preflight_failures(failures)
    rig.start()
    container = {"name": "main", "image": "fake/stubborn", "resources": {"limits": {"memory": "8Mi"}}}
    rig.put(make_pod({"containers": [container]}, name="limited", uid="uid-limited"))
    await running(rig, make_pod())
    await asyncio.sleep(400)
    found = conditions(rig)
    assert [found[name].status for name in ("Ready", "MemoryCgroupMissing", "ClockUnsynchronized")] == [
        "True"
    ] * 3
    line = '/boot/firmware/cmdline.txt needs the line "console=tty1 root=PARTUUID=1 rootwait ds=nocloud;i=x cgroup_enable=memory"'
    assert line in found["MemoryCgroupMissing"].message
    assert line in rig.notes.last("uid-limited").container_statuses[0].state.waiting.message
    assert len(rig.containers()) == 1
    assert repr(rig.notes.events).count("'MemoryCgroupMissing'") == 1
    rig.board.set_preflight_failures(failures[:1])
    await rig.until(lambda: conditions(rig)["ClockUnsynchronized"].status == "False")
