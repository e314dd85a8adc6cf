"""Tests the loss that the confirmation of `edgekube node remove` states."""

import msgspec
import pytest

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.volume_inventories import HeldData, Holding
from edgekube.api.kinds.edgekube_v1 import VolumeCopy, VolumeSummary
from edgekube.api.types import core_v1, meta_v1
from edgekube.cli.node.stranded_volumes import plan_stranded, stranded_table
from tests.support.volume_states import local_volume


@pytest.mark.parametrize(
    ("copies", "backup", "loss"),
    [
        ({"b": "T2", "c": "T1"}, "T3", "all changes since T1"),
        ({"b": ""}, "T3", "all changes since an unknown time"),
        ({"leaving": "T4"}, "T3", "all changes since T3"),
        ({}, "", "all data"),
    ],
)
def test_loss_counts_from_the_oldest_copy_that_a_failover_can_use(copies, backup, loss):
    meta = meta_v1.ObjectMeta(name="pv")
    summary = VolumeSummary(
        metadata=meta,
        volume="pv",
        node="a",
        status="Offline",
        backup_time=backup,
        copies=tuple(VolumeCopy(node=node, time=time) for node, time in copies.items()),
    )
    volume = core_v1.PersistentVolume(
        metadata=meta, spec=core_v1.PersistentVolumeSpec(), status=core_v1.PersistentVolumeStatus()
    )
    assert loss in stranded_table(plan_stranded([volume], [summary], leaving={"a": {}, "leaving": {}}))


@pytest.mark.parametrize("is_forgotten", [True, False])
def test_unclaimed_data_is_stranded_too(is_forgotten):
    data = HeldData(path="/ssd/pvc-1_shop_db", epoch=1, is_live=True, is_forgotten=is_forgotten)
    found = plan_stranded([], [], leaving={"a": {}}, unclaimed=[Holding("a", data), Holding("b", data)])
    assert [(each.name, each.node) for each in found] == [("shop/db", "a")]


@pytest.mark.parametrize(
    ("node", "losses"),
    [("barn", ["the data of a deleted claim", "the set-aside data in /ssd/1"]), ("other", [])],
)
def test_data_without_a_claim_is_stranded_too(node, losses):
    tree = local_volume()
    tree["spec"]["retention"] = {"since": "T1", "hours": 1}
    tree["status"]["nodes"][0]["setAsidePaths"] = ["/ssd/1"]
    found = plan_stranded([], [], leaving={node: {}}, local=[msgspec.convert(tree, LocalVolume)])
    assert sorted(each.loss for each in found) == losses
