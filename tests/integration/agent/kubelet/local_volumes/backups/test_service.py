"""Tests that a node stops a real backup when its budget is spent."""

import contextlib

import psutil
import pytest

from tests.support.kubelet.backup_primary import Primary
from tests.support.waiting import until


def is_restic_running():
    with contextlib.suppress(psutil.NoSuchProcess):
        return any(each.name() == "restic" for each in psutil.Process().children())
    return False


@pytest.mark.root
@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_spent_budget_stops_a_running_backup_until_it_is_renewed(tmp_path, storage):
    primary = Primary(tmp_path, storage.repository())
    with (primary.directory / "endless").open("wb") as file:
        file.truncate(1 << 40)
    async with primary.running():
        await until(is_restic_running, seconds=300)
        primary.obstacle = "spent"
        await primary.until_reported("first", "Waiting", "spent")
        assert not is_restic_running()
        assert storage.snapshots() == []
        (primary.directory / "endless").unlink()
        primary.obstacle = ""
        await primary.until_reported("first", "Succeeded", "")
    assert len(storage.snapshots()) == 1
