"""Tests which data on the nodes' disks is listed as unclaimed."""

import pytest

from edgekube.api.edge.volume_inventories import (
    HeldData,
    Holding,
    VolumeInventory,
    VolumeInventoryStatus,
    unclaimed_data,
)
from edgekube.api.types import meta_v1
from edgekube.server.health.unclaimed_data import plan_problems
from tests.support.controllers.local_volumes import persistent_volume, volume


@pytest.mark.parametrize(
    ("epoch", "volumes", "persistent", "commands"),
    [
        (1, [], [], ["volume use-data db -n shop"]),
        (1, [], [persistent_volume()], []),
        (9, [volume()], [persistent_volume()], ["volume use-data db -n shop"]),
        (1, [volume()], [persistent_volume()], ["backup remove --prune pvc-1 --only unclaimed"]),
        (1, [volume(roles={"c": "Retired"})], [], []),
    ],
)
def test_data_is_listed_unless_a_volume_accounts_for_it(epoch, volumes, persistent, commands):
    status = VolumeInventoryStatus(data=(HeldData(path="/ssd/pvc-1_shop_db", epoch=epoch, is_live=True),))
    inventory = VolumeInventory(metadata=meta_v1.ObjectMeta(name="c"), status=status)
    problems = plan_problems(unclaimed_data([inventory], volumes, persistent=persistent), volumes)
    assert [each.command for each in problems] == [f"edgekube {each} --node c" for each in commands]


@pytest.mark.parametrize(("node", "remedy"), [("c", "Create the claim"), ("d", "make the claim use it")])
def test_remedy_for_selected_data_is_the_next_step(node, remedy):
    data = HeldData(path="/ssd/pvc-1_shop_db", epoch=1, is_live=True)
    (problem,) = plan_problems([Holding("c", data)], [], selected={(node, data.path)})
    assert remedy in problem.remedy


def test_missing_data_cannot_be_used():
    data = HeldData(path="/ssd/pvc-1_shop_db", is_unreadable=True, is_forgotten=True)
    (problem,) = plan_problems([Holding("c", data)], [])
    assert problem.command.startswith("edgekube backup remove --prune pvc-1")
