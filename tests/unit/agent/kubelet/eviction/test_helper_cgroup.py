"""Tests the settings of the helpers' cgroup in directories that imitate the cgroup file systems."""

import pytest

from edgekube.agent.kubelet.eviction import helper_cgroup
from edgekube.agent.kubelet.eviction.helper_cgroup import HelperCgroup, plan_limit
from edgekube.config.kubelet import KubeletConfig
from edgekube.testing.board import FakeBoard
from tests.support.tasks import running
from tests.support.waiting import until

MI = 1 << 20


@pytest.mark.parametrize(("held", "available", "expected"), [(0, 125, 100), (40, 85, 100), (0, 10, 16)])
def test_limit_leaves_half_of_the_threshold_available(held, available, expected):
    assert plan_limit(held=held * MI, available=available * MI, threshold=50 * MI) == expected * MI


def maintain(tmp_path, board):
    config = KubeletConfig(node_name="pi", node_ip="", data_dir=tmp_path, cgroup_mount=tmp_path / "sys")
    return running(HelperCgroup(config, board, folder=tmp_path / "run").run())


@pytest.mark.parametrize(
    ("marker", "limit", "stat"),
    [("cgroup.controllers", "memory.max", "anon"), ("memory", "memory.limit_in_bytes", "rss")],
    ids=["v2", "v1"],
)
async def test_limit_follows_the_available_memory_and_returns_after_a_removal(
    tmp_path, monkeypatch, marker, limit, stat
):
    monkeypatch.setattr(helper_cgroup, "UPDATE_SECONDS", 0.01)
    (tmp_path / "sys" / marker).mkdir(parents=True)
    board = FakeBoard()
    board.set_stats(memory_available=125 * MI)
    link = tmp_path / "run/memory"

    def has_limit(size):
        return (link / limit).exists() and (link / limit).read_text() == str(size * MI)

    async with maintain(tmp_path, board):
        await until(lambda: has_limit(100))
        (link / "background/memory.stat").write_text(f"{stat} {16 * MI}\nshmem {4 * MI}\nfile {90 * MI}\n")
        board.set_stats(memory_available=65 * MI)
        await until(lambda: has_limit(60))
        assert (link / "urgent" / limit).read_text() == str(36 * MI)
        link.resolve().rename(tmp_path / "removed")
        await until(lambda: has_limit(40))
    assert not link.is_symlink()


@pytest.mark.parametrize(
    ("marker", "setting"), [("cgroup.controllers", "memory.swap.max"), ("memory", "memory.swappiness")]
)
async def test_helpers_cannot_exceed_their_limit_by_swapping(tmp_path, marker, setting):
    (tmp_path / "sys" / marker).mkdir(parents=True)
    link = tmp_path / "run/memory"
    async with maintain(tmp_path, FakeBoard()):
        await until(link.exists)
        assert [(link / group / setting).read_text() for group in ("", "background", "urgent")] == ["0"] * 3


async def test_jobs_get_their_lock_without_a_memory_controller(tmp_path):
    (tmp_path / "sys/cpu").mkdir(parents=True)
    async with maintain(tmp_path, FakeBoard()):
        await until((tmp_path / "run/cpu").exists)
        assert sorted(each.name for each in (tmp_path / "run").iterdir()) == ["cpu", "jobs.lock"]


async def test_each_cause_is_logged_once_until_the_limit_is_applied(tmp_path, monkeypatch, caplog):
    outcomes = ["is busy", "is missing"] * 3 + ["", "is busy", ""]

    def apply(*_arguments):
        if outcomes and (cause := outcomes.pop(0)):
            raise OSError(cause)

    monkeypatch.setattr(helper_cgroup, "UPDATE_SECONDS", 0.01)
    monkeypatch.setattr(HelperCgroup, "_apply", apply)
    async with maintain(tmp_path, FakeBoard()):
        await until(lambda: not outcomes)
    assert (caplog.text.count("is busy"), caplog.text.count("is missing")) == (2, 1)
