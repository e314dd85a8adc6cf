"""Tests for the fields of objects that the hub sends to nodes."""

import msgspec

from edgekube.api.types import core_v1, meta_v1
from edgekube.server.hub.downlink.node_view import NODES, object_delta
from edgekube.server.hub.object_refs import VOLUMES, ObjectRef


def node_view(**changes):
    node = core_v1.Node(metadata=meta_v1.ObjectMeta(name="a", **changes.pop("meta", {})), **changes)
    ref = ObjectRef(NODES, "", "a")
    return msgspec.json.decode(object_delta(ref, "1", node).raw, type=core_v1.Node)


def test_node_object_sent_to_agents_keeps_its_deletion_timestamp_and_omits_non_autoscaler_taints():
    taints = tuple(
        core_v1.Taint(key=key, effect="NoSchedule")
        for key in ("node.kubernetes.io/not-ready", "ToBeDeletedByClusterAutoscaler")
    )
    node = node_view(
        spec=core_v1.NodeSpec(taints=taints, pod_cidr="10.42.0.0/24"),
        meta={"deletion_timestamp": "2026-01-01T00:00:00Z"},
    )
    assert node.metadata.deletion_timestamp == "2026-01-01T00:00:00Z"
    # Other taints change often, and other nodes do not need them.
    assert [taint.key for taint in node.spec.taints] == ["ToBeDeletedByClusterAutoscaler"]


def test_deletion_of_a_persistent_volume_is_hidden_from_its_node_while_it_is_bound():
    meta = meta_v1.ObjectMeta(name="v", deletion_timestamp="2026-01-01T00:00:00Z")
    for phase, is_visible in (("Bound", False), ("Released", True)):
        volume = core_v1.PersistentVolume(metadata=meta, status=core_v1.PersistentVolumeStatus(phase=phase))
        sent = msgspec.json.decode(object_delta(ObjectRef(VOLUMES, "", "v"), "1", volume).raw)
        assert ("deletionTimestamp" in sent["metadata"]) is is_visible
