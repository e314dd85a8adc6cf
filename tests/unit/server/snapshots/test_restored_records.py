"""Tests that a restored store contains no order that could destroy newer data."""

import json
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.api.edge.host_changes import Request
from edgekube.api.edge.volume_inventories import HeldData, VolumeInventory, VolumeInventoryStatus
from edgekube.api.kinds.apps_v1 import DAEMON_SETS
from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, NodeProgress, StagedRolloutStatus
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, VOLUME_INVENTORIES
from edgekube.api.resource import key_of
from edgekube.api.types import meta_v1
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.store.base import Record
from edgekube.apiserver.store.sqlite import backup
from edgekube.config.paths import ServerPaths
from edgekube.install.host_changes import manifests
from edgekube.server.health.plan import plan_board
from edgekube.server.snapshots.restore import KUBE_SYSTEM_KEY, Admitted, OpenedSnapshot, restore_snapshot
from edgekube.server.snapshots.restored_records import mark_restored
from tests.support.controllers.local_volumes import CLAIM, TIME, WRITTEN_OFF, node, persistent_volume, volume

RESOURCES = {
    each.type: each
    for each in (
        NODES,
        PERSISTENT_VOLUME_CLAIMS,
        PERSISTENT_VOLUMES,
        LOCAL_VOLUMES,
        VOLUME_INVENTORIES,
        PODS,
        DAEMON_SETS,
        STAGED_ROLLOUTS,
    )
}
BOUND = (CLAIM, persistent_volume())
INVENTORY = VolumeInventory(
    metadata=meta_v1.ObjectMeta(name="a"),
    status=VolumeInventoryStatus(data=(HeldData(path="/ssd/pvc-1_shop_db"),)),
)


def records(objects):
    return [
        Record(path_of(RESOURCES[type(each)], key_of(each)), msgspec.json.encode(each), 1, 1)
        for each in objects
    ]


def by_resource(found):
    return {each.key.split("/")[3]: json.loads(each.value) for each in found}


def restored(*objects, previous=()):
    return by_resource(mark_restored(records(objects), previous=records(previous)))


def test_restore_awaits_each_node_and_records_the_holders_of_the_replaced_store(tmp_path):
    paths = ServerPaths(tmp_path)
    backup.write_new(paths.store, records([node("c"), volume(epoch=9, roles={"c": "Standby"})]), 1)
    backup.write_new(tmp_path / "saved", records([*BOUND, node("a"), volume()]), 1)
    restore_snapshot(paths, OpenedSnapshot(tmp_path / "saved"), revoked=Admitted())
    found = by_resource(backup.read_all(paths.store).records)
    assert found["localvolumes"]["spec"]["review"] == {"nodes": ["c"], "epoch": 9}
    assert found["volumeinventories"]["status"] == {"isAwaited": True, "isUnknown": True}


def test_orders_and_reports_in_a_snapshot_no_longer_apply():
    saved = volume(
        roles={"b": "Deleted"},
        request={"id": "1", "action": "StartEmpty"},
        handover="1",
        releasedPromises=["boot"],
        transition={"action": "Move", "fromNode": "a", "toNode": "c"},
    )
    found = restored(*BOUND, saved)["localvolumes"]
    assert not found["spec"].keys() & {"request", "handover", "releasedPromises", "transition"}
    assert [each["role"] for each in found["spec"]["placements"]] == ["Primary", "Retired"]
    assert not any("state" in each for each in found["status"]["nodes"])


def test_restore_asks_no_machine_for_its_earlier_version_or_settings(caplog):
    def carrier(namespace):
        daemon_set = manifests.daemon_set(Request(), "image")
        pod = daemon_set["spec"]["template"]
        daemon_set["metadata"]["namespace"] = namespace
        pod["metadata"] |= {"namespace": namespace, "name": "pod"}
        return msgspec.convert(daemon_set, DAEMON_SETS.type), msgspec.convert(pod, PODS.type)

    assert len(mark_restored(records(carrier("shop")))) == 2
    assert not caplog.text
    assert not mark_restored(records(carrier("kube-system")))
    assert "repeat `edgekube node upgrade`" in caplog.text


def test_status_reports_the_nodes_that_a_restore_keeps_from_catching_up():
    def rollout(phase, fallback):
        progress = NodeProgress(name="a", state="Offline", has_run=True, fallback_revision=fallback)
        stable = "new" if phase == "Complete" else "old"
        return STAGED_ROLLOUTS.type(
            metadata=meta_v1.ObjectMeta(namespace="kube-system", name="daemonset-host-changes"),
            status=StagedRolloutStatus(
                phase=phase, revision="new", stable_revision=stable, nodes=(progress,)
            ),
        )

    def reasons(*saved, previous=()):
        found = msgspec.convert(restored(node("a"), *saved, previous=previous)["nodes"], NODES.type)
        board = plan_board(found, (), sample=None, before=None, now=0, is_zone_offline=False)
        return [each.reason for each in board.problems]

    assert reasons(rollout("Complete", "old")) == ["HostChangesMissed"]
    assert reasons(previous=[rollout("Progressing", "old")]) == ["HostChangesMissed"]
    first = msgspec.convert(restored(node("a"), rollout("Complete", "old"))["nodes"], NODES.type)
    assert reasons(previous=[first]) == ["HostChangesMissed"]
    assert not reasons(rollout("RolledBack", "old"))
    assert not reasons(rollout("Progressing", "old"), previous=[rollout("Complete", "new")])


def test_deletion_continues_only_if_the_replaced_store_confirms_it():
    deleted = volume(roles={"a": "Deleted"})
    assert "localvolumes" in restored(deleted, previous=[deleted])
    found = restored(deleted, INVENTORY)
    assert "localvolumes" not in found
    assert found["volumeinventories"]["status"]["data"][0]["isForgotten"]


def test_volume_of_a_terminating_claim_is_retained():
    for timestamp, policy in ((TIME, "Retain"), ("", "Delete")):
        claim = replace(CLAIM, metadata=replace(CLAIM.metadata, deletion_timestamp=timestamp))
        assert (
            restored(claim, persistent_volume())["persistentvolumes"]["spec"]["persistentVolumeReclaimPolicy"]
            == policy
        )


def test_old_taint_is_no_proof_that_a_node_is_off():
    tainted = node("a", **WRITTEN_OFF)
    assert "out-of-service" not in str(restored(tainted))
    assert "out-of-service" in str(restored(tainted, previous=[tainted]))


def test_data_on_a_node_that_joined_later_stays_listed():
    assert restored(previous=[INVENTORY])["volumeinventories"]["status"]["data"][0]["isForgotten"]


def test_retained_volume_stays_listed_and_nothing_of_it_is_pruned():
    saved = volume(retention={"since": TIME, "hours": 0}, discard={"epoch": 5, "locations": ["a:/1"]})
    spec = restored(saved)["localvolumes"]["spec"]
    assert (spec["retention"], "discard" in spec, "review" in spec) == ({"since": TIME}, False, True)


def test_data_of_a_node_is_unknown_after_a_lost_store_even_if_the_restore_is_repeated():
    saved = records([node("a")])
    assert restored(node("a"), previous=[node("a")])["volumeinventories"]["status"] == {"isAwaited": True}
    first = mark_restored(saved)
    for found in (first, mark_restored(saved, previous=first)):
        assert by_resource(found)["volumeinventories"]["status"] == {"isAwaited": True, "isUnknown": True}


def test_takeover_records_the_lost_store_and_the_node_that_the_owner_has_given_up(tmp_path):
    paths = ServerPaths(tmp_path)
    backup.write_new(tmp_path / "saved", records([*BOUND, node("a"), volume()]), 1)
    snapshot = OpenedSnapshot(tmp_path / "saved", origin=Mock(node="b"))
    restore_snapshot(paths, snapshot, revoked=Admitted(), succession=b"{}")
    found = by_resource(backup.read_all(paths.store).records)
    assert found["localvolumes"]["spec"]["review"] == {"isStoreLost": True, "formerServer": "b"}


@pytest.mark.parametrize(("uid", "is_store_lost"), [("ours", False), ("theirs", True)])
def test_replaced_store_of_another_cluster_is_no_evidence_about_a_volume(tmp_path, uid, is_store_lost):
    paths = ServerPaths(tmp_path)
    for file, cluster in ((tmp_path / "saved", "ours"), (paths.store, uid)):
        identity = Record(KUBE_SYSTEM_KEY, msgspec.json.encode({"metadata": {"uid": cluster}}), 1, 1)
        backup.write_new(file, [identity, *records([*BOUND, node("a"), volume()])], 1)
    restore_snapshot(paths, OpenedSnapshot(tmp_path / "saved"), revoked=Admitted())
    review = by_resource(backup.read_all(paths.store).records)["localvolumes"]["spec"]["review"]
    assert review.get("isStoreLost", False) is is_store_lost


@pytest.mark.parametrize(("succession", "former_server"), [(b"{}", "a"), (b"", None)])
def test_only_a_takeover_names_the_former_server_in_a_review(tmp_path, succession, former_server):
    paths = ServerPaths(tmp_path)
    backup.write_new(tmp_path / "saved", records([*BOUND, node("a"), volume()]), 1)
    snapshot = OpenedSnapshot(tmp_path / "saved", origin=Mock(node="a"))
    restore_snapshot(paths, snapshot, revoked=Admitted(), succession=succession)
    review = by_resource(backup.read_all(paths.store).records)["localvolumes"]["spec"]["review"]
    assert review.get("formerServer") == former_server
