"""Test container usage statistics and OOM kill detection with fake cgroup files."""

import pytest

from edgekube.host.runtime.base import ContainerStats, DiskIo
from edgekube.host.runtime.cgroups import Cgroups, slice_of
from edgekube.host.runtime.podman.oom import OomWatcher

V1 = {
    "memory/p/c/memory.usage_in_bytes": "5000\n",
    "memory/p/c/memory.stat": "cache 10\ntotal_inactive_file 2000\n",
    "memory/p/c/memory.oom_control": "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n",
    "cpuacct/p/c/cpuacct.usage": "777\n",
    "pids/p/c/pids.current": "4\n",
}
V2 = {
    "cgroup.controllers": "cpu memory pids\n",
    "p/c/memory.current": "5000\n",
    "p/c/memory.stat": "kernel 10\ninactive_file 6000\n",
    "p/c/memory.events": "low 0\noom 1\noom_kill 3\n",
    "p/c/cpu.stat": "usage_usec 12\nuser_usec 5\n",
    "p/c/pids.current": "4\n",
}


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return Cgroups(root)


@pytest.mark.parametrize(
    ("files", "version", "usage"),
    [
        (V1, 1, ContainerStats(id="c", cpu_ns=777, memory_bytes=5000, working_set_bytes=3000, pids=4)),
        (V2, 2, ContainerStats(id="c", cpu_ns=12000, memory_bytes=5000, working_set_bytes=0, pids=4)),
    ],
)
def test_container_usage_and_oom_kills_are_read_from_cgroup_v1_and_v2(tmp_path, files, version, usage):
    cgroups = write(tmp_path, files)
    assert cgroups.version == version
    assert cgroups.stats("c", "/p/c") == usage
    assert cgroups.oom_kills("/p/c") == 3
    assert cgroups.stats("c", "/p/gone") is None
    assert cgroups.oom_kills("/p/gone") == 0


def test_cgroup_v2_without_memory_controller_reports_zero_memory(tmp_path):
    cgroups = write(tmp_path, {name: text for name, text in V2.items() if "memory." not in name})
    assert cgroups.stats("c", "/p/c") == ContainerStats(
        id="c", cpu_ns=12000, memory_bytes=0, working_set_bytes=0, pids=4
    )


DETAILS_V1 = {
    "memory/p/c/memory.stat": "total_rss 1\ntotal_cache 2\ntotal_swap 3\ntotal_pgfault 4\n",
    "cpu/p/c/cpu.stat": "nr_periods 10\nnr_throttled 6\nthrottled_time 7000\n",
    "blkio/p/c/blkio.throttle.io_serviced_recursive": "8:0 Read 0\n179:0 Read 8\n179:0 Write 9\nTotal 17\n",
    "blkio/p/c/blkio.throttle.io_service_bytes_recursive": "179:0 Read 512\n179:0 Write 4096\nTotal 4608\n",
}
DETAILS_V2 = {
    "p/c/memory.stat": "anon 1\nfile 2\npgfault 4\n",
    "p/c/memory.swap.current": "3\n",
    "p/c/cpu.stat": "usage_usec 12\nnr_periods 10\nnr_throttled 6\nthrottled_usec 7\n",
    "p/c/io.stat": "7:0 \n8:0 179:0 rbytes=512 wbytes=4096 rios=8 wios=9 dbytes=0 dios=0\n",
}


@pytest.mark.parametrize("files", [V1 | DETAILS_V1, V2 | DETAILS_V2], ids=["v1", "v2"])
def test_memory_details_throttling_and_disk_io_are_read_from_cgroups(tmp_path, files):
    usage = write(tmp_path, files).stats("c", "/p/c")
    assert (usage.rss_bytes, usage.cache_bytes, usage.swap_bytes, usage.page_faults) == (1, 2, 3, 4)
    assert (usage.cpu_periods, usage.throttled_periods, usage.throttled_ns) == (10, 6, 7000)
    assert usage.disks == {"179:0": DiskIo(reads=8, writes=9, read_bytes=512, written_bytes=4096)}


@pytest.fixture
def v2(tmp_path):
    """Return a cgroup v2 tree whose pod cgroup has already counted one OOM kill."""
    return write(tmp_path / "cgroup", {"cgroup.controllers": "memory", "p/memory.events": "oom_kill 1\n"})


def record_oom_kill(cgroups):
    kills = cgroups.oom_kills("/p") + 1
    write(cgroups.root, {"p/memory.events": f"oom_kill {kills}\n"})


async def test_oom_kill_is_detected_from_parent_cgroup_after_container_is_gone(tmp_path, v2):
    tracker = OomWatcher(tmp_path / "state", v2)
    tracker.arm("c", "/p/libpod-c")
    assert tracker.watches("c")
    record_oom_kill(v2)
    assert await tracker.killed("c", 137)
    assert not tracker.watches("c")
    assert await tracker.killed("c", 137)
    # A restarted agent detects both earlier OOM kills and those that happened while it was stopped.
    assert await OomWatcher(tmp_path / "state", v2).killed("c", 137)
    tracker.arm("d", "/p/libpod-d")
    record_oom_kill(v2)
    assert await OomWatcher(tmp_path / "state", v2).killed("d", 137)


async def test_container_exits_without_an_oom_kill_are_not_reported_as_oom_killed(tmp_path, v2):
    tracker = OomWatcher(tmp_path / "state", v2)
    for name in ("quiet", "other", "ours"):
        tracker.arm(name, f"/p/libpod-{name}")
    assert not await tracker.killed("quiet", 137)
    record_oom_kill(v2)
    assert not await tracker.killed("other", 1)
    tracker.stopping("ours")
    assert not await tracker.killed("ours", 137)
    assert not await tracker.killed("unknown", 137)


async def test_starting_a_container_again_clears_its_recorded_oom_kill(tmp_path, v2):
    tracker = OomWatcher(tmp_path / "state", v2)
    tracker.arm("c", "/p/libpod-c")
    record_oom_kill(v2)
    assert await tracker.killed("c", 137)
    tracker.arm("c", "/p/libpod-c")
    assert not await tracker.killed("c", 137)
    tracker.forget("c")
    assert list((tmp_path / "state").iterdir()) == []


def test_pods_use_systemd_slice_separate_from_edgekube_services():
    assert slice_of("/edgekube/burstable/pod-1") == slice_of("/edgekube") != "edgekube.slice"
