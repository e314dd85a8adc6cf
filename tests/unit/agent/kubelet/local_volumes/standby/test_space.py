"""Tests the limits on the space and the writes of a copy."""

import pytest

from edgekube.agent.kubelet.local_volumes.standby.space import DiskReserve, WritePacer, while_syncing
from tests.support.disk_operations import record_disk_operations, simulate_free_space
from tests.support.waiting import until


@pytest.mark.attack("pod", "creates empty files to use up the inodes of a standby")
@pytest.mark.parametrize("resource", ["f_bavail", "f_favail"])
def test_copies_leave_a_tenth_of_the_space_and_of_the_inodes_free(tmp_path, monkeypatch, resource):
    disk = simulate_free_space(monkeypatch)
    setattr(disk, resource, 100)
    reserve = DiskReserve(tmp_path, lambda _size: 0)
    assert not reserve.refusal()
    setattr(disk, resource, 99)
    assert "too full" in reserve.refusal()


async def test_large_copy_is_synced_in_small_parts(tmp_path, monkeypatch):
    operations = record_disk_operations(monkeypatch)
    pacer = WritePacer(tmp_path)
    for _ in range(20):
        await pacer.count(1 << 20)
    assert operations.count("syncfs") == 2


async def test_long_write_is_synced_so_that_its_use_of_space_is_noticed(tmp_path, monkeypatch):
    operations = record_disk_operations(monkeypatch)
    monkeypatch.setattr("edgekube.agent.kubelet.local_volumes.standby.space.SYNC_SECONDS", 0)
    await while_syncing(tmp_path, lambda: until(lambda: operations.count("syncfs") > 1))
