"""Tests what a node can put into its VolumeInventory."""

import pytest

from edgekube.api.edge.volume_inventories import HeldData, VolumeInventory, VolumeInventoryStatus
from edgekube.api.types import meta_v1
from edgekube.server.hub.uplink.inventory_reports import plan_inventory

AWAITED = VolumeInventory(
    metadata=meta_v1.ObjectMeta(name="a"), status=VolumeInventoryStatus(is_awaited=True)
)


def reported(stored, *paths):
    data = tuple(HeldData(path=each, is_forgotten=True) for each in paths)
    return plan_inventory(
        stored, VolumeInventoryStatus(data=data, is_awaited=True), has_volume="known".__eq__
    )


def test_only_the_first_report_after_a_restore_can_make_a_claim_wait():
    paths = ("/known_shop_a", "/lost_shop_b")
    status = reported(reported(AWAITED, *paths), *paths, "/invented_shop_c").status
    assert [each.is_forgotten for each in status.data] == [False, True, False]
    assert not status.is_awaited


@pytest.mark.parametrize(
    "path", ["", "/etc", "v_a_b", "/../v_a_b", "/\x1b/v_a_b", "/v_a_--yes", "/a" * 400 + "/v_a_b"]
)
def test_invalid_path_is_dropped(path):
    assert [each.path for each in reported(AWAITED, path, "/v_a_b").status.data] == ["/v_a_b"]


def test_number_of_entries_is_limited():
    assert len(reported(AWAITED, *(f"/v{each}_a_b" for each in range(300))).status.data) == 256


def test_forgotten_data_that_disappears_is_listed_until_the_owner_deletes_it():
    data = HeldData(path="/ssd/pvc-1_shop_db", epoch=3, is_live=True, is_forgotten=True)
    present = VolumeInventoryStatus(data=(data,))
    stored = VolumeInventory(metadata=meta_v1.ObjectMeta(name="a"), status=present)
    for _ in range(2):
        stored = plan_inventory(stored, VolumeInventoryStatus(), has_volume=lambda _: False)
        assert stored.status.data == (HeldData(path=data.path, is_unreadable=True, is_forgotten=True),)
    assert plan_inventory(stored, present, has_volume=lambda _: False).status == present
    assert not plan_inventory(stored, VolumeInventoryStatus(), has_volume=lambda _: True).status.data
