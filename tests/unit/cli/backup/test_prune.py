"""Tests which data `edgekube backup remove --prune` offers to delete."""

import pytest

from edgekube.api.edge.backups import Backup
from edgekube.api.edge.volume_inventories import HeldData, Holding
from edgekube.cli.backup.prune import data_on_nodes, old_backups, unclaimed
from edgekube.cli.volume.requests import VolumeError
from tests.support.controllers.local_volumes import volume


@pytest.mark.parametrize(
    ("state", "online", "count"), [("Ready", "ab", 1), ("Missing", "ab", 0), ("Ready", "b", 0)]
)
def test_set_aside_data_stays_while_it_may_be_the_only_data(state, online, count):
    current = volume(reports={"a": {"state": state}, "b": {"setAsidePaths": ["/1"]}})
    assert len(list(data_on_nodes(current, online))) == count


def test_older_half_of_the_backups_never_includes_the_only_one():
    backups = [Backup(id=each, time="", volume=each[0]) for each in ("a1", "a2", "a3", "b1")]
    assert [each.body for each in old_backups(backups)] == [{"volume": "a", "backups": ["a1"]}]


def test_unclaimed_data_stays_while_it_may_be_the_newest():
    held = [Holding("c", HeldData(path="/ssd/pvc-1_shop_db", epoch=4))]
    assert unclaimed(held, volume()).body["spec"]["placements"][-1]["role"] == "Deleted"
    for current in (volume(epoch=3), volume(review={})):
        with pytest.raises(VolumeError, match="may have the newest data"):
            unclaimed(held, current)
